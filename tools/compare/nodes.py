"""Our three nodes with settings of their own, started, ended and looked into one by one."""

import json
import os
import shutil
import ssl
import subprocess
import time
import urllib.error
import urllib.request
from pathlib import Path

from processes import Failure, Servers, free_address, wait_until
from run import ROOT

READY_TIMEOUT_S = 600
ANSWER_TIMEOUT_S = 10
# A disk is quiet once what it holds has not changed for so long; it may never be, under load.
QUIET_S = 2
QUIET_TIMEOUT_S = 90


def free_addresses():
    """An address for each of three nodes."""
    return {node: free_address() for node in (1, 2, 3)}


# Where clients reach the nodes in runs that have one cluster at a time.
NODES = free_addresses()


class Nodes:
    """Three nodes on cluster/node*.toml, but for their addresses and the settings that are given.

    `relay` takes the address at which a node listens for the others, and gives the one at which
    they reach it."""

    def __init__(self, binary, folder, http=NODES, relay=None):
        self.binary = binary
        self.folder = folder
        self.http = http
        self.servers = {node: Servers(folder) for node in NODES}
        self.ca = self.token = None
        peers = free_addresses()
        reached = {node: relay(peer) if relay else peer for node, peer in peers.items()}
        self.texts, self.overrides = {}, {}
        for node in NODES:
            text = (ROOT / f"cluster/node{node}.toml").read_text(encoding="utf-8")
            # The first is where it listens.
            text = text.replace(f'"127.0.0.1:710{node}"', f'"{peers[node]}"', 1)
            for one in NODES:
                text = text.replace(f'"127.0.0.1:700{one}"', f'"{http[one]}"')
                text = text.replace(f'"127.0.0.1:710{one}"', f'"{reached[one]}"')
            self.texts[node] = text
        folder.mkdir()
        shutil.copy(ROOT / "cluster/wrangler.toml", folder)

    def secure(self):
        """TLS for clients and between the nodes, and tokens; before `configure`."""
        hosts = [f"--node={node}=127.0.0.1" for node in NODES]
        self.command("certs", "init", "certs", "--cluster", "local", *hosts)
        auth = self.command("tokens", "operator", "operator.token")
        self.ca = self.folder / "certs/ca.crt"
        self.token = (self.folder / "operator.token").read_text(encoding="ascii").strip()
        for node in NODES:
            pair = f'certificate = "certs/node{node}.crt"\nkey = "certs/node{node}.key"\n'
            self.texts[node] += (
                f'[tls.peers]\nca = "certs/ca.crt"\n{pair}[tls.clients]\n{pair}{auth}'
            )

    def urls(self):
        return [f"{'https' if self.ca else 'http'}://{address}" for address in self.http.values()]

    def command(self, *arguments):
        """Runs a command of tallykeep against the nodes, as their operator; gives its output."""
        access = {"TALLYKEEP_ENDPOINT": ",".join(self.urls())}
        if self.ca:
            access |= {"TALLYKEEP_CA": str(self.ca), "TALLYKEEP_TOKEN": self.token}
        done = subprocess.run(
            [self.binary, *arguments],
            cwd=self.folder,
            env=os.environ | access,
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode != 0:
            raise Failure(f"tallykeep {arguments[0]}: {done.stderr.strip()}")
        return done.stdout

    def get(self, node, path):
        """The text of a node's answer. An OSError unless it is a 200."""
        headers = {"Authorization": f"Bearer {self.token}"} if self.token else {}
        request = urllib.request.Request(self.urls()[node - 1] + path, headers=headers)
        context = self.ca and ssl.create_default_context(cafile=self.ca)
        with urllib.request.urlopen(request, timeout=ANSWER_TIMEOUT_S, context=context) as answer:
            return answer.read().decode()

    def configure(self, **settings):
        """Writes the nodes' files, and overrides `settings` from their next start on. `__` separates
        a table from its setting, as in `storage__limiter_cache_bytes`."""
        self.overrides = {
            f"TALLYKEEP__{name.upper()}": str(value) for name, value in settings.items()
        }
        for node, text in self.texts.items():
            (self.folder / f"node{node}.toml").write_text(text, encoding="utf-8")

    def start(self, *nodes, environment=None):
        """Starts these nodes, or all; gives the seconds until all of them were ready."""
        nodes = nodes or tuple(NODES)
        began = time.monotonic()
        for node in nodes:
            self.spawn(node, environment)
        for node in nodes:
            self.servers[node].wait_until(
                lambda node=node: self.is_ready(node), READY_TIMEOUT_S, f"node {node} is ready"
            )
        return time.monotonic() - began

    def spawn(self, node, environment=None):
        """Starts a node and does not wait for it."""
        command = [self.binary, "serve", "--log-format", "json"]
        command += ["--config", self.folder / f"node{node}.toml", "--data", self.data(node)]
        share = max(1, (os.cpu_count() or 1) // len(NODES))  # as scripts/cluster.sh does
        threads = {"TOKIO_WORKER_THREADS": str(share)}
        environment = threads | os.environ | self.overrides | (environment or {})
        self.servers[node].spawn(f"node{node}", command, environment)

    def stop(self, *nodes):
        """SIGTERM, all at once."""
        Servers.stop_all([self.servers[node] for node in nodes or NODES])

    def kill(self):
        """SIGKILL, all at once."""
        for servers in self.servers.values():
            servers.kill()

    def wipe(self, node):
        """Takes the data away from a node that does not run.

        It is moved and not removed, because a disk may be slow for seconds after large files were
        removed."""
        self.data(node).rename(self.folder / f"taken-{time.monotonic_ns()}")

    def data(self, node):
        return self.folder / f"node{node}"

    def is_ready(self, node):
        try:
            self.get(node, "/readyz")
        except urllib.error.HTTPError:
            return False
        return True

    def check_alive(self):
        for servers in self.servers.values():
            servers.check_alive()

    def pids(self, *nodes):
        return [pid for node in nodes or NODES for pid in self.servers[node].pids()]

    def memory_bytes(self, node, figure="VmRSS"):
        """VmRSS, what is resident now, or VmHWM, the most that was."""
        (pid,) = self.pids(node)
        for line in Path(f"/proc/{pid}/status").read_text(encoding="ascii").splitlines():
            name, _, value = line.partition(":")
            if name == figure:
                return int(value.removesuffix("kB")) * 1024
        raise Failure(f"no {figure} of node {node}")

    def counts_bytes(self):
        """The memory for the counts of limiters, of the node where they take most."""
        name = "tallykeep_limiter_cache_bytes "
        found = []
        for node in NODES:
            lines = self.get(node, "/metrics").splitlines()
            found += [int(line.removeprefix(name)) for line in lines if line.startswith(name)]
        if len(found) != len(NODES):
            raise Failure(f"{len(found)} nodes have the metric {name}")
        return max(found)

    def memory_most_bytes(self, figure="VmRSS"):
        """Of the node that has most."""
        return max(self.memory_bytes(node, figure) for node in NODES)

    def disk_bytes(self, node):
        """What the node's files take on the disk; a file of several names counts once."""
        return sum(found.st_blocks * 512 for found in self._files(node, "**/*"))

    def disk_most_bytes(self):
        """Of the node that has most."""
        return max(self.disk_bytes(node) for node in NODES)

    def rows_bytes(self):
        """What the tables of the state take, of the node where they take most. What RocksDB makes
        beside them takes a few MiB however much they hold."""
        return max(
            sum(found.st_size for found in self._files(node, "state/**/*.sst")) for node in NODES
        )

    def _files(self, node, pattern):
        """What is known of each of the node's files."""
        files = {}
        for path in self.data(node).glob(pattern):
            try:
                found = path.lstat()
            except FileNotFoundError:
                continue
            files[found.st_ino] = found
        return files.values()

    def wait_until_quiet(self):
        """Waits until the disks are quiet: compactions have ended. Gives up after a while."""
        last, since = None, time.monotonic()
        deadline = since + QUIET_TIMEOUT_S
        while time.monotonic() - since < QUIET_S and time.monotonic() < deadline:
            # Heartbeats are no writes; a few pages of a log may be.
            now = [self.disk_bytes(node) >> 20 for node in NODES]
            if now != last:
                last, since = now, time.monotonic()
            time.sleep(0.2)

    def leader(self):
        """The id of the node that leads; waits for one."""
        found = []

        def one_leads():
            nodes = json.loads(self.get(1, "/admin/cluster"))["nodes"]
            found[:] = [node["id"] for node in nodes if node["role"] == "leader"]
            return len(found) == 1

        wait_until(one_leads, READY_TIMEOUT_S, "one node leads")
        return found[0]

    def log_sizes(self):
        """How long the nodes' logs are: a mark for `events`."""
        return {node: self._log(node).stat().st_size for node in NODES}

    def events(self, message, since):
        """The fields of all log lines with that message since a mark, of all nodes."""
        for node in NODES:
            with open(self._log(node), "rb") as file:
                file.seek(since[node])
                for line in file.read().splitlines():
                    if line.startswith(b"{") and message.encode() in line:
                        fields = json.loads(line)["fields"]
                        if fields["message"] == message:
                            yield fields

    def _log(self, node):
        return self.folder / f"node{node}.log"
