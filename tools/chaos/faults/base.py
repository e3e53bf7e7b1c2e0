"""The base classes of faults."""

import asyncio

from net.topology import NODES
from run import say


class Fault:
    """A fault. A round calls `inject`, `sustain` and `heal`. All nodes must then recover."""

    name = ""
    # For --list.
    what = ""
    # The range of its random duration.
    lasts_s = (3.0, 6.0)
    # Required capabilities: "network", "preload" or "mount".
    needs = ()
    # Whether no request may fail.
    is_graceful = False
    # Whether the cluster goes on without acknowledged entries, and so may refuse the earlier cursors of its feed.
    loses_entries = False
    # The nodes that have to take writes from the end of `inject` until `heal`: a majority is healthy and connected.
    healthy = ()
    # The role of its victim, which is `node` from `inject` on. None if it chooses its nodes itself.
    target = None

    def __init__(self, cluster, randomness, result):
        self.cluster = cluster
        self.network = cluster.network
        self.random = randomness
        self.result = result

    async def prepare(self):
        """Prepares the fault, before the clients start."""

    async def inject(self):
        """The fault begins."""

    async def sustain(self):
        """Runs until it is cancelled, when the fault's time is over."""
        await asyncio.Future()

    async def heal(self):
        """The fault ends."""

    async def restore(self):
        """Undoes `prepare`, after the round has been checked."""

    # Choosing the nodes that a fault affects.

    def shuffle_nodes(self):
        return self.random.sample(NODES, len(NODES))

    async def pick(self, role):
        """Returns a node whose role is "leader", "follower" or "any"."""
        leader = await self.cluster.leader()
        # Half of the time, because most can go wrong there.
        if role == "leader" or (role == "any" and self.random.random() < 0.5):
            return leader
        return self.random.choice(self.others(leader))

    async def pick_victim(self):
        if self.target:
            self.node = await self.pick(self.target)
            say(f"  the victim is {await self.describe(self.node)}")

    def others(self, victim):
        return tuple(node for node in NODES if node != victim)

    async def describe(self, node):
        """Formats a node with its role, for progress messages."""
        role = "leader" if await self.cluster.leader() == node else "follower"
        return f"node {node} ({role})"

    def note(self, text):
        self.result.notes.append(text)
        say(f"  {text}")

    def fail(self, text):
        self.result.fail(text)


class NetworkFault(Fault):
    """A fault that sets rules in the switch. Healing removes all rules."""

    needs = ("network",)

    async def heal(self):
        self.network.heal()


class IsolatingFault(NetworkFault):
    """A fault of one node's connections. The other nodes must keep taking writes."""

    target = "any"

    @property
    def healthy(self):
        return self.others(self.node)
