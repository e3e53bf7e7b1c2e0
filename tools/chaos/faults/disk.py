"""Disk faults: a full disk, and slow syncs."""

import asyncio
import shutil

from faults.base import Fault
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
