"""Faults of data folders: a part is lost, the folder is another node's or an old copy; nodes that come
back elsewhere, and nodes of a cluster that has begun anew.

Other nodes fail before and with the one that is met, so that it could be the only one of a majority to
have what clients were told last."""

import asyncio
import shutil

from faults import Fault
from network import NODES
from processes import Failure

# In this time each node has told every other one what it has.
HEARD_S = 2.0


def cast(fault):
    """Who is met, who is away when clients are told things for the last time, and who is away after."""
    nodes = list(NODES)
    fault.random.shuffle(nodes)
    return nodes


async def fail_all(fault, late):
    """Ends a node, and some time later all others."""
    fault.cluster.kill(late)
    await asyncio.sleep(fault.random.uniform(0.5, 1.5))
    fault.cluster.kill()


class LostPart(Fault):
    name = "lost-part"
    what = (
        "a node comes back without its log or its state: it refuses, and rejoins on an empty folder"
    )
    lasts_s = (0.5, 2.0)

    async def inject(self):
        self.node, late, self.last = cast(self)
        await fail_all(self, late)
        why = self.damage()
        self.cluster.start(late)
        await self.cluster.must_refuse(self.node, why)
        self.cluster.wipe(self.node)
        self.cluster.start(self.node)

    def damage(self):
        """What the node is to say of it."""
        part = self.random.choice(("log", "state"))
        self.context.say(f"  node {self.node} lacks {part}/")
        shutil.rmtree(self.cluster.data(self.node) / part)
        return f"{part}/ is missing"

    async def heal(self):
        self.cluster.start(self.last)


class CopiedFolder(LostPart):
    name = "copied-folder"
    what = "a node comes back with another one's folder: it refuses, and rejoins on an empty folder"

    def damage(self):
        self.context.say(f"  node {self.node} has the folder of node {self.last}")
        self.cluster.wipe(self.node)
        folder = self.cluster.data(self.node)
        shutil.copytree(self.cluster.data(self.last), folder, dirs_exist_ok=True)
        return f"it belongs to node {self.last}"


class OldDisk(Fault):
    name = "old-disk"
    what = "a node comes back with an old copy of its folder: it catches up before it votes"
    lasts_s = (0.5, 2.0)

    async def prepare(self):
        self.node, self.late, self.last = cast(self)
        folder = self.cluster.data(self.node)
        self.old = folder.with_name(f"{folder.name}-old")
        await self.cluster.stop(self.node)
        shutil.rmtree(self.old, ignore_errors=True)
        shutil.copytree(folder, self.old)
        self.cluster.start(self.node)
        await self.cluster.wait_ready()
        await asyncio.sleep(HEARD_S)

    async def inject(self):
        self.context.say(f"  node {self.node} has an old copy of its folder")
        await fail_all(self, self.late)
        self.cluster.wipe(self.node)
        shutil.copytree(self.old, self.cluster.data(self.node), dirs_exist_ok=True)
        self.cluster.start(self.late, self.node)

    async def heal(self):
        self.cluster.start(self.last)

    async def restore(self):
        shutil.rmtree(self.old, ignore_errors=True)


