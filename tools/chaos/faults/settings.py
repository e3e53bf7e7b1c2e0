"""A node whose file differs from those of the others."""

import time

from faults.base import Fault
from net.topology import NODES
from processes import Failure
from run import say

ENTRIES = 20
AGE_MS = 20 * 24 * 3_600_000
OTHER_SETTINGS = """\
retention = "1d"
quotas = [{ binding = "RATE_LIMITER", objects_max = 1 }]
"""


class OtherSettings(Fault):
    name = "other-settings"
    what = "a node leads whose file has a shorter retention and a tiny quota: neither may apply"
    lasts_s = (4.0, 8.0)
    healthy = NODES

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
        say(f"  node {self.node} gets other settings, and leads")
        await self._restart(OTHER_SETTINGS)
        await self.cluster.transfer_leadership(self.node)

    async def heal(self):
        if (left := await self.cluster.count(self.node, self.type)) != ENTRIES:
            self.fail(f"{left} of {ENTRIES} entries are left that the cluster's retention keeps")
        check = {"identifier": self.type, "config": {"requests": 100, "windowMs": 1000}}
        if await self.cluster.post(self.node, "/check", check) is None:
            self.fail("a new identifier is refused")

    async def restore(self):
        await self._restart()
