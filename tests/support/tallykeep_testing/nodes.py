"""Configures, runs and inspects three nodes with production settings, for measurements."""

import contextlib
import json
import os
import re
import shutil
import ssl
import time
import urllib.error
import urllib.request
from pathlib import Path

from . import ROOT
from .ports import free_address
from .processes import Servers, run_program
from .wait import wait_for

NODES = (1, 2, 3)
READY_TIMEOUT_S = 600
RESPONSE_TIMEOUT_S = 10
# `wait_until_quiet` returns once disk usage has been constant for `QUIET_S`, or after
# `QUIET_TIMEOUT_S` at the latest.
QUIET_S = 2
QUIET_TIMEOUT_S = 90


def free_addresses(count=3):
    """Reserves an address for each of up to three nodes."""
    return {node: free_address() for node in NODES[:count]}


class Nodes(Servers):
    """One node for each address in `http`, with a configuration based on cluster/node*.toml.

    `relay` is an optional function that puts a proxy in front of a node. It takes the node's peer
    address, and returns the proxy's address for the other nodes to dial."""

    def __init__(self, binary, directory, http, relay=None):
        super().__init__(directory)
        self.binary = binary
        self.http = http
        self.ca = self.token = None
        peers = free_addresses(len(http))
        advertised = {node: relay(peer) if relay else peer for node, peer in peers.items()}
        self.texts, self.overrides = {}, {}
        for node in http:
            text = (ROOT / f"cluster/node{node}.toml").read_text(encoding="utf-8")
            # The first occurrence is the node's listen address, which must never point to a relay.
            text = text.replace(f'"127.0.0.1:710{node}"', f'"{peers[node]}"', 1)
            for absent in NODES[len(http) :]:
                text = re.sub(rf"\[\[nodes]]\nid = {absent}\n(.+\n)*", "", text)
            for member in http:
                text = text.replace(f'"127.0.0.1:700{member}"', f'"{http[member]}"')
                text = text.replace(f'"127.0.0.1:710{member}"', f'"{advertised[member]}"')
            self.texts[node] = text
        shutil.copy(ROOT / "cluster/wrangler.toml", directory)

    def urls(self):
        return [f"{'https' if self.ca else 'http'}://{address}" for address in self.http.values()]

    def command(self, *arguments):
        """Runs a tallykeep command against the nodes as the operator, and returns its output."""
        access = {"TALLYKEEP_ENDPOINT": ",".join(self.urls())}
        if self.ca:
            access |= {"TALLYKEEP_CA": str(self.ca), "TALLYKEEP_TOKEN": self.token}
        return run_program([self.binary, *arguments], environment=access, directory=self.directory)

    def get(self, node, path):
        """Returns the body of a node's response. Raises `OSError` unless the status is 200."""
        headers = {"Authorization": f"Bearer {self.token}"} if self.token else {}
        request = urllib.request.Request(self.urls()[node - 1] + path, headers=headers)
        context = self.ca and ssl.create_default_context(cafile=self.ca)
        with urllib.request.urlopen(
            request, timeout=RESPONSE_TIMEOUT_S, context=context
        ) as response:
            return response.read().decode()

    def configure(self, **settings):
        """Writes the nodes' configuration files, and saves `settings` as overrides.

        The overrides apply when a node next starts. In a setting's name, `__` separates the TOML
        table from the key, as in `storage__limiter_cache_bytes`."""
        self.overrides = {
            f"TALLYKEEP__{name.upper()}": str(value) for name, value in settings.items()
        }
        for node, text in self.texts.items():
            (self.directory / f"node{node}.toml").write_text(text, encoding="utf-8")

    def start(self, environment=None):
        """Starts all nodes, and returns the seconds until all were ready."""
        started_s = time.monotonic()
        for node in self.http:
            self.launch(node, environment)
        self.wait_until(
            lambda: all(map(self.is_ready, self.http)), READY_TIMEOUT_S, "all nodes are ready"
        )
        return time.monotonic() - started_s

    def launch(self, node, environment=None):
        """Starts a node, without waiting until it is ready."""
        command = [self.binary, "serve", "--log-format", "json"]
        command += ["--config", self.directory / f"node{node}.toml", "--data", self.data(node)]
        # The nodes share the cores equally.
        share = max(1, (os.cpu_count() or 1) // len(self.http))
        threads = {"TOKIO_WORKER_THREADS": os.environ.get("TOKIO_WORKER_THREADS", str(share))}
        self.spawn(node, command, threads | self.overrides | (environment or {}))

    def wipe(self, node):
        """Moves a stopped node's data directory aside, so that the node restarts empty.

        The files are not deleted, because that could slow down the disk for seconds."""
        self.data(node).rename(self.directory / f"taken-{time.monotonic_ns()}")

    def is_ready(self, node):
        try:
            self.get(node, "/readyz")
        except urllib.error.HTTPError:
            return False
        return True

    def memory_bytes(self, node, figure="VmRSS"):
        """Returns a node's resident memory: the current (VmRSS) or the peak (VmHWM)."""
        (pid,) = self.pids(node)
        status = Path(f"/proc/{pid}/status").read_text(encoding="ascii")
        return int(re.search(rf"(?m)^{figure}:\s*(\d+) kB", status)[1]) * 1024

    def max_memory_bytes(self, figure):
        """Returns the highest `memory_bytes` among the nodes."""
        return max(self.memory_bytes(node, figure) for node in self.http)

    def disk_bytes(self, node):
        """Returns a node's disk use. Hard links count once."""
        return sum(found.st_blocks * 512 for found in self._files(node, "**/*"))

    def _files(self, node, pattern):
        """Returns the `stat` result of each distinct file that matches `pattern`."""
        files = {}
        for path in self.data(node).glob(pattern):
            with contextlib.suppress(FileNotFoundError):
                found = path.lstat()
                files[found.st_ino] = found
        return files.values()

    def wait_until_quiet(self):
        """Waits until disk usage stops changing, which suggests that compactions have finished."""
        last, since = None, time.monotonic()
        deadline = since + QUIET_TIMEOUT_S
        while time.monotonic() - since < QUIET_S and time.monotonic() < deadline:
            # Compare whole MiB, because even an idle node may append a few pages to its log.
            now = [self.disk_bytes(node) >> 20 for node in self.http]
            if now != last:
                last, since = now, time.monotonic()
            time.sleep(0.2)

    def leader(self):
        """Waits until there is exactly one leader, and returns its id."""

        def find_leader():
            nodes = json.loads(self.get(1, "/admin/cluster"))["nodes"]
            leaders = [node["id"] for node in nodes if node["role"] == "leader"]
            return leaders[0] if len(leaders) == 1 else None

        return wait_for("a leader is elected", find_leader, READY_TIMEOUT_S, retry_on=(OSError,))
