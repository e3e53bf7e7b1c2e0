"""The base classes of faults."""

import asyncio

from net.topology import STANDBY, VOTERS
from tallykeep_testing.run import say


class Fault:
    """The base class of all faults.

    A test round calls `inject`, `sustain` and `heal` in that order. All nodes must then recover."""

    name = ""
    # The one-line description that --list prints.
    description = ""
    # The fault's duration is chosen at random from this range.
    duration_range_s = (3.0, 6.0)
    # What the fault needs from the machine: "network" (network namespaces), "preload" (LD_PRELOAD
    # libraries) or "mount" (private mounts). The fault is skipped if one is missing.
    needs = ()
    # If true, clients must see no errors, apart from a few cleanly closed connections.
    is_graceful = False
    # The nodes that must accept writes between `inject` and `heal`, because they belong to a
    # healthy, connected majority.
    healthy = ()
    # Which node `pick_victim` chooses: "leader", "follower", "any" (voter) or "standby". Leave this
    # as None if the fault chooses its own nodes.
    target = None

    def __init__(self, cluster, rng, result):
        self.cluster = cluster
        self.network = cluster.network
        self.random = rng
        self.result = result

    async def prepare(self):
        """Prepares the fault, before the clients start."""

    async def inject(self):
        """Starts the fault."""

    async def sustain(self):
        """Keeps the fault active. The test round cancels this coroutine when the time is up."""
        await asyncio.Future()

    async def heal(self):
        """Ends the fault."""

    async def restore(self):
        """Undoes `prepare`, after the round has been checked."""

    # The following methods choose the nodes that a fault affects.

    async def pick(self, role):
        """Returns the leader, a random follower, any voter or the standby, as `role` specifies."""
        if role == "standby":
            return STANDBY
        leader = await self.cluster.leader()
        # "any" picks the leader half of the time, because leader faults are the riskiest.
        if role == "leader" or (role == "any" and self.random.random() < 0.5):
            return leader
        return self.random.choice(self.others(leader))

    async def pick_victim(self):
        if self.target:
            self.node = await self.pick(self.target)
            say(f"  the victim is {await self.describe(self.node)}")

    def others(self, victim):
        """Returns the voters other than `victim`."""
        return tuple(node for node in VOTERS if node != victim)

    async def describe(self, node):
        """Formats a node with its role, for progress messages."""
        role = "leader" if await self.cluster.leader() == node else "follower"
        return f"node {node} ({'standby' if node == STANDBY else role})"

    def note(self, text):
        self.result.notes.append(text)
        say(f"  {text}")

    def fail(self, text):
        self.result.fail(text)


class NetworkFault(Fault):
    """A fault that adds packet rules to the software network switch. Healing removes them."""

    needs = ("network",)

    async def heal(self):
        self.network.heal()


class IsolatingFault(NetworkFault):
    """A fault that disrupts one node's connections. The other voters must keep accepting writes."""

    target = "any"

    @property
    def healthy(self):
        return self.others(self.node)
