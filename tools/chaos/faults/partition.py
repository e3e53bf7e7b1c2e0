"""Faults of the network between the nodes. Clients reach all nodes all the time, those that are cut
off too: what such a node answers has to be true."""

import asyncio
from itertools import permutations, product

from faults.base import IsolatingFault, NetworkFault
from net.topology import EVERYBODY, NODES
from run import say


def _between(some, others):
    """All ways from and to."""
    return [*product(some, others), *product(others, some)]


class PartitionLeader(IsolatingFault):
    name = "partition-leader"
    what = "the leader is cut off from the others, both ways"
    target = "leader"

    async def inject(self):
        self.network.set(_between([self.node], self.healthy), loss=1)


class PartitionFollower(PartitionLeader):
    name = "partition-follower"
    what = "a follower is cut off from the others, both ways"
    target = "follower"


class CutIn(IsolatingFault):
    name = "cut-in"
    what = "one node no longer hears the others, which hear it"

    async def inject(self):
        self.network.set(product(self.healthy, [self.node]), loss=1)


class CutOut(IsolatingFault):
    name = "cut-out"
    what = "the others no longer hear one node, which hears them"

    async def inject(self):
        self.network.set(product([self.node], self.healthy), loss=1)


class Flapping(NetworkFault):
    name = "flapping"
    what = "one node is cut off and back again several times a second or so"
    lasts_s = (4.0, 8.0)
    target = "any"

    async def sustain(self):
        pairs = _between([self.node], self.others(self.node))
        while True:
            self.network.set(pairs, loss=1)
            await asyncio.sleep(self.random.uniform(0.1, 1.0))
            self.network.heal()
            await asyncio.sleep(self.random.uniform(0.1, 1.0))


class Loss(NetworkFault):
    name = "loss"
    what = "packets are lost on all ways, those of clients too"
    lasts_s = (4.0, 8.0)

    async def inject(self):
        share = self.random.uniform(0.02, 0.2)
        say(f"  {share:.0%} of all packets are lost")
        self.network.set(permutations(EVERYBODY, 2), loss=share)


class Delay(NetworkFault):
    name = "delay"
    what = "packets are late by random times, and so out of order, between nodes"
    lasts_s = (4.0, 8.0)

    async def inject(self):
        delay, jitter = self.random.uniform(1, 40), self.random.uniform(1, 60)
        say(f"  packets are {delay:.0f} to {delay + jitter:.0f} ms late")
        self.network.set(permutations(NODES, 2), delay_ms=delay, jitter_ms=jitter)
