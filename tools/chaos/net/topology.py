"""The nodes' addresses, and the network between them."""

import contextlib
import json
import os
import socket
import subprocess
import sys
from pathlib import Path

from net import isolation
from processes import Failure, free_port

NODES = (1, 2, 3)
# This process, which is all clients.
CLIENTS = 9
EVERYBODY = (*NODES, CLIENTS)
# The switch carries all traffic, so it gets a higher scheduling priority.
SWITCH_NICENESS = -10


class Namespaces:
    """A namespace for each node, and a switch between them and the clients, which are here."""

    name = "each node in its own network namespace"

    def __init__(self, seed):
        self.attachments = {
            host: isolation.attach(host, here=host == CLIENTS) for host in EVERYBODY
        }
        ours, theirs = socket.socketpair()
        devices = {host: self.attachments[host].device for host in EVERYBODY}
        command = [sys.executable, "-B", "-m", "net.switch", str(theirs.fileno()), str(seed)]
        command += [f"{host}={device}" for host, device in devices.items()]
        self.switch = subprocess.Popen(
            command,
            cwd=Path(__file__).parents[1],
            stdin=subprocess.DEVNULL,
            pass_fds=[theirs.fileno(), *devices.values()],
            preexec_fn=isolation.before_exec(),
            start_new_session=True,
        )
        theirs.close()
        # The switch alone reads and writes from now on.
        for device in devices.values():
            os.close(device)
        with contextlib.suppress(PermissionError):
            os.setpriority(os.PRIO_PROCESS, self.switch.pid, SWITCH_NICENESS)
        self.control = ours
        self.control.settimeout(10)
        self.heal()

    def http(self, node):
        return isolation.address(node), 7001

    def before_exec(self, node):
        return isolation.before_exec(self.attachments[node])

    def set(self, pairs, **rule):
        """Sets the switch's rule for each (source, destination) pair. See switch.py."""
        for pair in pairs:
            self.rules[pair] = rule
        self._send_rules()

    def heal(self):
        """Removes all rules, so that every packet is delivered."""
        self.rules = {}
        self._send_rules()

    def _send_rules(self):
        rules = [[source, to, rule] for (source, to), rule in self.rules.items()]
        try:
            self.control.sendall(json.dumps(rules).encode() + b"\n")
            if self.control.recv(64) != b"done\n":
                raise Failure("the switch has ended")
        except OSError as error:
            raise Failure(f"the switch does not answer: {error}") from error

    def close(self):
        self.control.close()
        self.switch.kill()
        self.switch.wait()


class Loopback:
    """All nodes on 127.0.0.1, where they cannot be kept apart."""

    name = "all nodes on loopback"

    def __init__(self):
        self.ports = {node: free_port() for node in NODES}

    def http(self, node):
        return "127.0.0.1", self.ports[node]

    def before_exec(self, _node):
        return isolation.before_exec()

    def heal(self):
        """There are no rules."""

    def close(self):
        """There is nothing to close."""
