"""The systems that tallykeep is measured beside. Each starts among `servers`, and is then ready.

docs/reference/benchmarks.md says what each of them promises."""

import json
import socket
import subprocess
import urllib.request

from load import wrk
from nodes import RESPONSE_TIMEOUT_S, free_addresses
from processes import Failure, free_port
from run import ROOT

START_TIMEOUT_S = 60


class Valkey:
    """A primary and two replicas, each of which syncs its log on every write."""

    def __init__(self, servers):
        self.pids = servers.pids
        ports = [address.rpartition(":")[2] for address in free_addresses().values()]
        self.port = ports[0]
        self.url = f"redis://127.0.0.1:{self.port}"
        for port in ports:
            (servers.directory / port).mkdir()
            command = ["valkey-server", "--port", port, "--bind", "127.0.0.1", "--dir", port]
            command += ["--appendonly", "yes", "--appendfsync", "always", "--save", ""]
            # A replica waits 5 s for others to join it, which is only time lost here.
            command += ["--repl-diskless-sync-delay", "0"]
            if port != self.port:
                command += ["--replicaof", "127.0.0.1", self.port]
            servers.spawn(port, command)
        servers.wait_until(
            lambda: self.send("INFO", "replication").count("state=online") == 2,
            START_TIMEOUT_S,
            "two replicas of Valkey",
        )

    def send(self, *command):
        """The answer of the primary, as text; empty if there is none."""
        command = ["valkey-cli", "-p", self.port, *command]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()


class Etcd:
    """Three nodes with default settings. They reach each other through `relay`, as `Nodes` do."""

    def __init__(self, servers, relay=None):
        self.pids = servers.pids
        self.http, peers = free_addresses(), free_addresses()
        reached = {node: relay(peer) if relay else peer for node, peer in peers.items()}
        members = ",".join(f"node{node}=http://{peer}" for node, peer in reached.items())
        for node, address in self.http.items():
            command = ["etcd", "--name", f"node{node}", "--initial-cluster", members]
            command += ["--listen-client-urls", f"http://{address}"]
            command += ["--advertise-client-urls", f"http://{address}"]
            command += ["--listen-peer-urls", f"http://{peers[node]}"]
            command += ["--initial-advertise-peer-urls", f"http://{reached[node]}"]
            servers.spawn(node, command)
        servers.wait_until(
            lambda: all("leader" in self._status(node) for node in self.http),
            START_TIMEOUT_S,
            "a leader of etcd",
        )

    def leader(self):
        for node in self.http:
            status = self._status(node)
            if status.get("leader") == status["header"]["member_id"]:
                return node
        raise Failure("no node of etcd leads")

    def _status(self, node):
        url = f"http://{self.http[node]}/v3/maintenance/status"
        with urllib.request.urlopen(url, data=b"{}", timeout=RESPONSE_TIMEOUT_S) as response:
            return json.load(response)


class Workerd:
    """The guide's Durable Object in one process: a file of SQLite for each object."""

    def __init__(self, servers):
        self.pids = servers.pids
        port = free_port()
        address = f"127.0.0.1:{port}"
        config = ROOT / "tools/compare/applications/workerd/config.capnp"
        command = [self.program(), "serve", config]
        command += [
            f"--socket-addr=http={address}",
            f"--directory-path=objects={servers.directory}",
        ]
        servers.spawn(1, command)
        servers.wait_until(lambda: _is_listening(port), START_TIMEOUT_S, "workerd listens")
        # Its best case: so few objects that their files stay open, and no alarm rings.
        self.load = wrk([address], "check", identifiers=100, window_ms=24 * 60 * 60 * 1000)

    @staticmethod
    def program():
        """The program itself, and not npm's wrapper."""
        return next(ROOT.glob("clients/js/node_modules/@cloudflare/workerd-*/bin/workerd"))


def _is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
