"""Tests that the top-up of docs/guide/low-balance.md charges a card only for a current notice."""

from __future__ import annotations

import json
import ssl
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPSConnection
from typing import Any

import pytest

from tallykeep import Client
from tallykeep_testing import ROOT
from tallykeep_testing.fixtures import unique_name
from tallykeep_testing.installed import InstalledCluster, installed_cluster
from tallykeep_testing.markdown import code_blocks
from tallykeep_testing.ports import dead_endpoint

PAGE = (ROOT / "docs/guide/low-balance.md").read_text()


@dataclass
class Customer:
    """A customer with 250 credits, which is 50 above the threshold."""

    name: str
    program: dict[str, Any]
    node: InstalledCluster

    def pay(self, credits: int) -> None:
        client = self.program["client"]
        client.grant(self.name, "sms", limit="credits", id=unique_name(), amount=credits)

    def spend(self, credits: int) -> bool:
        return bool(self.program["client"].check(self.name, "sms", cost={"credits": credits}))

    def spend_and_cancel(self, credits: int) -> None:
        """Sends a check, and cancels it, as a client does that has lost the response."""
        body = json.dumps({"identifier": self.name, "type": "sms", "cost": {"credits": credits}})
        headers = {
            "Authorization": f"Bearer {self.node.create_token('check')}",
            "Content-Type": "application/json",
            "Idempotency-Key": f'"{unique_name()}";ttl=60',
        }
        host = self.node.endpoints[0].removeprefix("https://")
        context = ssl.create_default_context(cafile=self.node.ca)
        with closing(HTTPSConnection(host, context=context)) as connection:
            for path, field in [("/check", b'"allowed":true'), ("/check/cancel", b'"found":true')]:
                connection.request("POST", path, body, headers)
                assert field in connection.getresponse().read()

    def count_charges(self) -> int:
        """Handles all of the customer's notices from the oldest on. Returns all their payments."""
        usage_log = self.program["usage_log"]
        notices = usage_log.query(type="sms", user_id=self.name, action="low_balance").entries
        assert notices
        for notice in reversed(notices):
            self.program["top_up"](notice)
        return sum(notice.id in self.program["payments"] for notice in notices)


@pytest.fixture(scope="module")
def node() -> Iterator[InstalledCluster]:
    with installed_cluster(1) as cluster:
        cluster.run(*code_blocks(PAGE, "sh")[0].split()[1:])
        yield cluster


@pytest.fixture(scope="module")
def program(node: InstalledCluster) -> Iterator[dict[str, Any]]:
    """Runs the page, and yields its variables."""
    variables: dict[str, Any] = {}
    with pytest.MonkeyPatch.context() as patch:
        url = node.create_token("check", "billing", options=["--connection-string"])
        patch.setenv("TALLYKEEP_URL", url)
        exec("\n".join(code_blocks(PAGE, "python")), variables)
    with variables["client"], variables["usage_log"]:
        yield variables


@pytest.fixture
def customer(program: dict[str, Any], node: InstalledCluster) -> Customer:
    customer = Customer(unique_name(), program, node)
    customer.pay(250)
    return customer


def test_notices_that_the_customer_has_answered_charge_nothing(customer: Customer) -> None:
    for _ in range(3):
        assert customer.spend(100)
        customer.pay(100)
    assert customer.count_charges() == 0


def test_notice_of_a_cancelled_check_charges_nothing(customer: Customer) -> None:
    customer.spend_and_cancel(100)
    assert customer.count_charges() == 0
    assert customer.spend(60)
    assert [customer.count_charges(), customer.count_charges()] == [1, 1]


def test_second_notice_after_a_cancellation_charges_once(customer: Customer) -> None:
    customer.spend_and_cancel(100)
    assert customer.spend(200)
    assert [customer.count_charges(), customer.count_charges()] == [1, 1]
    assert customer.spend(500)
    assert [customer.count_charges(), customer.count_charges()] == [2, 2]


def test_balance_that_rises_but_stays_low_is_topped_up(customer: Customer) -> None:
    assert customer.spend(100)
    customer.spend_and_cancel(10)
    customer.pay(10)
    assert customer.count_charges() == 1


@pytest.mark.parametrize(("paid", "charges"), [(0, 1), (1000, 0)])
def test_notice_of_a_denial_charges_unless_the_customer_has_paid_since(
    customer: Customer, paid: int, charges: int
) -> None:
    assert not customer.spend(300)
    if paid:
        customer.pay(paid)
        assert customer.spend(paid + 10)
    assert customer.count_charges() == charges


def test_reserved_credits_do_not_make_a_notice_current(customer: Customer) -> None:
    customer.spend_and_cancel(100)
    client = customer.program["client"]
    assert client.reserve(customer.name, "sms", cost={"credits": 200})[0]
    assert customer.count_charges() == 0


def test_blocked_customer_is_not_charged(customer: Customer) -> None:
    assert customer.spend(100)
    customer.node.run("terms", "block", "sms", customer.name)
    assert customer.count_charges() == 0


def test_notice_of_last_week_charges_nothing(
    customer: Customer, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert customer.spend(100)
    next_week_s = time.time() + 7 * 86_400
    monkeypatch.setattr(time, "time", lambda: next_week_s)
    assert customer.count_charges() == 0


def test_outage_postpones_a_notice(customer: Customer, monkeypatch: pytest.MonkeyPatch) -> None:
    assert customer.spend(100)
    with (
        Client(endpoints=[dead_endpoint()], timeout_s=0.1) as client,
        monkeypatch.context() as patch,
    ):
        patch.setitem(customer.program, "client", client)
        with pytest.raises(RuntimeError, match="unavailable"):
            customer.count_charges()
    assert customer.count_charges() == 1


def test_payment_is_granted_after_a_crash_although_its_notice_is_no_longer_current(
    customer: Customer, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert customer.spend(100)
    client = customer.program["client"]
    with monkeypatch.context() as patch:
        patch.setattr(client, "grant", lambda *_, **__: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            customer.count_charges()
    customer.pay(1000)
    assert customer.count_charges() == 1
    assert client.check(customer.name, "sms", cost=0).balance == 1650
