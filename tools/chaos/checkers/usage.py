"""Checks that each customer is billed exactly the cost of their allowed requests.

Billing periods last one second, so that several of them end during a fault. Each client retries a
check with the same Idempotency-Key until it gets a response, so every outcome is known.

An additional customer exercises prepaid credits, with reservations, commits and refunds."""

import asyncio
import collections
import json
import time
from urllib.parse import urlencode

from harness import wire
from net.topology import NODES
from tallykeep_testing import Failure

TYPE = "metered"
POLICY = {"limits": [{"name": "calls", "requests": 40, "windowMs": 1_000, "metered": True}]}
CUSTOMERS = 3
PREPAID_TYPE = "prepaid"
PREPAID_POLICY = {"limits": [{"name": "tokens", "requests": 0, "period": "year", "metered": True}]}
ALLOWANCE, TOP_UP, ESTIMATE = 100, 60, 20
THINK_TIME_S, RETRY_S = 0.05, 0.2
# After a test round, the nodes have this long to answer retries and close all billing periods.
FINISH_TIMEOUT_S = 60.0


class Customers:
    """The clients that generate billable usage during one test round."""

    def __init__(self, network, name):
        self.network = network
        self.admitted = {f"{name}-{number}": 0 for number in range(CUSTOMERS)}
        self.deadline = None
        self.tasks = [
            asyncio.create_task(self._run(*customer)) for customer in enumerate(self.admitted)
        ]
        self.prepaid = {"type": PREPAID_TYPE, "identifier": name}
        self.granted = self.spent = 0
        self.tasks.append(asyncio.create_task(self._run_prepaid()))

    def cancel(self):
        for task in self.tasks:
            task.cancel()

    async def violations(self):
        """Stops the clients, waits for all billing periods to close, and returns the violations."""
        self.deadline = time.monotonic() + FINISH_TIMEOUT_S
        await asyncio.gather(*self.tasks)
        problems = []
        with wire.Client(self.network) as client:
            for number, (identifier, admitted) in enumerate(self.admitted.items()):
                periods = await self._closed_periods(client, number, identifier)
                starts = collections.Counter(period["startTime"] for period in periods)
                reported = sum(period["total"] for period in periods)
                if reported != admitted or len(starts) != len(periods):
                    problems.append(
                        f"{identifier} was served {admitted}, and has {len(periods)} statements"
                        f" for {len(starts)} periods, with {reported}"
                    )
            problems += await self._check_prepaid(client)
        return problems

    async def _check_prepaid(self, client):
        """Returns a violation if the prepaid customer's reported usage or balance is wrong."""
        _, page = await self._retry(client, 0, "GET", "/usage?" + urlencode(self.prepaid))
        _, peek = await self._retry(client, 0, "POST", "/check", self.prepaid | {"cost": 0})
        sums = [sum(period[field] for period in page["periods"]) for field in ("total", "overage")]
        reported = (*sums, peek["remaining"], peek["balance"])
        remaining = ALLOWANCE + self.granted - self.spent
        expected = (self.spent, 0, remaining, min(self.granted, remaining))
        fields = "total, overage, remaining and balance"
        return [] if reported == expected else [f"{fields} are {reported} instead of {expected}"]

    async def _closed_periods(self, client, number, identifier):
        path = f"/usage?type={TYPE}&identifier={identifier}&limit=1000"
        while True:
            _, page = await self._retry(client, number, "GET", path)
            if "cursor" in page:
                raise Failure(f"{identifier} has too many statements")
            if all(period["status"] == "closed" for period in page["periods"]):
                return page["periods"]
            await asyncio.sleep(RETRY_S)

    async def _run(self, number, identifier):
        count = 0
        with wire.Client(self.network) as client:
            await self._retry(client, number, "PUT", f"/admin/policies/{TYPE}", POLICY)
            while self.deadline is None:
                count += 1
                cost, key = 1 + count % 5, f"{identifier}-{count}"
                check = {"type": TYPE, "identifier": identifier, "cost": cost}
                status, _ = await self._retry(client, number, "POST", "/check", check, key)
                self.admitted[identifier] += cost if status == 200 else 0
                await asyncio.sleep(THINK_TIME_S)

    async def _run_prepaid(self):
        with wire.Client(self.network) as client:
            count = 0

            async def send(path, content, method="POST"):
                key = f"{self.prepaid['identifier']}-{count}"
                return (await self._retry(client, count, method, path, content, key))[1]

            policy = f"/admin/policies/{PREPAID_TYPE}"
            await send(policy, PREPAID_POLICY, "PUT")
            await send(
                f"{policy}/plans/pro", {"limits": {"tokens": {"requests": ALLOWANCE}}}, "PUT"
            )
            # Backdate the billing period's start by a day, to keep the test far from its
            # boundaries.
            period = {"anchorTime": (int(time.time()) - 86_400) * 1000}
            await send("/terms", self.prepaid | {"plan": "pro", "billingPeriod": period})
            reservation = self.prepaid | {"cost": ESTIMATE, "ttlMs": 3_600_000}
            while self.deadline is None:
                count += 1
                [result] = (await send("/reserve/batch", {"reservations": [reservation]}))[
                    "results"
                ]
                if not result["allowed"]:
                    grant = {"limit": "tokens", "id": str(count), "amount": TOP_UP}
                    await send("/grants", self.prepaid | grant)
                    self.granted += TOP_UP
                    continue
                cost = 1 + count % ESTIMATE
                commit = {"reservation": result["reservation"], "action": "commit", "cost": cost}
                await send("/settle/batch", {"settlements": [commit]})
                self.spent += cost
                if count % 4 == 0:
                    await send("/refund", self.prepaid | {"amount": 1})
                    self.spent -= 1
                await asyncio.sleep(THINK_TIME_S)

    async def _retry(self, client, number, method, path, content=None, key=None):
        """Tries the nodes in turn, and returns the status and JSON of the first 200 or 429."""
        while self.deadline is None or time.monotonic() < self.deadline:
            node = NODES[number % len(NODES)]
            status, text = await client.request(method, node, path, content, key=key)
            if status in (200, 429):
                return status, json.loads(text)
            if status is not None and status < 500:
                raise Failure(f"node {node} responded to {path} with {status}: {text[:300]}")
            number += 1
            await asyncio.sleep(RETRY_S)
        raise Failure(f"{path} was not decided, or a period did not end, in {FINISH_TIMEOUT_S} s")
