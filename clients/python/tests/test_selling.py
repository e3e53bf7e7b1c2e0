"""Runs the guide's patterns for credits, subscriptions and jobs with the default options, through a
killed leader and a total outage, and compares the cluster's bills with what was served.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from signal import SIGKILL
from typing import Any

import pytest

from conftest import Connect
from tallykeep import Client, ReservationError
from tallykeep_testing.fixtures import unique_name
from tallykeep_testing.installed import InstalledCluster
from tallykeep_testing.wait import wait_for

COST = 100
POLICIES = {
    "images": ["credits=0/month,metered"],
    "studio": ["minute=600/1m", "credits=0/month,metered"],
    "renders": ["credits=0/month,metered,soft"],
    "transcripts": ["credits=0/month,metered"],
    "meter": ["credits=0/month,metered,soft"],
    "search": ["minute=600/1m"],
}
# The most that each customer can be served: credits, an allowance, or that plus a cap.
BOUNDS = {
    ("prepaid", "images"): 500,
    ("subscriber", "studio"): 400,
    ("capped", "studio"): 300 + 200,
    ("unseen", "renders"): 300,
}


class Shop:
    """An application that counts what it has served."""

    def __init__(self, client: Any, suffix: str) -> None:
        self.served = Counter[tuple[str, str]]()
        self._client = client
        self._suffix = suffix

    def sell(self, customer: str, policy: str) -> Any:
        decision = self._client.check(customer, policy + self._suffix, cost={"credits": COST})
        self.served[customer, policy] += COST * decision.allowed
        return decision

    def search(self) -> Any:
        return self._client.check("visitor", "search" + self._suffix)

    def queue_job(self) -> str | None:
        _, reservation = self._client.reserve(
            "worker", "transcripts" + self._suffix, cost={"credits": 2 * COST}, ttl_ms=3_600_000
        )
        return None if reservation is None else str(reservation.id)

    def run_job(self, id: str | None) -> bool:
        with suppress(ReservationError), self._client.reservation(id) as reservation:
            self.served["worker", "transcripts"] += COST
            reservation.record({"credits": COST})
            return True
        return False


@pytest.fixture
def killed(cluster: InstalledCluster) -> Iterator[list[int]]:
    """Yields a list for the ids of killed nodes, which are restarted after the test."""
    ids: list[int] = []
    yield ids
    if ids:
        cluster.start(*ids)


def create_customers(cluster: InstalledCluster, admin: Client, suffix: str) -> None:
    for name, limits in POLICIES.items():
        cluster.run("policy", "put", name + suffix, *limits)
    studio, period = "studio" + suffix, {"anchorTime": datetime.now(UTC)}
    cluster.run("plans", "put", studio, "pro", "credits=400")
    cluster.run("plans", "put", studio, "pay-as-you-go", "credits=300,soft,overage=200")
    admin.grant("prepaid", "images" + suffix, limit="credits", id="payment", amount=500)
    admin.grant("worker", "transcripts" + suffix, limit="credits", id="payment", amount=700)
    admin.change_terms("subscriber", studio, plan="pro", billing_period=period)
    admin.change_terms("capped", studio, plan="pay-as-you-go", billing_period=period)
    admin.change_terms("unseen", "renders" + suffix, overrides={"credits": {"overage": 300}})


def test_outages_exceed_no_limit_or_cap_and_everything_that_is_served_is_billed(
    connect: Connect, cluster: InstalledCluster, killed: list[int]
) -> None:
    url = cluster.create_token("check", "billing", options=["--connection-string"])
    with Client(url, timeout_s=60) as admin:
        create_customers(cluster, admin, suffix := unique_name())
    shop = Shop(connect(url), suffix)

    def kill(id: int) -> None:
        killed.append(id)
        cluster.signal(id, SIGKILL)

    def serve_everyone() -> None:
        # On a slow machine, an election can outlast the timeout, so a free check goes first.
        wait_for("the cluster decides", lambda: shop.search().counted)
        for account in [*BOUNDS, ("anyone", "meter"), ("other", "renders")]:
            assert account[0] == "unseen" or shop.sell(*account).allowed
        assert shop.run_job(shop.queue_job())

    serve_everyone()
    kill(cluster.leader())
    serve_everyone()
    queued = shop.queue_job()

    for id in {*cluster.ids} - {*killed}:
        kill(id)
    for _ in range(10):
        search = shop.search()
        assert (search.allowed, search.counted) == (True, False)
        assert shop.sell("anyone", "meter").allowed
        assert {shop.sell(*account).reason for account in BOUNDS} == {"outage"}
    assert (shop.queue_job(), shop.run_job(queued)) == (None, False)

    cluster.start(*killed)
    killed.clear()
    wait_for("the outage ends", lambda: shop.search().counted)
    assert shop.run_job(queued)
    while job := shop.queue_job():
        assert shop.run_job(job)
    for account in BOUNDS:
        assert [shop.sell(*account).reason for _ in range(5)][-1] == "insufficient_credits"
    # The last 100 credits do not cover the reservation of another job.
    others = {("worker", "transcripts"): 600, ("anyone", "meter"): 1_200, ("other", "renders"): 200}
    assert shop.served == BOUNDS | others

    with Client(url, timeout_s=60) as admin:

        def sum_usage(field: str) -> dict[tuple[str, str], int]:
            return {
                (name, type): sum(
                    period[field] for period in admin.query_usage(name, type + suffix)["periods"]
                )
                for name, type in shop.served
            }

        wait_for("the usage is reported", lambda: sum_usage("total") == shop.served)
        overage = {name: count for (name, _), count in sum_usage("overage").items() if count}
    assert overage == {"capped": 200, "unseen": 300, "anyone": 1_200, "other": 200}
