"""Faults that give a node an incomplete, foreign or outdated data directory, or a new address.

Several faults also kill the other two voters, called `late` and `last`. `late` is killed first, so
it misses the newest writes. `last` has those writes, but is the last to restart. While `last` is
down, the damaged node and `late` must not elect a leader, or acknowledged writes would be lost."""

import asyncio
import re
import shutil

from faults.base import Fault
from net.topology import NODES, STANDBY, VOTERS
from tallykeep_testing import Failure
from tallykeep_testing.run import say

# How long to wait for the nodes to tell each other their Raft log positions.
POSITION_REPORT_S = 2.0


async def fail_all(fault, late):
    """Kills the node `late`, and a moment later the other voters.

    The standby keeps running, because it must not help the remaining voters to form a majority."""
    fault.cluster.kill(late)
    await asyncio.sleep(fault.random.uniform(0.5, 1.5))
    fault.cluster.kill(*VOTERS)


class LostPart(Fault):
    name = "lost-part"
    description = "a node restarts without its log or its state: it refuses to start, and rejoins on an empty directory"
    duration_range_s = (0.5, 2.0)

    async def inject(self):
        self.node, late, self.last = self.shuffle_voters()
        await fail_all(self, late)
        message = self.corrupt()
        self.cluster.start(late)
        await self.cluster.expect_startup_error(self.node, message)
        self.cluster.wipe(self.node)
        self.cluster.start(self.node)

    def corrupt(self):
        """Corrupts the data directory, and returns the error message that the node must log."""
        part = self.random.choice(("log", "state"))
        say(f"  node {self.node} lacks {part}/")
        shutil.rmtree(self.cluster.data(self.node) / part)
        return f"{part}/ is missing"

    async def heal(self):
        self.cluster.start(self.last)


class CopiedDirectory(LostPart):
    name = "copied-directory"
    description = "a node restarts with another node's directory: it refuses to start, and rejoins on an empty directory"

    def corrupt(self):
        say(f"  node {self.node} has the directory of node {self.last}")
        self.cluster.replace_data(self.node, self.cluster.data(self.last))
        return f"it belongs to node {self.last}"


class OldDisk(Fault):
    name = "old-disk"
    description = "a node restarts with an old copy of its directory: it catches up before it votes"
    duration_range_s = (0.5, 2.0)

    async def prepare(self):
        self.node, self.late, self.last = self.shuffle_voters()
        await self.cluster.stop(self.node)
        self.old = self.cluster.copy_data(self.node)
        self.cluster.start(self.node)
        await self.cluster.wait_ready()
        await asyncio.sleep(POSITION_REPORT_S)

    async def inject(self):
        say(f"  node {self.node} has an old copy of its directory")
        await fail_all(self, self.late)
        self.cluster.replace_data(self.node, self.old)
        self.cluster.start(self.late, self.node)

    async def heal(self):
        self.cluster.start(self.last)


