"""Network partitions, packet loss and delays.

Clients can still reach a partitioned node, whose responses must remain correct. A partitioned voter
also still reaches the standby, which must not count towards its majority."""

import asyncio
from itertools import permutations, product

from faults.base import IsolatingFault, NetworkFault
from net.topology import ALL_HOSTS, NODES
from tallykeep_testing.run import say


def _links_between(group, others):
    """Returns the (source, destination) pairs between two groups of nodes, in both directions."""
    return [*product(group, others), *product(others, group)]


class PartitionLeader(IsolatingFault):
    name = "partition-leader"
    description = "the leader is cut off from the others, both ways"
    target = "leader"

    async def inject(self):
        self.network.set(_links_between([self.node], self.healthy), loss=1)


class PartitionFollower(PartitionLeader):
    name = "partition-follower"
    description = "a follower is cut off from the others, both ways"
    target = "follower"


class CutIn(IsolatingFault):
    name = "cut-in"
    description = "one node can send to the others, but receives nothing from them"

    async def inject(self):
        self.network.set(product(self.healthy, [self.node]), loss=1)


class CutOut(IsolatingFault):
    name = "cut-out"
    description = "one node receives from the others, but cannot send to them"

    async def inject(self):
        self.network.set(product([self.node], self.healthy), loss=1)


class Flapping(NetworkFault):
    name = "flapping"
    description = "one node is disconnected and reconnected about once a second"
    duration_range_s = (4.0, 8.0)
    target = "any"

    async def sustain(self):
        pairs = _links_between([self.node], self.others(self.node))
        while True:
            self.network.set(pairs, loss=1)
            await asyncio.sleep(self.random.uniform(0.1, 1.0))
            self.network.heal()
            await asyncio.sleep(self.random.uniform(0.1, 1.0))


class Loss(NetworkFault):
    name = "loss"
    description = "packets are lost on all links, including those to clients"
    duration_range_s = (4.0, 8.0)

    async def inject(self):
        share = self.random.uniform(0.02, 0.2)
        say(f"  {share:.0%} of all packets are lost")
        self.network.set(permutations(ALL_HOSTS, 2), loss=share)


class Delay(NetworkFault):
    name = "delay"
    description = "packets between nodes are randomly delayed and reordered"
    duration_range_s = (4.0, 8.0)

    async def inject(self):
        delay, jitter = self.random.uniform(1, 40), self.random.uniform(1, 60)
        say(f"  packets are {delay:.0f} to {delay + jitter:.0f} ms late")
        self.network.set(permutations(NODES, 2), delay_ms=delay, jitter_ms=jitter)
