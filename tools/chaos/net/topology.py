"""The nodes' addresses, and the network between them."""

import contextlib
import json
import multiprocessing
import os
import socket

from net import isolation
from net.switch import Switch
from tallykeep_testing import Failure
from tallykeep_testing.ports import free_port

VOTERS = (1, 2, 3)
STANDBY = 4
NODES = (*VOTERS, STANDBY)
# The standby is at another site, so every packet between it and a voter takes this much longer.
STANDBY_DELAY_MS = 40
# The last byte of the clients' IP address. All clients run in this process.
CLIENTS = 9
ALL_HOSTS = (*NODES, CLIENTS)
# The switch carries all traffic, so it gets a higher scheduling priority.
SWITCH_NICENESS = -10


class Namespaces:
    """A network with one namespace per node and one for the clients, connected by a switch."""

    name = "each node in its own network namespace"

    def __init__(self, seed):
        self.namespaces, devices = {}, {}
        # Each `attach` moves this process into a new namespace. `CLIENTS` comes last, so this
        # process ends up in the clients' namespace.
        for host in ALL_HOSTS:
            self.namespaces[host], devices[host] = isolation.attach(host)
        self.control, switch_end = socket.socketpair()

        def run_switch():
            isolation.bind_child()
            # Start a new session, so that Ctrl-C does not stop the switch before the clients.
            os.setsid()
            with contextlib.suppress(PermissionError):
                os.setpriority(os.PRIO_PROCESS, 0, SWITCH_NICENESS)
            Switch(switch_end.fileno(), seed, devices).run()

        self.switch = multiprocessing.get_context("fork").Process(target=run_switch, daemon=True)
        self.switch.start()
        # Only the switch process uses these descriptors from now on.
        switch_end.close()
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
        """Removes all rules, so that every packet is delivered. The standby remains distant."""
        self.rules = {}
        self._send_rules()

    def _send_rules(self):
        by_pair = dict(self.rules)
        for voter in VOTERS:
            for pair in ((voter, STANDBY), (STANDBY, voter)):
                rule = by_pair.get(pair, {})
                by_pair[pair] = rule | {"delay_ms": rule.get("delay_ms", 0) + STANDBY_DELAY_MS}
        rules = [[source, destination, rule] for (source, destination), rule in by_pair.items()]
        try:
            self.control.sendall(json.dumps(rules).encode() + b"\n")
            if self.control.recv(64) != b"done\n":
                raise Failure("the switch has exited")
        except OSError as error:
            raise Failure(f"the switch does not respond: {error}") from error

    def close(self):
        self.control.close()
        self.switch.kill()
        self.switch.join()


class Loopback:
    """A network with all nodes on 127.0.0.1. Network faults cannot be injected into it."""

    name = "all nodes on loopback"

    def __init__(self):
        self.ports = {node: free_port() for node in NODES}

    def http(self, node):
        return "127.0.0.1", self.ports[node]

    def before_exec(self, _node):
        isolation.bind_child()

    def heal(self):
        """Does nothing, because loopback has no rules to remove."""

    def close(self):
        """Does nothing, because loopback owns no resources."""
