"""A fault in which one node's configuration file differs from the others."""

import time

from faults.base import Fault
from net.topology import VOTERS
from tallykeep_testing import Failure
from tallykeep_testing.run import say

ENTRIES = 20
AGE_MS = 20 * 24 * 3_600_000
OTHER_SETTINGS = """\
retention = "1d"
quotas = [{ binding = "RATE_LIMITER", objects_max = 1 }]
"""


class OtherSettings(Fault):
    name = "other-settings"
    description = (
        "the leader's configuration has a shorter retention and a tiny quota: neither may apply"
    )
    duration_range_s = (4.0, 8.0)
    healthy = VOTERS

    async def prepare(self):
        self.node = await self.pick("follower")
        self.type = f"aged-{self.random.getrandbits(32)}"
        at_ms = int(time.time() * 1000) - AGE_MS
        entry = {"timestamp": at_ms, "type": self.type, "action": "entry"}
        entries = [entry | {"id": f"{self.type}-{number:02}"} for number in range(ENTRIES)]
        await self.cluster.post(self.node, "/admin/import", {"entries": entries})
        if await self.cluster.count(self.node, self.type) != ENTRIES:
            raise Failure("the old entries were not imported")

    async def _restart(self, *settings):
        self.cluster.kill(self.node)
        self.cluster.configure(self.node, *settings)
        self.cluster.start(self.node)
        await self.cluster.wait_ready()

    async def inject(self):
        say(f"  node {self.node} restarts with different settings, and becomes the leader")
        await self._restart(OTHER_SETTINGS)
        await self.cluster.transfer_leadership(self.node)

    async def heal(self):
        if (left := await self.cluster.count(self.node, self.type)) != ENTRIES:
            self.fail(f"only {left} of {ENTRIES} unexpired entries remain")
        check = {"identifier": self.type, "config": {"requests": 100, "windowMs": 1000}}
        if await self.cluster.post(self.node, "/check", check) is None:
            self.fail("a new identifier was rejected")

    async def restore(self):
        await self._restart()
