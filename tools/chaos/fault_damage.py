"""A flipped bit in each kind of file, while another node has to catch up. Damage must not spread, and needs no person.

A round damages the leader, and then a follower. The third node has all that was acknowledged."""

import asyncio
import os
import time

import wal
from faults import Fault
from processes import Failure

FILL_TIMEOUT_S = 60
# From a read of damaged bytes until the node stops serving.
NOTICE_S = 1.0
# An import that fills the Raft log, and not the state: its entries have expired.
EXPIRED = {
    "id": "x",
    "timestamp": 1_000_000_000_000,
    "type": "filling",
    "action": "entry",
    "details": {"text": "x" * 30_000},
}
FILLING = {"entries": [EXPIRED] * 2}


class DamagedTable(Fault):
    name = "damaged-table"
    what = "a bit flips in a table file of a running node, and another node needs a snapshot"
    lasts_s = (0.0, 0.0)

    def files(self, data):
        """Those of which one is damaged."""
        return [*data.glob("state/**/*.sst"), *data.glob("log/*.sst")]

    async def inject(self):
        for victim in (self.the_leader, self.a_follower):
            node = await victim()
            behind = self.random.choice(self.others(node))
            self.context.say(f"  {await self.called(node)} is damaged while node {behind} is away")
            await self._play(node, behind)

    async def _play(self, node, behind):
        self.cluster.kill(behind)
        if not await self._cut_logs(node):
            raise Failure(f"node {node} does not cut its log")
        await self.damage(node)
        self.cluster.start(behind)
        await self.cluster.wait_ready(*self.others(node))
        # Some files are read only at a start, and a hash reads the whole state.
        self.cluster.kill(node)
        self.cluster.start(node)
        await self.cluster.wait_readable(node)
        self.mend()
        await asyncio.sleep(NOTICE_S)
        await self.cluster.wait_ready()
        await self.cluster.wait_caught_up()
        if self.cluster.remove_set_aside(node):
            self.note("the node has rebuilt itself")
        else:
            self.note("the damaged bytes were replaced, or never read")

    async def damage(self, node):
        self.flip(node)
        # The next snapshot is made of the damaged files, unless the node notices.
        await self._cut_logs(node)

    async def _cut_logs(self, node):
        """Writes until a node has dropped all that is in its log now. False if it stops serving before."""
        wanted = await self.cluster.metric(node, "tallykeep_raft_last_log_index")
        deadline = time.monotonic() + FILL_TIMEOUT_S
        while wanted is not None and time.monotonic() < deadline:
            purged = await self.cluster.metric(node, "tallykeep_raft_purged_index")
            if purged is None:
                break
            if purged > wanted:
                return True
            await self.cluster.post(node, "/admin/import", FILLING)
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
                # A running node replaces its files.
                continue
            self.path, self.bit = path, self.random.randrange(8)
            self._toggle()
            self.context.say(
                f"  bit {self.bit} of byte {self.position} of {path.relative_to(data)} is flipped"
            )
            return
        raise Failure(f"node {node} has no file for {self.name}")

    def positions(self, path):
        return range(path.stat().st_size)

    def _toggle(self):
        (byte,) = os.pread(self.file.fileno(), 1, self.position)
        os.pwrite(self.file.fileno(), bytes([byte ^ 1 << self.bit]), self.position)

    def mend(self):
        """Damage that nobody has read must not meet the fault of a later round. A log file may be in use anew."""
        with self.file:
            if self.path.suffix != ".log":
                self._toggle()


class DamagedSnapshot(DamagedTable):
    name = "damaged-snapshot"
    what = "a bit flips in the snapshot of a running node, and another node needs a snapshot"

    def files(self, data):
        return [path for path in data.glob("snapshots/**/*") if path.is_file()]

    async def damage(self, node):
        self.flip(node)


class DamagedManifest(DamagedTable):
    name = "damaged-manifest"
    what = "a bit flips in a MANIFEST of a running node, and another node needs a snapshot"

    def files(self, data):
        return [*data.glob("state/**/MANIFEST-*"), *data.glob("log/MANIFEST-*")]


class DamagedCurrent(DamagedTable):
    name = "damaged-current"
    what = "a bit flips in a file CURRENT of a running node, and another node needs a snapshot"

    def files(self, data):
        return [*data.glob("state/**/CURRENT"), *data.glob("log/CURRENT")]


class DamagedWal(DamagedTable):
    name = "damaged-wal"
    what = (
        "a node starts with a flipped bit in its write-ahead log, and another node needs a snapshot"
    )

    def files(self, data):
        return [wal.newest(data / "log")]

    def positions(self, path):
        return range(wal.records(path)[-1].end)

    async def damage(self, node):
        # So that the newest file has records.
        await self.cluster.post(node, "/log", {"type": "before-damage", "action": "entry"})
        self.cluster.kill(node)
        self.flip(node)
        self.cluster.start(node)
