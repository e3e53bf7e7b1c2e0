"""Tests the audit entries that are stored together with bills, and their sums."""

import json
from signal import SIGKILL
from typing import Any

import pytest

from conftest import Connect
from tallykeep import Check
from tallykeep_testing.fixtures import Nodes, unique_name
from tallykeep_testing.installed import InstalledCluster
from tallykeep_testing.wait import wait_for

SUM = "_billed.amounts.tokens"


def test_each_bill_has_one_entry_also_after_an_outage_and_the_entries_add_up(
    connect: Connect, cluster: InstalledCluster
) -> None:
    type = unique_name()
    cluster.run("policy", "put", type, "tokens=1000/year,metered,soft")
    url = cluster.create_token("check", "log", "read", "billing", options=["--connection-string"])
    client = connect(url, log_binding="OTHER_LOG", timeout_s=30)

    def describe(call: str, **more: str) -> dict[str, Any]:
        return {"type": type, "user_id": 7, "details": {"call": call, **more}}

    def bill(prefix: str) -> None:
        assert client.check("acme", type, cost=1, entry=describe(f"{prefix} check"))
        assert client.check_all([Check("acme", type, cost=2, entry=describe(f"{prefix} all"))])
        reservation = client.reserve("acme", type, cost=50).reservation
        assert reservation is not None
        with reservation:
            reservation.record(4, entry=describe(f"{prefix} commit"))

    bill("up")
    client.charge("acme", type, cost=8, entry=describe("charge", text="x" * 2_000_000))
    client.refund("acme", type, amount=3, entry=describe("refund"))
    with pytest.raises(ValueError, match="pass it to commit"):
        client.reserve_all([Check("acme", type, entry={})])
    for id in cluster.ids:
        cluster.signal(id, SIGKILL)
    try:
        bill("down")
    finally:
        cluster.start(*cluster.ids)

    wait_for("the usage is reported", lambda: client.count(type=type).count == 8)
    counted = client.count(type=type, user_id=7, by="details.call", sum=SUM)
    amounts = {"check": 1, "all": 2, "commit": 4}
    expected = {f"{when} {call}": amounts[call] for when in ("up", "down") for call in amounts}
    assert {one.value: one.sum for one in counted.groups} == expected | {"charge": 8, "refund": -3}
    assert counted.sum == client.query_usage("acme", type)["periods"][0]["total"]


def test_pages_of_a_count_are_added_exactly(connect: Connect, nodes: Nodes) -> None:
    def respond(reply: Any, request: Any) -> None:
        counts = [{"value": value, "count": 2, "sum": 2**64, "unsummed": 1} for value in (1, True)]
        first = {"cursor": "next", "denialsLeftOut": 5}
        reply.json(
            200, {"counts": counts} | ({} if "cursor" in json.loads(request.body) else first)
        )

    counted = connect([nodes(respond)[0].endpoint]).count(by="details.n", sum=SUM)
    assert [(one.count, one.sum, one.unsummed) for one in counted.groups] == [(4, 2**65, 2)] * 2
    assert (counted.count, counted.denials_left_out) == (8, 5)
