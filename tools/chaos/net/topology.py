"""The nodes' addresses, and the network between them."""

import contextlib
import json
import multiprocessing
import os
import socket

from net import isolation
from net.switch import Switch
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
        self.namespaces, devices = {}, {}
        # This process stays in the last namespace, which is that of the clients.
        for host in EVERYBODY:
            self.namespaces[host], devices[host] = isolation.attach(host)
        self.control, theirs = socket.socketpair()

        def run_switch():
            isolation.bind_child()
            # Ctrl-C must not end it before the clients.
            os.setsid()
            with contextlib.suppress(PermissionError):
                os.setpriority(os.PRIO_PROCESS, 0, SWITCH_NICENESS)
            Switch(theirs.fileno(), seed, devices).run()

        self.switch = multiprocessing.get_context("fork").Process(target=run_switch, daemon=True)
        self.switch.start()
        # The switch alone reads and writes from now on.
        theirs.close()
        for device in devices.values():
            os.close(device)
        self.control.settimeout(10)
        self.heal()

    def http(self, node):
        return isolation.address(node), 7001

    def before_exec(self, node):
        isolation.bind_child(self.namespaces[node])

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
        self.switch.join()


class Loopback:
    """All nodes on 127.0.0.1, where they cannot be kept apart."""

    name = "all nodes on loopback"

    def __init__(self):
        self.ports = {node: free_port() for node in NODES}

    def http(self, node):
        return "127.0.0.1", self.ports[node]

    def before_exec(self, _node):
        isolation.bind_child()

    def heal(self):
        """There are no rules."""

    def close(self):
        """There is nothing to close."""
