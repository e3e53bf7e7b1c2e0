"""Configures, runs and queries the three voters and the standby."""

import asyncio
import json
import shutil
import signal
import time

from harness.wire import Client
from net.topology import NODES, STANDBY, VOTERS
from tallykeep_testing import Failure
from tallykeep_testing.ports import free_port
from tallykeep_testing.processes import Servers, run_program
from tallykeep_testing.wait import POLL_S

READY_TIMEOUT_S = 60
STOP_TIMEOUT_S = 15
EQUAL_TIMEOUT_S = 30
CAUGHT_UP_TIMEOUT_S = 15
# The timeout for /admin/hash and /export. It is long, because both scan a lot of data.
READ_TIMEOUT_S = 120

# `snapshot_log_bytes` is small, so that the Raft log is purged within a minute, and a lagging node
# needs a snapshot. TLS is off, because clock faults would invalidate the certificates.
CONFIGURATION = """\
cluster = "chaos"
insecure = true
id = {id}
data = "{data}"
http_listen = "{http}"
peer_listen = "{peer}"
snapshot_log_bytes = 1048576
{settings}
[storage]
block_cache_bytes = 33554432
write_buffer_bytes = 8388608
disk_reserve_bytes = 67108864
"""
SETTINGS = 'retention = "30d"\n'
MEMBER = """
[[nodes]]
id = {id}
http = "{http}"
peer = "{peer}"
"""


async def polling(timeout_s):
    """Yields immediately, and then every `POLL_S` until the timeout. Use it with `async for`."""
    deadline = time.monotonic() + timeout_s
    yield
    while time.monotonic() < deadline:
        await asyncio.sleep(POLL_S)
        yield


def _is_standby_promoted(report):
    return report["leader"] == STANDBY or any(
        node["voter"] or node["role"] in ("leader", "candidate", "follower")
        for node in report["nodes"]
        if node["id"] == STANDBY
    )


class NodeLagging(Failure):
    """A node is ready, but does not catch up with the others."""

    def __init__(self, node, reason):
        super().__init__(reason)
        self.node = node


