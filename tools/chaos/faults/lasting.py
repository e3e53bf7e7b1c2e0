"""Long network faults during which a majority of the voters stays connected.

That majority must keep accepting writes. See checkers/liveness.py."""

from checkers.liveness import WRITE_PAUSE_S_MAX
from faults.base import IsolatingFault, NetworkFault
from net import dns
from net.topology import NODES, VOTERS
from tallykeep_testing.run import say

# Each fault lasts longer than `WRITE_PAUSE_S_MAX`, so a cluster that stalls until the fault ends
# fails the liveness check.
LASTING_S = (WRITE_PAUSE_S_MAX + 8, WRITE_PAUSE_S_MAX + 15)


class RejectFollower(IsolatingFault):
    name = "reject-follower"
    description = "a firewall resets the connections of one follower, as if the others were dead"
    duration_range_s = LASTING_S
    target = "follower"

    async def inject(self):
        for other in self.healthy:
            self.network.set([(self.node, other)], port=self.cluster.peer_ports[other], reset=True)


class DropInbound(RejectFollower):
    name = "drop-inbound"
    description = "a firewall drops all packets to the leader's peer port; its own connections work"
    target = "leader"

    async def inject(self):
        pairs = [(other, self.node) for other in self.healthy]
        self.network.set(pairs, port=self.cluster.peer_ports[self.node], loss=1)


class OneWay(NetworkFault):
    name = "one-way"
    description = "the packets between the leader and one follower are lost in one direction"
    duration_range_s = LASTING_S

    async def inject(self):
        pair = [await self.cluster.leader(), await self.pick("follower")]
        self.random.shuffle(pair)
        # Only the third voter must stay available. It can form a majority with either of the pair.
        self.healthy = tuple(node for node in VOTERS if node not in pair)
        say("  packets from node %d to node %d are lost" % tuple(pair))
        self.network.set([tuple(pair)], loss=1)


class LargePackets(RejectFollower):
    name = "large-packets"
    description = "the leader's large packets are lost, as with a wrong MTU: heartbeats arrive, entries do not"
    target = "leader"

    async def inject(self):
        self.network.set([(self.node, other) for other in self.healthy], above_bytes=1000, loss=1)
        entry = {
            "type": "large",
            "action": "entry",
            "details": {"text": self.random.randbytes(1500).hex()},
        }
        await self.cluster.post(self.node, "/log", entry, timeout_s=0.5)


class RoundTrip(NetworkFault):
    name = "round-trip"
    description = "100 ms of round trip between the voters, which restart and must elect a leader"
    duration_range_s = LASTING_S
    healthy = VOTERS

    async def inject(self):
        self.network.set([(a, b) for a in VOTERS for b in VOTERS if a != b], delay_ms=50)
        self.cluster.restart()


class SilentNames(IsolatingFault):
    name = "silent-names"
    description = (
        "the nodes have host names, the name server stops responding, and the leader is killed"
    )
    duration_range_s = LASTING_S
    needs = ("network", "mount")
    target = "leader"

    async def prepare(self):
        self.server = dns.NameServer()
        await self.server.start(self.cluster.directory)
        await self._restart_with({node: dns.name(node) for node in NODES})

    async def _restart_with(self, hosts):
        self.cluster.kill()
        self.cluster.hosts = hosts
        self.cluster.move(*NODES)
        self.cluster.start()
        await self.cluster.wait_ready()
        await self.cluster.wait_addresses()

    async def inject(self):
        self.server.is_silent = True
        self.cluster.restart(self.node)

    async def heal(self):
        self.server.is_silent = False
        if not self.server.unanswered:
            self.fail("no node queried the name server, so the fault had no effect")

    async def restore(self):
        self.server.is_silent = False
        await self._restart_with({})
        self.server.close()
