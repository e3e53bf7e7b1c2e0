"""Faults of disks: full, slow, and with a corrupt end of the log."""

import asyncio
import os
import shutil

from faults import wal
from faults.base import Fault
from faults.corruption import flip_bit
from net import isolation
from processes import Failure
from run import say

# Free space on the small file system: twice the node's disk reserve.
FREE_BYTES = 128 * 1024 * 1024
# The disk fills to below a quarter of the reserve, slowly enough for the node's check twice a
# second. A disk that fills completely at once makes the node exit (docs/decisions/0012).
LEFT_BYTES = 8 * 1024 * 1024
FILL_BYTES = 1024 * 1024
FILL_PAUSE_S = 0.02
# A node whose disk has room again is given so long to serve again by itself.
RECOVERY_TIMEOUT_S = 20


class DiskFull(Fault):
    name = "disk-full"
    what = "one node's disk is full for a while; it has to go on by itself when there is room again"
    lasts_s = (8.0, 12.0)
    needs = ("mount",)

    async def prepare(self):
        """The node's data moves to a small file system of its own."""
        self.node = await self.pick("any")
        self.directory = self.cluster.data(self.node)
        self.aside = self.directory.with_name(f"{self.directory.name}-aside")
        await self.cluster.stop(self.node)
        self.directory.rename(self.aside)
        self.directory.mkdir()
        used = sum(path.stat().st_blocks * 512 for path in self.aside.rglob("*") if path.is_file())
        isolation.mount_memory(self.directory, used + FREE_BYTES)
        shutil.copytree(self.aside, self.directory, dirs_exist_ok=True)
        self.cluster.start(self.node)
        await self.cluster.wait_ready()
        if self.random.random() < 0.5:
            await self.cluster.transfer_leadership(self.node)

    async def inject(self):
        say(f"  the disk of {await self.describe(self.node)} is full")
        self.ballast = self.directory / "ballast"

    async def sustain(self):
        """Keeps filling the disk up to `LEFT_BYTES`, because the node may free space."""
        piece = bytes(FILL_BYTES)
        with open(self.ballast, "ab", buffering=0) as file:
            while True:
                if shutil.disk_usage(self.directory).free > LEFT_BYTES + FILL_BYTES:
                    file.write(piece)
                await asyncio.sleep(FILL_PAUSE_S)

    async def heal(self):
        self.ballast.unlink()
        try:
            await self.cluster.wait_ready(self.node, timeout_s=RECOVERY_TIMEOUT_S)
            # Ready is not yet taking writes.
            await self.cluster.wait_caught_up(self.node, timeout_s=RECOVERY_TIMEOUT_S)
            self.note("recovered without a restart")
        except Failure as failure:
            self.fail(f"node {self.node} had a full disk and needed a restart: {failure}")
            self.cluster.restart(self.node)

    async def restore(self):
        """Moves the node's data back to the real disk."""
        if not self.directory.is_mount():
            return
        if self.cluster.is_running(self.node):
            await self.cluster.stop(self.node)
        shutil.rmtree(self.aside)
        shutil.copytree(self.directory, self.aside)
        isolation.unmount(self.directory)
        self.directory.rmdir()
        self.aside.rename(self.directory)
        self.cluster.start(self.node)
        await self.cluster.wait_ready()


class DiskSlow(Fault):
    name = "disk-slow"
    what = "each sync of one node's disk takes up to a quarter of a second longer"
    lasts_s = (4.0, 8.0)
    needs = ("preload",)

    async def inject(self):
        self.node = await self.pick("any")
        delay_ms = self.random.uniform(20, 250)
        say(f"  each sync of {await self.describe(self.node)} takes {delay_ms:.0f} ms longer")
        self.cluster.preloads[self.node].delay_syncs(delay_ms)

    async def heal(self):
        self.cluster.preloads[self.node].delay_syncs(0)


class LostTail(Fault):
    name = "lost-tail"
    what = "kill -9 of a node, and its log loses what it synced last; the others hold it all"
    lasts_s = (0.0, 1.0)
    target = "any"

    async def inject(self):
        self.cluster.kill(self.node)
        # Whatever is corrupted was acknowledged by a majority without this node, or by nobody.
        await self.cluster.wait_replicated(*self.others(self.node))
        path = wal.newest(self.cluster.data(self.node) / "log")
        found = wal.records(path)
        self.is_corrupt = bool(found)
        if found:
            self._corrupt(path, found)
        else:
            self.note("its log was empty, and nothing was corrupted")

    def _corrupt(self, path, found):
        """`path` has the records `found`, and behind them what an older log left."""
        torn = min(len(found), self.random.randint(1, 5))
        first = found[-torn]
        # Somewhere within the first of these records: its end was never written, nor those after it.
        keep = self.random.randrange(first.offset, first.end)
        how = self.random.choice(["cut", "blank"])
        if how == "cut":
            os.truncate(path, keep)
        else:
            with open(path, "r+b") as file:
                file.seek(keep)
                file.write(bytes(found[-1].end - keep))
        say(
            f"  node {self.node}: the last {found[-1].end - keep} bytes of {path.name} are {how},"
            f" {torn} of {len(found)} records"
        )

    async def heal(self):
        self.cluster.start(self.node)
        await self.cluster.wait_ready(self.node)
        await self.cluster.wait_caught_up(self.node)
        self._check_recovery(has_rebuilt=self.cluster.remove_quarantined(self.node))

    def _check_recovery(self, has_rebuilt):
        self.note("the node has rebuilt itself" if has_rebuilt else "the node has kept its data")


class TornTail(LostTail):
    name = "torn-tail"
    what = "kill -9 of a node in the middle of a write, which nobody has acknowledged"

    def _corrupt(self, path, found):
        last, size = found[-1], path.stat().st_size
        content = path.read_bytes()[last.offset : last.end]
        # A record like the last, of which only the beginning was written.
        written = min(self.random.randint(1, len(content) - 1), max(0, size - last.end))
        with open(path, "r+b") as file:
            file.seek(last.end)
            file.write(content[:written])
        say(
            f"  node {self.node}: {written} of {len(content)} bytes of a further record are written"
            f" to {path.name}"
        )

    def _check_recovery(self, has_rebuilt):
        if has_rebuilt:
            self.fail("a write that was never acknowledged was taken for corruption")


class BitFlip(LostTail):
    name = "bit-flip"
    what = "kill -9 of a node, and a bit of its log flips; it has to be noticed"

    def _corrupt(self, path, found):
        # Not the very last: that could be a write that was cut short.
        record = self.random.choice(found[len(found) // 2 : -1] or found)
        position = record.offset + record.header_bytes
        position += self.random.randrange(max(1, record.payload_bytes))
        bit = self.random.randrange(8)
        with open(path, "r+b") as file:
            flip_bit(file, position, bit)
        behind = sum(other.offset > record.offset for other in found)
        say(
            f"  node {self.node}: bit {bit} of byte {position} of {path.name} is flipped,"
            f" {behind} of {len(found)} records stand behind it"
        )

    def _check_recovery(self, has_rebuilt):
        if self.is_corrupt and not has_rebuilt:
            # The node lost acknowledged entries, so it must not count towards a majority.
            self.fail(f"node {self.node} has not noticed the damage to what it had synced")