class OnlyHolderOff(Fault):
    name = "only-holder-off"
    what = "an old copy of a folder, while the only other node with the newest entries is off: one history is served"
    lasts_s = (2.0, 4.0)
    loses_entries = True
    entries = 20

    async def prepare(self):
        """The node `late` cannot know that the copy is old. So the two go on without the entries."""
        self.node, late, self.holder = cast(self)
        self.type = f"held-{self.random.getrandbits(32)}"
        folder = self.cluster.data(self.node)
        old = folder.with_name(f"{folder.name}-old")
        await self.cluster.stop(late)
        await self.cluster.stop(self.node)
        shutil.copytree(folder, old)
        self.cluster.start(self.node)
        await self.cluster.wait_ready(self.node, self.holder)
        for _ in range(self.entries):
            if not await self.cluster.post(
                self.holder, "/log", {"type": self.type, "action": "entry"}
            ):
                raise Failure("two nodes take no entry")
        await asyncio.sleep(HEARD_S)
        self.cluster.kill()
        shutil.rmtree(folder)
        old.rename(folder)
        self.cluster.start(self.node, late)
        await self.cluster.wait_ready(self.node, late)

    async def inject(self):
        self.context.say(
            f"  node {self.node} has an old copy of its folder, and node {self.holder} is off"
        )

    async def heal(self):
        self.cluster.start(self.holder)
        await self.cluster.wait_ready()
        counts = {await self.cluster.count(node, self.type) for node in NODES}
        if len(counts) > 1:
            self.fail(f"ready nodes have different numbers of the entries: {counts}")
        elif counts != {self.entries}:
            await self._export()

    async def _export(self):
        """The cluster went on without the entries, so their holder has to have kept them."""
        copies = self.cluster.set_aside(self.holder)
        if not copies:
            raise Failure(f"node {self.holder} has dropped the only copy of acknowledged entries")
        output = self.cluster.folder / self.type
        await self.cluster.command(
            "salvage",
            copies[-1],
            output,
            "--skip-expired",
            "--endpoint",
            self.cluster.endpoint(self.holder),
        )
        lines = [line for file in output.iterdir() for line in file.read_text().splitlines()]
        if sum(self.type in line for line in lines) == self.entries:
            self.note("the holder has rebuilt itself, and `salvage` has exported what only it had")
        else:
            self.fail(
                f"`salvage` exports {len(lines)} entries, and not the {self.entries} that the cluster lacks"
            )
        self.cluster.remove_set_aside(self.holder)


class NewAddress(Fault):
    name = "new-address"
    what = "a node comes back at another address, which its own configuration alone says"
    lasts_s = (0.1, 1.0)

    def moving(self):
        return [self.random.choice(NODES)]

    async def inject(self):
        self.nodes = self.moving()
        self.context.say(f"  new addresses: of {self.nodes}")
        self.cluster.kill(*self.nodes)

    async def heal(self):
        self.cluster.move(*self.nodes)
        self.cluster.start(*self.nodes)


class NewAddresses(NewAddress):
    name = "new-addresses"
    what = "all nodes come back at other addresses"

    def moving(self):
        return list(NODES)


class OldCluster(Fault):
    name = "old-cluster"
    what = "one node goes on alone, two new ones join it, and one of the old ones comes back"
    loses_entries = True
    lasts_s = (0.5, 2.0)

    async def inject(self):
        self.cluster.kill()
        held = {node: await self.cluster.command("recover", "--config", node) for node in NODES}
        # "node 1 has the log up to index 7 of term 3"
        most = {
            node: tuple(
                int(word) for word in reversed(said.split("\n")[0].split()) if word.isdigit()
            )
            for node, said in held.items()
        }
        survivor = max(NODES, key=lambda node: most[node][:2])
        others = self.others(survivor)
        self.context.say(f"  node {survivor} goes on alone")
        await self.cluster.command("recover", "--config", survivor, "--unsafe-forget-others")
        back = self.random.choice(others)
        folder = self.cluster.data(back)
        old = folder.with_name(f"{folder.name}-old")
        shutil.copytree(folder, old)
        self.cluster.start(survivor)
        await self.cluster.wait_ready(survivor)
        for node in others:
            self.cluster.wipe(node)
            self.cluster.start(node)
            await self.cluster.add(survivor, node)
        await self.cluster.wait_ready()

        self.context.say(
            f"  node {back} comes back with its old folder, and node {survivor} is killed"
        )
        self.cluster.kill(back, survivor)
        self.cluster.wipe(back)
        shutil.copytree(old, folder, dirs_exist_ok=True)
        shutil.rmtree(old)
        self.cluster.start(back)
        self.back, self.survivor = back, survivor

    async def heal(self):
        self.cluster.start(self.survivor)
        await asyncio.sleep(HEARD_S)
        if await self.cluster.is_ready(self.back):
            self.fail(f"node {self.back} takes part with the data of the old cluster")
        self.cluster.kill(self.back)
        self.cluster.wipe(self.back)
        self.cluster.start(self.back)
