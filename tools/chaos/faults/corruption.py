"""Faults that flip a bit in one node's files while a second node is lagging.

The corruption must not spread to the lagging node, and must be repaired without an operator. The
third node is untouched, so it keeps all acknowledged entries. Each fault is applied first to the
leader, and then to a follower."""

import asyncio
import os
import time

from faults import wal
from faults.base import Fault
from tallykeep_testing import Failure
from tallykeep_testing.run import say

FILL_TIMEOUT_S = 60
# After a node reads corrupt bytes, it should stop serving within this time.
DETECTION_DELAY_S = 1.0
# An audit entry that is older than the retention period. Importing it grows the Raft log, but not
# the stored state, because the state machine discards the entry.
EXPIRED_ENTRY = {
    "id": "x",
    "timestamp": 1_000_000_000_000,
    "type": "filling",
    "action": "entry",
    "details": {"text": "x" * 30_000},
}
FILLER_IMPORT = {"entries": [EXPIRED_ENTRY] * 2}


def flip_bit(file, position, bit):
    (byte,) = os.pread(file.fileno(), 1, position)
    os.pwrite(file.fileno(), bytes([byte ^ 1 << bit]), position)


class CorruptTable(Fault):
    name = "corrupt-table"
    description = "a bit flips in a table file of a running node, and another node needs a snapshot"
    duration_range_s = (0.0, 0.0)
    # Glob patterns for the files that this fault may corrupt.
    patterns = ("state/**/*.sst", "log/*.sst")

    def files(self, data):
        return [path for pattern in self.patterns for path in data.glob(pattern) if path.is_file()]

    async def inject(self):
        for role in ("leader", "follower"):
            node = await self.pick(role)
            lagging = self.random.choice(self.others(node))
            say(f"  {await self.describe(node)} is corrupted while node {lagging} is down")
            await self._corrupt_and_recover(node, lagging)

    async def _corrupt_and_recover(self, node, lagging):
        self.cluster.kill(lagging)
        if not await self._purge_log(node):
            raise Failure(f"node {node} did not purge its log")
        await self.corrupt(node)
        self.cluster.start(lagging)
        await self.cluster.wait_ready(*self.others(node))
        # Make the node read every file, so that it notices the corruption. The node reads some
        # files at startup, and the rest when `wait_readable` asks it to hash its state.
        self.cluster.restart(node)
        await self.cluster.wait_readable(node)
        self.repair()
        await asyncio.sleep(DETECTION_DELAY_S)
        await self.cluster.wait_ready()
        await self.cluster.wait_caught_up()
        if self.cluster.remove_quarantined(node):
            self.note("the node has rebuilt itself")
        else:
            self.note("the corrupt bytes were replaced, or never read")

    async def corrupt(self, node):
        self.flip(node)
        # Give the corruption a chance to spread: once the Raft log is purged, the lagging node must
        # catch up from a snapshot of the data files.
        await self._purge_log(node)

    async def _purge_log(self, node):
        """Writes until the node purges its Raft log. Returns false if the node stops serving."""
        target_index = await self.cluster.metric(node, "tallykeep_raft_last_log_index")
        deadline = time.monotonic() + FILL_TIMEOUT_S
        while target_index is not None and time.monotonic() < deadline:
            purged = await self.cluster.metric(node, "tallykeep_raft_purged_index")
            if purged is None:
                break
            if purged > target_index:
                return True
            await self.cluster.post(node, "/admin/import", FILLER_IMPORT)
        return False

    def flip(self, node):
        data = self.cluster.data(node)
        deadline = time.monotonic() + FILL_TIMEOUT_S
        while time.monotonic() < deadline:
            try:
                files = sorted(self.files(data))
                (path,) = self.random.choices(files, [file.stat().st_size for file in files])
                self.position = self.random.choice(self.positions(path))
                self.file = open(path, "r+b", buffering=0)
            except (FileNotFoundError, IndexError, ValueError):
                # A running node may have replaced the file meanwhile, so choose again.
                continue
            self.path, self.bit = path, self.random.randrange(8)
            flip_bit(self.file, self.position, self.bit)
            say(f"  bit {self.bit} of byte {self.position} of {path.relative_to(data)} is flipped")
            return
        raise Failure(f"node {node} has no file for {self.name}")

    def positions(self, path):
        return range(path.stat().st_size)

    def repair(self):
        """Flips the bit back, so that undetected corruption cannot affect a later round.

        WAL files are skipped, because RocksDB may have recycled the file for new records."""
        with self.file:
            if self.path.suffix != ".log":
                flip_bit(self.file, self.position, self.bit)


class CorruptSnapshot(CorruptTable):
    name = "corrupt-snapshot"
    description = "a bit flips in the snapshot of a running node, and another node needs a snapshot"
    patterns = ("snapshots/**/*",)

    async def corrupt(self, node):
        self.flip(node)


class CorruptManifest(CorruptTable):
    name = "corrupt-manifest"
    description = "a bit flips in a MANIFEST of a running node, and another node needs a snapshot"
    patterns = ("state/**/MANIFEST-*", "log/MANIFEST-*")


class CorruptCurrent(CorruptTable):
    name = "corrupt-current"
    description = (
        "a bit flips in a CURRENT file of a running node, and another node needs a snapshot"
    )
    patterns = ("state/**/CURRENT", "log/CURRENT")


class CorruptWal(CorruptTable):
    name = "corrupt-wal"
    description = (
        "a node starts with a flipped bit in its write-ahead log, and another node needs a snapshot"
    )

    def files(self, data):
        return [wal.newest(data / "log")]

    def positions(self, path):
        return range(wal.records(path)[-1].end)

    async def corrupt(self, node):
        # Write an entry, so that the newest WAL file contains a record to corrupt.
        await self.cluster.post(node, "/log", {"type": "before-damage", "action": "entry"})
        self.cluster.kill(node)
        self.flip(node)
        self.cluster.start(node)
