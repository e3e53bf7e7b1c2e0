"""Process faults: kills, pauses, restarts and clock jumps."""

import asyncio
import signal

from faults.base import Fault
from harness.clients import CLIENTS
from net.topology import NODES, VOTERS
from tallykeep_testing import Failure
from tallykeep_testing.run import say

HOUR_S = 3600


class KillFollower(Fault):
    name = "kill-follower"
    description = "kill -9 of a follower, started again after a while"
    duration_range_s = (1.0, 4.0)
    target = "follower"

    async def inject(self):
        self.cluster.kill(self.node)

    async def heal(self):
        self.cluster.start(self.node)


class KillLeader(KillFollower):
    name = "kill-leader"
    description = "kill -9 of the leader, started again after a while"
    target = "leader"


class KillAll(Fault):
    name = "kill-all"
    description = "kill -9 of all nodes at once, started again after a moment"
    duration_range_s = (0.1, 1.5)

    async def inject(self):
        self.cluster.kill()

    async def heal(self):
        self.cluster.start()


class PauseFollower(Fault):
    name = "pause-follower"
    description = "SIGSTOP of a follower for longer than an election, then SIGCONT"
    duration_range_s = (2.5, 6.0)
    target = "follower"

    async def inject(self):
        self.cluster.signal(self.node, signal.SIGSTOP)

    async def heal(self):
        self.cluster.signal(self.node, signal.SIGCONT)


class PauseLeader(PauseFollower):
    name = "pause-leader"
    description = "SIGSTOP of the leader, which still considers itself the leader when it resumes"
    target = "leader"


class Wipe(KillFollower):
    name = "wipe"
    description = "a node is killed, loses all its data and rejoins"
    duration_range_s = (1.0, 3.0)
    target = "any"

    async def inject(self):
        self.cluster.kill(self.node)
        self.cluster.wipe(self.node)


class RollingRestart(Fault):
    name = "rolling-restart"
    description = "SIGTERM of each node in turn; no request may fail"
    duration_range_s = (0.0, 0.0)
    is_graceful = True
    # Each client may lose one request per restart, because an HTTP/1.1 server can close a
    # connection just as the client sends a request.
    closed_connections_max = CLIENTS * len(NODES)

    async def inject(self):
        for node in self.random.sample(NODES, len(NODES)):
            say(f"  SIGTERM of node {node}")
            try:
                await self.cluster.stop(node)
            except Failure as failure:
                self.fail(str(failure))
            self.cluster.restart(node)
            await self.cluster.wait_ready(node)
            await asyncio.sleep(self.random.uniform(0.3, 1.5))


class NewAddress(Fault):
    name = "new-address"
    description = "a node restarts at another address, which only its own configuration contains"
    duration_range_s = (0.1, 1.0)
    # The number of nodes whose address changes.
    moving = 1

    async def inject(self):
        self.nodes = self.random.sample(NODES, self.moving)
        say(f"  nodes {self.nodes} get new addresses")
        self.cluster.kill(*self.nodes)

    async def heal(self):
        self.cluster.move(*self.nodes)
        self.cluster.start(*self.nodes)


class NewAddresses(NewAddress):
    name = "new-addresses"
    description = "all nodes restart at other addresses"
    moving = len(NODES)


class ClockAhead(Fault):
    name = "clock-ahead"
    description = "the wall clock of one node jumps hours ahead, and back later"
    duration_range_s = (4.0, 8.0)
    needs = ("preload",)
    sign = 1

    async def inject(self):
        node = await self.pick("any")
        hours = self.sign * self.random.uniform(1, 12)
        say(f"  the clock of {await self.describe(node)} jumps by {hours:+.1f} h")
        self.nodes, self.jump_s = [node], hours * HOUR_S
        self._jump(self.jump_s)

    async def heal(self):
        self._jump(-self.jump_s)

    def _jump(self, seconds):
        for node in self.nodes:
            self.cluster.preloads[node].clock.jump(seconds)


class ClockBehind(ClockAhead):
    name = "clock-behind"
    description = "the wall clock of one node jumps hours back, and ahead later"
    sign = -1


class ClocksAhead(ClockAhead):
    name = "clocks-ahead"
    description = (
        "the wall clocks of two or all voters jump ahead by more than the retention, and back later"
    )
    duration_range_s = (5.0, 20.0)
    healthy = VOTERS
    jump_s = 40 * 24 * HOUR_S

    async def inject(self):
        self.nodes = self.random.sample(VOTERS, self.random.choice((2, 3)))
        say(f"  the clocks of nodes {self.nodes} jump by 40 days")
        self._jump(self.jump_s)
