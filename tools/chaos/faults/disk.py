"""Disk faults: a full disk, slow syncs, and corruption at the end of the write-ahead log."""

import asyncio
import os
import shutil

from faults import wal
from faults.base import Fault
from faults.corruption import flip_bit
from net import isolation
from tallykeep_testing import Failure
from tallykeep_testing.run import say

# The initial free space on the tmpfs that `DiskFull` mounts. This is twice the minimum that the
# node tries to keep free (`disk_reserve_bytes`).
FREE_BYTES = 128 * 1024 * 1024
# `DiskFull` leaves this much space free. That is under a quarter of `disk_reserve_bytes`, so the
# node treats the disk as full. The fault fills the disk gradually, because a node exits if space
# runs out suddenly (docs/decisions/0012).
REMAINING_BYTES = 8 * 1024 * 1024
FILL_BYTES = 1024 * 1024
FILL_PAUSE_S = 0.02
# The time within which a node must resume serving after disk space is freed.
RECOVERY_TIMEOUT_S = 20


class DiskFull(Fault):
    name = "disk-full"
    description = (
        "one node's disk is full for a while; it must recover by itself when space is freed"
    )
    duration_range_s = (8.0, 12.0)
    needs = ("mount",)

    async def prepare(self):
        """Moves the node's data to a small, separate file system."""
        self.node = await self.pick("any")
        self.directory = self.cluster.data(self.node)
        self.original = self.directory.with_name(f"{self.directory.name}-aside")
        await self.cluster.stop(self.node)
        self.directory.rename(self.original)
        self.directory.mkdir()
        used = sum(
            path.stat().st_blocks * 512 for path in self.original.rglob("*") if path.is_file()
        )
        isolation.mount_memory(self.directory, used + FREE_BYTES)
        shutil.copytree(self.original, self.directory, dirs_exist_ok=True)
        self.cluster.start(self.node)
        await self.cluster.wait_ready()
        if self.random.random() < 0.5:
            await self.cluster.transfer_leadership(self.node)

    async def inject(self):
        say(f"  the disk of {await self.describe(self.node)} is full")
        self.ballast = self.directory / "ballast"

    async def sustain(self):
        """Keeps writing to a ballast file, so that only about `REMAINING_BYTES` stay free."""
        chunk = bytes(FILL_BYTES)
        with open(self.ballast, "ab", buffering=0) as file:
            while True:
                if shutil.disk_usage(self.directory).free > REMAINING_BYTES + FILL_BYTES:
                    file.write(chunk)
                await asyncio.sleep(FILL_PAUSE_S)

    async def heal(self):
        self.ballast.unlink()
        try:
            await self.cluster.wait_ready(self.node, timeout_s=RECOVERY_TIMEOUT_S)
            # A node can report that it is ready before it has applied the writes that it missed.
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
        shutil.rmtree(self.original)
        shutil.copytree(self.directory, self.original)
        isolation.unmount(self.directory)
        self.directory.rmdir()
        self.original.rename(self.directory)
        self.cluster.start(self.node)
        await self.cluster.wait_ready()


class DiskSlow(Fault):
    name = "disk-slow"
    description = "each sync of one node's disk takes up to a quarter of a second longer"
    duration_range_s = (4.0, 8.0)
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
    description = (
        "kill -9 of a node, and its log loses the last synced records, which the others still have"
    )
    duration_range_s = (0.0, 1.0)
    target = "any"

    async def inject(self):
        self.cluster.kill(self.node)
        # Wait until the other nodes store every acknowledged entry, so that the corruption cannot
        # destroy the only copy.
        await self.cluster.wait_replicated(*self.others(self.node))
        path = wal.newest(self.cluster.data(self.node) / "log")
        records = wal.records(path)
        self.is_corrupt = bool(records)
        if records:
            self._corrupt(path, records)
        else:
            self.note("its log was empty, and nothing was corrupted")

    def _corrupt(self, path, records):
        """Truncates or zeroes the last few `records` of the write-ahead log at `path`."""
        torn = min(len(records), self.random.randint(1, 5))
        first = records[-torn]
        # Cut inside the first of these records, as if nothing after that point had been written.
        keep = self.random.randrange(first.offset, first.end)
        method = self.random.choice(["truncated", "zeroed"])
        if method == "truncated":
            os.truncate(path, keep)
        else:
            with open(path, "r+b") as file:
                file.seek(keep)
                file.write(bytes(records[-1].end - keep))
        say(
            f"  node {self.node}: the last {records[-1].end - keep} bytes of {path.name} are {method},"
            f" {torn} of {len(records)} records"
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
    description = "kill -9 of a node in the middle of an unacknowledged write"

    def _corrupt(self, path, records):
        last, size = records[-1], path.stat().st_size
        content = path.read_bytes()[last.offset : last.end]
        # Simulate a torn write by appending a prefix of the last record.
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
            self.fail("a write that was never acknowledged was mistaken for corruption")


class BitFlip(LostTail):
    name = "bit-flip"
    description = "kill -9 of a node, and a bit of its log flips; the node must detect it"

    def _corrupt(self, path, records):
        # Avoid the last record, where corruption is indistinguishable from a torn write.
        record = self.random.choice(records[len(records) // 2 : -1] or records)
        position = record.offset + record.header_bytes
        position += self.random.randrange(max(1, record.payload_bytes))
        bit = self.random.randrange(8)
        with open(path, "r+b") as file:
            flip_bit(file, position, bit)
        following = sum(other.offset > record.offset for other in records)
        say(
            f"  node {self.node}: bit {bit} of byte {position} of {path.name} is flipped,"
            f" {following} of {len(records)} records follow it"
        )

    def _check_recovery(self, has_rebuilt):
        if self.is_corrupt and not has_rebuilt:
            # The flipped bit destroyed acknowledged entries. A node that carries on without
            # rebuilding its data could help to elect a leader that lacks those entries.
            self.fail(f"node {self.node} did not detect the corruption of synced records")