class Cluster(Servers):
    """The nodes of one run. The kernel kills them when this process exits, even if it crashes."""

    def __init__(self, binary, directory, network, preloads):
        super().__init__(directory)
        self.binary = binary
        self.network = network
        # Each node's LD_PRELOAD libraries. Empty if the machine has no C compiler.
        self.preloads = preloads
        self.client = Client(network)
        self.peer_ports = {node: free_port() for node in NODES}
        # The host name by which peers reach each node. The default is the node's IP address.
        self.hosts = {}

    async def create(self):
        """Founds the cluster with the voters, and then adds the standby."""
        for node in VOTERS:
            self.configure(node, members=VOTERS)
        self.configure(STANDBY)
        self.start()
        await self.wait_ready(*VOTERS)
        await self.add(VOTERS[0], STANDBY)
        # The voters list the standby only now, because every listed node would have been a founder.
        for node in VOTERS:
            self.configure(node)
        await self.wait_ready()

    def endpoint(self, node):
        return f"http://{self._http(node)}"

    def config_file(self, node):
        return self.directory / f"node{node}.toml"

    def _http(self, node):
        return "%s:%d" % self.network.http(node)

    def _peer(self, node):
        return f"{self.hosts.get(node) or self.network.http(node)[0]}:{self.peer_ports[node]}"

    def configure(self, node, settings=SETTINGS, members=NODES):
        """Writes a node's configuration file, which takes effect at its next start."""
        listening = f"{self.network.http(node)[0]}:{self.peer_ports[node]}"
        text = CONFIGURATION.format(
            id=node, data=self.data(node), http=self._http(node), peer=listening, settings=settings
        )
        for member in members:
            text += MEMBER.format(id=member, http=self._http(member), peer=self._peer(member))
        self.config_file(node).write_text(text, encoding="utf-8")

    def move(self, *nodes):
        """Assigns new peer ports to stopped nodes. Only those nodes are reconfigured."""
        self.peer_ports |= {node: free_port() for node in nodes}
        for node in nodes:
            self.configure(node)

    def start(self, *nodes):
        for node in nodes or NODES:
            command = [self.binary, "serve", "--config", self.config_file(node)]
            environment = self.preloads[node].environment if self.preloads else {}
            self.spawn(node, command, environment, lambda node=node: self.network.before_exec(node))

    def restart(self, *nodes):
        """Kills the nodes with SIGKILL, and starts them again."""
        self.kill(*nodes)
        self.start(*nodes)

    def signal(self, node, number):
        self.processes[node].send_signal(number)

    async def stop(self, node):
        """Sends SIGTERM. Raises `Failure` unless the node exits successfully and in time."""
        self.signal(node, signal.SIGTERM)
        if code := await self._wait_exit(node):
            raise Failure(f"node {node} exited with code {code} on SIGTERM")

    async def _wait_exit(self, node):
        async for _ in polling(STOP_TIMEOUT_S):
            if not self.is_running(node):
                return self.processes[node].returncode
        raise Failure(f"node {node} did not exit within {STOP_TIMEOUT_S} s")

    def wipe(self, node):
        """Removes the data of a stopped node."""
        for path in self.data(node).iterdir():
            # Keep the directory itself, which may be a mount point.
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()

    def remove_quarantined(self, node):
        """Deletes a node's quarantined directories, and returns true if there were any."""
        copies = list(self.data(node).glob("quarantine/*"))
        for copy in copies:
            shutil.rmtree(copy)
        return bool(copies)

    async def command(self, *arguments):
        """Runs a tallykeep command, and returns its output. Raises `Failure` if the command fails."""
        return await asyncio.to_thread(run_program, [self.binary, *arguments])

    async def add(self, member, node):
        """Adds `node` to the cluster that `member` belongs to."""
        address = ("--id", str(node), "--http", self._http(node), "--peer", self._peer(node))
        role = ("--standby",) if node == STANDBY else ()
        await self.command("members", "add", *address, *role, "--endpoint", self.endpoint(member))

    async def transfer_leadership(self, node):
        await self.command(
            "members", "transfer-leader", str(node), "--endpoint", self.endpoint(node)
        )

    async def get(self, node, path, timeout_s=5.0):
        """Sends a GET. Returns the parsed JSON if the status is 200, and None otherwise."""
        return await self._request("GET", node, path, None, timeout_s)

    async def post(self, node, path, body, timeout_s=5.5):
        """Sends a POST. Returns the parsed JSON if the status is 200, and None otherwise."""
        return await self._request("POST", node, path, body, timeout_s)

    async def _request(self, *request):
        status, body = await self.client.request(*request)
        return json.loads(body) if status == 200 else None

    async def count(self, node, type_):
        """Counts the audit entries of `type_` in the first query page. Returns None on failure."""
        page = await self.post(node, "/query", {"type": type_, "startTime": 0})
        return page and page["count"]

    async def term(self):
        """Returns the highest Raft term of any node."""
        if not (reports := await self._reports()):
            raise Failure("no node reports its term")
        return max(report["term"] for report in reports)

    async def _reports(self):
        # Ask all nodes at once, because each report waits for a round trip to the standby.
        reports = await asyncio.gather(*map(self.report, filter(self.is_running, NODES)))
        return [report for report in reports if report]

    async def wait_addresses(self):
        """Waits until all nodes know each other by their configured peer addresses."""
        expected = {self._peer(node) for node in NODES}
        async for _ in polling(READY_TIMEOUT_S):
            known = [{node["peer"] for node in report["nodes"]} for report in await self._reports()]
            if known == [expected] * len(NODES):
                return
        raise Failure(f"the nodes know the addresses {known} instead of {expected}")

    async def is_ready(self, node):
        return await self.get(node, "/readyz", 1.0) is not None

    async def wait_ready(self, *nodes, timeout_s=READY_TIMEOUT_S):
        """Waits until the given nodes (by default, all) are ready. Fails as soon as one exits."""
        waiting = list(nodes or NODES)
        async for _ in polling(timeout_s):
            waiting = [node for node in waiting if not await self.is_ready(node)]
            if not waiting:
                return
            self.check_alive(*waiting)
        node = waiting[0]
        raise Failure(f"node {node} is not ready after {timeout_s} s{self.log_tail(node)}")

    async def report(self, node):
        """Returns a node's view of the cluster. Fails if the standby leads or votes in it."""
        report = await self.get(node, "/admin/cluster", 2.0)
        if report and _is_standby_promoted(report):
            raise Failure(f"node {node} reports that the standby leads or votes: {report}")
        return report

    async def leader(self):
        """Waits for a leader, and returns its id.

        If several nodes claim to lead, this picks the one with the highest Raft term."""
        async for _ in polling(READY_TIMEOUT_S):
            reports = await self._reports()
            leading = [report for report in reports if report["leader"] == report["id"]]
            if leading:
                return max(leading, key=lambda report: report["term"])["id"]
        raise Failure(f"there is no leader after {READY_TIMEOUT_S} s")

    async def wait_caught_up(self, *nodes, timeout_s=CAUGHT_UP_TIMEOUT_S):
        """Waits until the nodes have applied every entry that is now in any node's log."""
        reports = await self._reports()
        last = max((n["lastLog"] or 0 for report in reports for n in report["nodes"]), default=0)
        lagging = dict.fromkeys(nodes or NODES)
        async for _ in polling(timeout_s):
            reports = await asyncio.gather(*map(self.report, lagging))
            for node, report in zip(list(lagging), reports, strict=True):
                lagging[node] = report["stateHash"]["applied"] if report else None
                if report and lagging[node] >= last:
                    del lagging[node]
            if not lagging:
                return
        node, applied = lagging.popitem()
        raise NodeLagging(node, f"node {node} is ready, but has applied only {applied} of {last}")

    async def compare_states(self):
        """Compares the nodes' state hashes at the same applied index, and returns the violations.

        The applied index advances even in an idle cluster, so it may take several polls to get a
        hash from every node at the same index.
        """
        for path, pick in (
            ("/admin/cluster", lambda report: report["stateHash"]),
            ("/admin/hash", lambda report: report),
        ):
            hashes, states = {}, {}
            async for _ in polling(EQUAL_TIMEOUT_S):
                reports = (self.get(node, path, READ_TIMEOUT_S) for node in NODES)
                for node, report in zip(NODES, await asyncio.gather(*reports), strict=True):
                    if report is not None:
                        state = pick(report)
                        states[node] = (state["applied"], state["hash"])
                        hashes.setdefault(state["applied"], {})[node] = state["hash"]
                for applied, by_node in hashes.items():
                    if len(set(by_node.values())) > 1:
                        return [f"the nodes' states differ at index {applied} ({path}): {by_node}"]
                if any(len(by_node) == len(NODES) for by_node in hashes.values()):
                    break
            else:
                return [f"the nodes are not equal after {EQUAL_TIMEOUT_S} s ({path}): {states}"]
        return []

    async def export(self, node, type_):
        """Returns all entries of a type as NDJSON, oldest first."""
        path = f"/export?format=ndjson&order=asc&type={type_}"
        status, body = await self.client.request("GET", node, path, None, READ_TIMEOUT_S)
        if status != 200:
            raise Failure(f"node {node} failed to export: {status} {body[:200]}")
        return body
