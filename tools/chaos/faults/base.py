"""The base classes of faults."""

from harness.log import say
from net.topology import NODES


class Fault:
    """A fault. A round calls `inject`, waits, and calls `heal`. All nodes must then recover."""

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
    # Whether `pick_victim` returns the leader instead of a follower.
    targets_leader = False

    def __init__(self, cluster, randomness, result):
        self.cluster = cluster
        self.network = cluster.network
        self.random = randomness
        self.result = result

    async def prepare(self):
        """Prepares the fault, before the clients start."""

    async def inject(self):
        """The fault begins."""
        raise NotImplementedError

    async def heal(self):
        """The fault ends."""

    async def restore(self):
        """Undoes `prepare`, after the round has been checked."""

    # Choosing the nodes that a fault affects.

    def shuffle_nodes(self):
        return self.random.sample(NODES, len(NODES))

    async def pick_follower(self):
        return self.random.choice(self.others(await self.cluster.leader()))

    async def pick_victim(self):
        return await (self.cluster.leader() if self.targets_leader else self.pick_follower())

    async def pick_node(self):
        """Returns the leader half of the time, because most can go wrong there, else a follower."""
        return await (self.cluster.leader() if self.random.random() < 0.5 else self.pick_follower())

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