class OnlyHolderOff(Fault):
    name = "only-holder-off"
    description = "an old copy of a directory, while the only other voter with the newest entries is down: one history is served"
    duration_range_s = (2.0, 4.0)
    loses_entries = True
    entries = 20

    async def prepare(self):
        """Forms a majority that lacks acknowledged entries.

        Entries are written to `self.node` and `self.holder` while `late` is down. Then
        `self.holder` and the standby are stopped, and `self.node` is rolled back to an older copy of
        its data. `late` never saw the entries, so it cannot detect the rollback."""
        self.node, late, self.holder = self.shuffle_voters()
        self.type = f"held-{self.random.getrandbits(32)}"
        await self.cluster.stop(late)
        await self.cluster.stop(self.node)
        old = self.cluster.copy_data(self.node)
        self.cluster.start(self.node)
        await self.cluster.wait_ready(self.node, self.holder)
        entry = {"type": self.type, "action": "entry"}
        for _ in range(self.entries):
            if not await self.cluster.post(self.holder, "/log", entry):
                raise Failure("the two running nodes did not accept an entry")
        await asyncio.sleep(POSITION_REPORT_S)
        self.cluster.kill()
        self.cluster.replace_data(self.node, old)
        self.cluster.start(self.node, late)
        await self.cluster.wait_ready(self.node, late)

    async def inject(self):
        say(f"  node {self.node} has an old copy of its directory, and node {self.holder} is down")

    async def heal(self):
        self.cluster.start(self.holder, STANDBY)
        await self.cluster.wait_ready()
        # The standby may also have had the entries, and has then rebuilt itself like the holder.
        self.cluster.remove_quarantined(STANDBY)
        counts = {await self.cluster.count(node, self.type) for node in NODES}
        if len(counts) > 1:
            self.fail(f"ready nodes have different numbers of the entries: {counts}")
        elif counts != {self.entries}:
            await self._verify_salvage()

    async def _verify_salvage(self):
        """Verifies that `tallykeep salvage` can export the entries that the cluster lost.

        The voters' only copy is in the old data that `self.holder` moved to its quarantine directory."""
        copies = self.cluster.quarantined(self.holder)
        if not copies:
            raise Failure(f"node {self.holder} has dropped the only copy of acknowledged entries")
        output = self.cluster.directory / self.type
        options = ("--skip-expired", "--endpoint", self.cluster.endpoint(self.holder))
        await self.cluster.command("salvage", copies[-1], output, *options)
        lines = [line for file in output.iterdir() for line in file.read_text().splitlines()]
        if sum(self.type in line for line in lines) == self.entries:
            self.note(
                "the holder has rebuilt itself, and `salvage` has exported the entries that only it stored"
            )
        else:
            self.fail(
                f"`salvage` exports {len(lines)} entries, and not the {self.entries} that the cluster lacks"
            )
        self.cluster.remove_quarantined(self.holder)


class NewAddress(Fault):
    name = "new-address"
    description = "a node restarts at another address, which only its own configuration contains"
    duration_range_s = (0.1, 1.0)
    # The number of nodes whose address changes.
    moving = 1

    async def inject(self):
        self.nodes = self.random.sample(NODES, self.moving)
        say(f"  nodes {self.nodes} get new addresses")
        self.cluster.kill(*self.nodes)

    async def heal(self):
        self.cluster.move(*self.nodes)
        self.cluster.start(*self.nodes)


class NewAddresses(NewAddress):
    name = "new-addresses"
    description = "all nodes restart at other addresses"
    moving = len(NODES)


class OldCluster(Fault):
    name = "old-cluster"
    description = "one node is recovered as a single-node cluster, the others join it anew, and one of the old ones restarts"
    loses_entries = True
    duration_range_s = (0.5, 2.0)

    async def inject(self):
        self.cluster.kill()
        positions = {node: await self._log_position(node) for node in VOTERS}
        survivor = max(VOTERS, key=positions.get)
        others = self.others(survivor)
        say(f"  node {survivor} is recovered as a single-node cluster")
        await self.cluster.command(
            "recover", "--config", self.cluster.config_file(survivor), "--unsafe-forget-others"
        )
        stale_node = self.random.choice(others)
        old = self.cluster.copy_data(stale_node)
        self.cluster.start(survivor)
        await self.cluster.wait_ready(survivor)
        for node in (*others, STANDBY):
            self.cluster.wipe(node)
            self.cluster.start(node)
            await self.cluster.add(survivor, node)
        await self.cluster.wait_ready()

        say(f"  node {stale_node} restarts with its old directory, and node {survivor} is killed")
        self.cluster.kill(stale_node, survivor)
        self.cluster.replace_data(stale_node, old)
        self.cluster.start(stale_node)
        self.stale_node, self.survivor = stale_node, survivor

    async def heal(self):
        self.cluster.start(self.survivor)
        await asyncio.sleep(POSITION_REPORT_S)
        if await self.cluster.is_ready(self.stale_node):
            self.fail(f"node {self.stale_node} is ready with the data of the old cluster")
        self.cluster.kill(self.stale_node)
        self.cluster.wipe(self.stale_node)
        self.cluster.start(self.stale_node)

    async def _log_position(self, node):
        """Returns the Raft term and index of a stopped node's last log entry."""
        output = await self.cluster.command("recover", "--config", self.cluster.config_file(node))
        index, term = map(int, re.search(r"up to index (\d+) of term (\d+)", output).groups())
        return term, index
