"""Tests the example application ``examples/model_api``, running under uvicorn with a real cluster.

Every expected amount is computed by hand from the plans in the example's ``setup.sh``.
"""

from __future__ import annotations

import csv
import hmac
import json
import os
import signal
import sqlite3
import subprocess
import sys
import textwrap
import time
import uuid
from collections import Counter
from collections.abc import Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import httpx2
import pytest

from tallykeep import Client
from tallykeep_testing import BINARY, ROOT
from tallykeep_testing.fixtures import Stop
from tallykeep_testing.installed import InstalledCluster
from tallykeep_testing.ports import free_ports
from tallykeep_testing.wait import wait_for

EXAMPLE = ROOT / "examples/model_api"
SECRET = b"the provider's secret"
ANSWER_TOKENS = 10
# The length of the shortened billing period in the subscription test. Two model calls must fit into
# this time.
PERIOD_S = 6
HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
# Times that are four years apart have the same day of the month, even on 29 February.
FOUR_YEARS_MS = 1461 * DAY_MS
# The exit status of a simulated crash in ``faulty_worker``.
CRASHED = 9
ENVIRONMENT = {
    name: value for name, value in os.environ.items() if not name.startswith("TALLYKEEP_")
}


class Customer:
    """Calls the example API as one customer, and simulates payment webhooks for that customer."""

    def __init__(self, api: httpx2.Client) -> None:
        created = api.post("/customers", json={"email": "a@example.com"}).raise_for_status().json()
        self.id: str = created["id"]
        self._api = api
        self._headers = {"Authorization": f"Bearer {created['key']}"}

    def get(self, path: str) -> Any:
        return self._api.get(path, headers=self._headers).raise_for_status().json()

    def balance(self) -> tuple[int, int]:
        """Returns the total remaining tokens, and how many of them are prepaid credits."""
        account = self.get("/account")
        return account["remaining"], account["credits"]

    def notices(self) -> list[int]:
        return [notice["remaining"] for notice in self.get("/notices")]

    @contextmanager
    def stream(self, prompt: str, max_tokens: int) -> Iterator[httpx2.Response]:
        body = {"prompt": prompt, "max_tokens": max_tokens}
        with self._api.stream("POST", "/completions", json=body, headers=self._headers) as response:
            yield response

    def call(self, tokens: int) -> httpx2.Response:
        """Makes a call that reserves and uses exactly ``tokens``."""
        with self.stream("word " * (tokens - ANSWER_TOKENS), ANSWER_TOKENS) as response:
            response.read()
        return response

    def spend(self, tokens: int) -> str:
        """Makes a model call that uses ``tokens`` and must succeed. Returns the call's job id."""
        return self.call(tokens).raise_for_status().headers["Job-Id"]

    def queue(self, prompt: str, max_tokens: int) -> str:
        """Queues a job, and returns its id."""
        body = {"prompt": prompt, "max_tokens": max_tokens}
        response = self._api.post("/jobs", json=body, headers=self._headers)
        return str(response.raise_for_status().json()["id"])

    def wait_for_job(self, id: str) -> Any:
        wait_for("the job is settled", lambda: self.get(f"/jobs/{id}")["state"] != "queued")
        return self.get(f"/jobs/{id}")

    def send(self, type: str, secret: bytes = SECRET, **fields: object) -> int:
        """Sends an event to the webhook, and returns the status."""
        body = json.dumps({"type": type, "customer": self.id, **fields}).encode()
        headers = {"Signature": hmac.digest(secret, body, "sha256").hex()}
        return self._api.post("/webhook", content=body, headers=headers).status_code

    def deliver(self, type: str, **fields: Any) -> None:
        """Sends a webhook event three times, because payment providers may deliver duplicates.

        The first two deliveries are concurrent. All three must succeed.
        """
        with ThreadPoolExecutor() as pool:
            statuses = list(pool.map(lambda _: self.send(type, **fields), range(2)))
        assert [*statuses, self.send(type, **fields)] == [204, 204, 204]

    def subscribe(self, version: int, plan: str, start_ms: int, end_ms: int | None = None) -> None:
        self.deliver(
            "subscription", version=version, plan=plan, start_time_ms=start_ms, end_time_ms=end_ms
        )


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Creates a temporary directory for the files that the example application writes."""
    return tmp_path_factory.mktemp("model-api")


@pytest.fixture(scope="module")
def api(cluster: InstalledCluster, directory: Path) -> Iterator[httpx2.Client]:
    """Runs the example's ``setup.sh``, and starts the application with the resulting API token."""
    (directory / "tallykeep").symlink_to(BINARY)
    operator = {
        "PATH": f"{directory}:{ENVIRONMENT['PATH']}",
        "TALLYKEEP_ENDPOINT": ",".join(cluster.endpoints),
        "TALLYKEEP_CA": str(cluster.ca),
        "TALLYKEEP_TOKEN_FILE": str(cluster.folder / "operator.token"),
    }
    subprocess.run(
        [EXAMPLE / "setup.sh", directory / "url"], env=ENVIRONMENT | operator, check=True
    )
    settings = {
        "TALLYKEEP_URL": (directory / "url").read_text(),
        "DATABASE": str(directory / "model-api.db"),
        "WEBHOOK_SECRET": SECRET.decode(),
        "PAUSE_FILE": str(directory / "pause"),
    }
    (port,) = free_ports(1)
    command = [sys.executable, "-m", "uvicorn", "--no-access-log", "--app-dir", str(EXAMPLE.parent)]
    command += ["paused_model:app", "--port", str(port), "--timeout-keep-alive", "600"]
    with (
        (directory / "log").open("w") as log,
        subprocess.Popen(
            command, cwd=Path(__file__).parent, env=ENVIRONMENT | settings, stderr=log
        ) as server,
        httpx2.Client(base_url=f"http://127.0.0.1:{port}", timeout=60, trust_env=False) as api,
    ):
        try:
            wait_for("the application listens", lambda: server.poll() or api.get("/openapi.json"))
            assert server.poll() is None
            yield api
            server.terminate()
            assert server.wait(30) == -signal.SIGTERM
        finally:
            server.kill()
            print((directory / "log").read_text())


@pytest.fixture
def billing(api: httpx2.Client, directory: Path) -> Iterator[Client]:
    """Yields a client with the application's token."""
    with Client((directory / "url").read_text(), timeout_s=30) as client:
        yield client


@contextmanager
def run_worker(directory: Path, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    """Runs the example's worker in a process of its own."""
    settings = {
        "TALLYKEEP_URL": (directory / "url").read_text(),
        "DATABASE": str(directory / "model-api.db"),
        "ATTEMPTS_FILE": str(directory / "attempts"),
        "PYTHONPATH": os.pathsep.join([str(EXAMPLE.parent), *sys.path]),
    }
    command = [sys.executable, "-m", "faulty_worker", *arguments]
    with subprocess.Popen(command, env=ENVIRONMENT | settings) as worker:
        try:
            yield worker
        finally:
            worker.kill()


def read_chunks(response: httpx2.Response) -> Generator[str]:
    yield from response.iter_text()


def read_denial(response: httpx2.Response) -> tuple[int, object]:
    """Returns the HTTP status and the ``Retry-After`` header in seconds (``None`` if absent)."""
    wait_s = response.headers.get("Retry-After")
    return response.status_code, None if wait_s is None else int(wait_s)


def select_amounts(period: dict[str, Any]) -> dict[str, Any]:
    """Returns only the plan and the token amounts from the statement of a billing period."""
    names = ["plan", "allowance", "admitted", "refunded", "corrections", "total"]
    names += ["paidByAllowance", "paidByCredits", "overage", "credits"]
    return {name: period[name] for name in names if name in period}


def test_subscriber_is_billed_for_exactly_the_tokens_used_even_if_the_leader_is_killed(
    api: httpx2.Client, billing: Client, cluster: InstalledCluster, stop: Stop, directory: Path
) -> None:
    tokens = json.loads(cluster.run("tokens", "list", "--json"))["tokens"]
    (scopes,) = [token["scopes"] for token in tokens if token["name"] == "model-api"]
    assert sorted(scopes) == ["billing", "check"]

    # Sign-up. The free plan includes 1,000 tokens.
    acme, other = Customer(api), Customer(api)
    assert (acme.get("/account")["plan"], acme.balance()) == ("free", (1000, 0))
    assert api.get("/account", headers={"Authorization": "Bearer guess"}).status_code == 401

    # A replayed payment adds its credits once, and a forged one adds none.
    acme.deliver("payment", payment="first", tokens=5000)
    assert acme.send("payment", b"guess", payment="forged", tokens=5000) == 401
    assert acme.balance() == (6000, 5000)

    # Another customer buys credits, begins a new billing period, and then does nothing.
    start_ms = int(time.time()) * 1000 - HOUR_MS
    idle = Customer(api)
    idle.deliver("payment", payment="unused", tokens=700)
    idle.subscribe(1, "pro", start_ms, start_ms + 28 * DAY_MS)

    # A queued job and four streams reserve 5 * (90 + 1,010) = 5,500 tokens, which leaves 500. The
    # leader is killed before any of them is billed.
    queued_job = acme.queue("word " * 90, 1010)
    pause = directory / "pause"
    pause.touch()
    with ExitStack() as stack:
        streams = [stack.enter_context(acme.stream("word " * 90, 1010)) for _ in range(4)]
        assert acme.get("/account")["held"] == 5500
        assert read_denial(acme.call(501)) == (429, 1)
        stop(cluster.leader(), signal.SIGKILL)
        pause.unlink()
        assert [len(stream.read().split()) for stream in streams] == [ANSWER_TOKENS] * 4
    with run_worker(directory):
        assert acme.wait_for_job(queued_job)["tokens"] == 100
    # Together they used 5 * (90 + 10) = 500 tokens of the monthly allowance, and no credits.
    assert acme.balance() == (5500, 5000)

    # A customer who disconnects pays for the 99 prompt tokens and the one token generated so far.
    pause.touch()
    with acme.stream("word " * 99, 1000) as stream:
        assert next(stream.iter_text()) == "This "
    wait_for("the abandoned call is billed", lambda: acme.balance() == (5400, 5000))
    pause.unlink()
    # If the model raises an error, the customer is not charged.
    with acme.stream("fail", 1000) as stream, suppress(httpx2.RemoteProtocolError):
        stream.read()
    assert acme.balance() == (5400, 5000)

    # This call uses the last 400 tokens of the allowance and 4,850 credits. Only 150 credits
    # remain, which triggers a low-balance notice.
    acme.spend(5250)
    assert acme.balance() == (150, 150)
    assert wait_for("a notice is queued", acme.notices) == [150]
    assert acme.call(151).status_code == 402

    # After a top-up, a 1,000-token call uses the last 150 credits of the first payment and 850 of
    # the second.
    acme.deliver("payment", payment="second", tokens=3000)
    bad_job = acme.spend(1000)
    assert acme.balance() == (2150, 2150)

    # A chargeback removes the payment's unused credits: 3,000 - 850 = 2,150. Replaying the payment
    # event must not restore those credits.
    acme.deliver("chargeback", payment="second")
    assert f"{acme.id} has used 850 tokens of second" in (directory / "log").read_text()
    acme.deliver("payment", payment="second", tokens=3000)
    assert acme.balance() == (0, 0)
    # If the payment has not arrived yet, the webhook rejects the chargeback. The provider will then
    # send the chargeback again later.
    assert acme.send("chargeback", payment="delayed") == 409

    # Only acme can get a refund for its own job. The first payment gets back its 150 credits, and
    # the 850 of the second are revoked at once.
    assert other.send("refund", job=bad_job) == 404
    acme.deliver("refund", job=bad_job)
    assert acme.balance() == (150, 150)
    acme.deliver("payment", payment="third", tokens=850)

    # Subscribing begins the second billing period, with a whole allowance, and keeps the credits.
    acme.subscribe(1, "pro", start_ms, start_ms + 28 * DAY_MS)
    assert acme.balance() == (11_000, 1000)
    acme.spend(2000)

    # A 10,000-token call exceeds the balance, so it is denied until acme switches to pay as you go.
    # The call then uses 8,000 tokens of the allowance, 1,000 credits and 1,000 tokens of overage.
    assert acme.call(10_000).status_code == 402
    acme.subscribe(2, "pay-as-you-go", start_ms)
    assert acme.get("/account")["pending_plan"] is None
    acme.spend(10_000)
    assert acme.balance() == (0, 0)

    # To avoid waiting a month, change to a subscription whose last month ends in a few seconds.
    # That is the third billing period.
    end_ms = (int(time.time()) + PERIOD_S + 1) * 1000
    times = {"start_time_ms": end_ms - FOUR_YEARS_MS, "end_time_ms": end_ms}
    assert acme.send("subscription", SECRET, version=3, plan="pay-as-you-go", **times) == 204
    acme.spend(10_300)
    late_job = acme.spend(400)
    wait_for("the plan has ended", lambda: acme.get("/account")["plan"] == "free")
    assert time.time() * 1000 > end_ms - 1000
    assert (acme.get("/account")["pending_plan"], acme.balance()) == (None, (1000, 0))
    assert acme.call(1001).status_code == 402
    acme.deliver("payment", payment="fourth", tokens=500)
    acme.deliver("payment", payment="fifth", tokens=40)
    acme.spend(1200)

    def list_statuses(customer: Customer) -> list[str]:
        return [period["status"] for period in customer.get("/statements")["periods"]]

    wait_for("the statement is written", lambda: list_statuses(acme) == ["open"] + ["closed"] * 3)
    fourth, third, second, first = periods = acme.get("/statements")["periods"]
    assert select_amounts(first) == {
        "plan": "free",
        "allowance": 1000,
        # All model calls add up to 5 * 100 + 100 + 5,250 + 1,000 tokens.
        "admitted": 6850,
        "refunded": 1000,
        "corrections": 0,
        "total": 5850,
        "paidByAllowance": 1000,
        "paidByCredits": 4850,
        "overage": 0,
        "credits": {
            "opening": 0,
            # The three payments bought 5,000, 3,000 and 850 credits.
            "granted": 8850,
            "returned": 1000,
            # Two calls spent 4,850 and 1,000 credits.
            "used": 5850,
            "expired": 0,
            # The chargeback removed 2,150 credits at once, and 850 after the refund.
            "revoked": 3000,
            "closing": 1000,
        },
    }
    no_credits = dict.fromkeys(first["credits"], 0)
    assert select_amounts(second) == {
        "plan": "pay-as-you-go",
        "allowance": 10_000,
        # The two calls used 2,000 and 10,000 tokens.
        "admitted": 12_000,
        "refunded": 0,
        "corrections": 0,
        "total": 12_000,
        "paidByAllowance": 10_000,
        "paidByCredits": 1000,
        "overage": 1000,
        "credits": no_credits | {"opening": 1000, "used": 1000},
    }
    assert select_amounts(third) == {
        "plan": "pay-as-you-go",
        "allowance": 10_000,
        # The two calls used 10,300 and 400 tokens.
        "admitted": 10_700,
        "refunded": 0,
        "corrections": 0,
        "total": 10_700,
        "paidByAllowance": 10_000,
        "paidByCredits": 0,
        "overage": 700,
    }
    assert (third["startTime"], third["endTime"]) == (second["endTime"], end_ms)
    assert select_amounts(fourth) == {
        "plan": "free",
        "allowance": 1000,
        "admitted": 1200,
        "refunded": 0,
        "corrections": 0,
        "total": 1200,
        "paidByAllowance": 1000,
        "paidByCredits": 200,
        "overage": 0,
        "credits": no_credits | {"granted": 540, "used": 200, "closing": 340},
    }

    # This job ran in the third billing period, which has ended. Refunding the job must reduce that
    # period's total and overage by 400, and leave the other periods unchanged.
    acme.deliver("refund", job=late_job)
    third |= {"refunded": 400, "corrections": -400, "total": 10_300, "overage": 300}
    expected = [select_amounts(period) for period in periods]
    assert [select_amounts(period) for period in acme.get("/statements")["periods"]] == expected

    # The list of balances includes the idle customer, who has no statement for this period.
    assert list_statuses(idle) == ["closed"]
    grants = billing.list_grants(type="models")["grants"]
    rows = csv.DictReader(cluster.run("grants", "list", "--format", "csv").splitlines())
    for listed in (grants, rows):
        balances = [
            (grant["id"], grant["identifier"], int(grant["balance"]))
            for grant in listed
            if grant["identifier"] in (acme.id, idle.id, other.id)
        ]
        assert sorted(balances) == [
            ("fifth", acme.id, 40),
            ("fourth", acme.id, 300),
            ("unused", idle.id, 700),
        ]

    # The balance fell to 150 once, and to 0 three times. Calls were denied at 9,000 and at 1,000.
    # The fall from 9,000 has no notice of its own, because the balance had not risen since.
    wait_for("all notices are queued", lambda: len(acme.notices()) >= 5)
    assert acme.notices() == [150, 0, 9000, 0, 1000]
    # The history must list each event exactly once. An event's author is the name of the API token
    # that caused it, or None for an automatic event.
    events = acme.get("/history")["events"]
    authors = [event["details"].get("author") for event in events]
    assert Counter(zip([event["action"] for event in events], authors, strict=True)) == {
        # The terms changed at sign-up, and with each of the subscription's three versions.
        ("terms", "model-api"): 4,
        ("grant", "model-api"): 5,
        ("revocation", "model-api"): 1,
        ("refund", "model-api"): 2,
        ("correction", "model-api"): 1,
        ("low_balance", None): 5,
        ("statement", None): 3,
    }

    for path in ("/history", "/statements"):
        with pytest.raises(httpx2.HTTPStatusError, match="400 Bad Request"):
            acme.get(f"{path}?cursor=guess")

    # The other customer's balance, notices, statements and history show none of acme's activity.
    assert (other.balance(), other.notices()) == ((1000, 0), [])
    assert other.get("/statements")["periods"] == []
    assert [event["action"] for event in other.get("/history")["events"]] == ["terms"]


def test_paid_month_has_one_allowance_despite_repeated_late_and_reordered_events(
    api: httpx2.Client,
) -> None:
    acme, now_ms = Customer(api), int(time.time()) * 1000
    acme.spend(300)
    # The provider's months end ten days from now, and its times are not whole seconds.
    period_end_ms = now_ms + 10 * DAY_MS
    end_ms = period_end_ms + 500
    start_ms = end_ms - FOUR_YEARS_MS

    # There is no new allowance for a free plan, or for a subscription in the past or the future.
    acme.subscribe(1, "free", now_ms - HOUR_MS)
    acme.subscribe(2, "pro", now_ms - 70 * DAY_MS, now_ms - 40 * DAY_MS)
    assert acme.send("subscription", version=99, plan="pro", start_time_ms=now_ms + HOUR_MS) == 409
    assert acme.balance() == (700, 0)

    # The allowance does not renew before the plan ends.
    acme.subscribe(3, "pro", start_ms, end_ms)
    acme.spend(4000)
    assert acme.get("/statements")["periods"][0]["endTime"] == period_end_ms
    pending = acme.get("/account")["pending_plan"]
    assert (pending["plan"], pending["time"]) == ("free", period_end_ms)

    for event, version, plan, paid_until_ms, remaining in [
        ("replay", 3, "pro", end_ms, 6000),
        ("upgrade", 4, "pay-as-you-go", None, 6000),
        ("late cancellation", 6, "pro", now_ms - HOUR_MS, 0),
        ("overtaken downgrade", 5, "pro", end_ms, 0),
        ("withdrawn cancellation", 7, "pro", end_ms, 6000),
        ("renewal", 8, "pro", end_ms + 28 * DAY_MS, 6000),
    ]:
        acme.subscribe(version, plan, start_ms, paid_until_ms)
        assert acme.balance() == (remaining, 0), event
    assert acme.get("/account")["pending_plan"]["time"] == period_end_ms + 28 * DAY_MS

    # A new subscription has its own allowance, which events of the old one neither renew nor end.
    acme.subscribe(10, "pro", now_ms, now_ms + 28 * DAY_MS)
    acme.spend(100)
    acme.subscribe(8, "pro", start_ms, end_ms + 28 * DAY_MS)
    acme.subscribe(9, "pro", start_ms, now_ms)
    assert acme.balance() == (9900, 0)


def test_queued_job_is_billed_once_despite_failed_attempts_and_crashes_of_the_worker(
    api: httpx2.Client, directory: Path
) -> None:
    acme = Customer(api)
    prompts = ["fail fail succeed", "fail fail crash", "fail fail fail"]
    retried, crashing, failing = (acme.queue(prompt, 97) for prompt in prompts)
    assert acme.send("refund", job=retried) == 404
    with pytest.raises(httpx2.HTTPStatusError, match="404 Not Found"):
        Customer(api).get(f"/jobs/{retried}")

    # The first job is billed 3 + 10 tokens, but the worker crashes before it can store that fact.
    # The next worker repeats the commit, and crashes in the second job's last attempt.
    for arguments, state in [(["--crash-after-commit"], "queued"), ([], "succeeded")]:
        with run_worker(directory, *arguments) as worker:
            assert worker.wait(60) == CRASHED
        assert acme.get(f"/jobs/{retried}")["state"] == state
        assert acme.balance() == (1000 - 13 - 2 * 100, 0)

    # Simulate a repeat that comes after the cluster has forgotten the reservation.
    with closing(sqlite3.connect(directory / "model-api.db", timeout=60)) as database, database:
        database.execute(
            "UPDATE jobs SET reservation = ? WHERE id = ?", [str(uuid.uuid4()), retried]
        )
    with run_worker(directory):
        assert len(acme.wait_for_job(retried)["answer"].split()) == ANSWER_TOKENS
        assert acme.wait_for_job(crashing) == acme.wait_for_job(failing) == {"state": "failed"}
    attempts = (directory / "attempts").read_text().splitlines()
    assert [attempts.count(prompt) for prompt in prompts] == [3, 3, 3]
    assert acme.balance() == (1000 - 13, 0)
    acme.deliver("refund", job=retried)
    assert acme.balance() == (1000, 0)


def test_expired_job_runs_only_if_it_is_allowed_again_but_a_stored_answer_is_always_billed(
    api: httpx2.Client, billing: Client, directory: Path
) -> None:
    acme, other = Customer(api), Customer(api)
    stored, denied = acme.queue("stored", 99), acme.queue("denied", 99)
    allowed = other.queue("allowed", 99)
    with run_worker(directory, "--crash-before-commit") as worker:
        assert worker.wait(60) == CRASHED
    assert acme.balance() == (1000 - 2 * 100, 0)

    # Simulate a backlog that began before the customers' current periods.
    with closing(sqlite3.connect(directory / "model-api.db", timeout=60)) as database, database:
        for job in (stored, denied, allowed):
            update = "UPDATE jobs SET time_ms = time_ms - ? WHERE id = ? RETURNING reservation"
            (id,) = database.execute(update, [DAY_MS, job]).fetchone()
            billing.reservation(id).extend(1)
    wait_for("the holds have ended", lambda: acme.balance() == other.balance() == (1000, 0))
    acme.spend(950)

    with run_worker(directory):
        assert acme.wait_for_job(stored)["tokens"] == other.wait_for_job(allowed)["tokens"] == 11
        assert acme.wait_for_job(denied) == {"state": "failed"}
    attempts = Counter((directory / "attempts").read_text().splitlines())
    assert (attempts["stored"], attempts["denied"], attempts["allowed"]) == (1, 0, 1)
    assert (acme.balance(), other.balance()) == ((50 - 11, 0), (1000 - 11, 0))
    other.deliver("refund", job=allowed)
    assert other.balance() == (1000, 0)


def test_job_that_is_denied_for_now_runs_after_the_job_that_holds_its_tokens(
    api: httpx2.Client, billing: Client, directory: Path
) -> None:
    acme = Customer(api)
    postponed = acme.queue("postponed", 599)
    with closing(sqlite3.connect(directory / "model-api.db", timeout=60)) as database:
        query = "SELECT reservation FROM jobs WHERE id = ?"
        (id,) = database.execute(query, [postponed]).fetchone()
    billing.reservation(id).extend(1)
    wait_for("the hold has ended", lambda: acme.balance() == (1000, 0))
    acme.queue("holding", 599)

    with run_worker(directory):
        assert acme.wait_for_job(postponed)["state"] == "succeeded"
    assert (directory / "attempts").read_text().splitlines()[-2:] == ["holding", "postponed"]
    assert acme.balance() == (1000 - 2 * 11, 0)


def test_payments_do_not_lift_a_block(api: httpx2.Client, billing: Client) -> None:
    acme, now_ms = Customer(api), int(time.time()) * 1000
    billing.change_terms(acme.id, "models", block={})
    acme.deliver("payment", payment="first", tokens=5000)
    acme.subscribe(1, "free", now_ms)
    acme.subscribe(2, "pay-as-you-go", now_ms)
    acme.subscribe(3, "pro", now_ms, now_ms + 28 * DAY_MS)
    assert acme.balance() == (15_000, 5000)
    assert acme.call(20).status_code == acme.call(20_000).status_code == 403
    billing.change_terms(acme.id, "models", remove=["block"])
    acme.spend(20)


def test_disconnected_callers_pay_only_for_the_tokens_served(
    api: httpx2.Client, cluster: InstalledCluster, stop: Stop, directory: Path
) -> None:
    acme = Customer(api)
    acme.deliver("payment", payment="first", tokens=999_000)

    def wait_for_bill(tokens: int) -> None:
        wait_for(f"{tokens} are billed", lambda: acme.balance()[0] == 1_000_000 - tokens)
        assert sum(period["total"] for period in acme.get("/statements")["periods"]) == tokens

    # Open 20 streams, and read a different number of tokens from each. Then kill the leader, and
    # close all streams.
    served = 0
    with ExitStack() as stack:
        for count in range(20):
            stream = stack.enter_context(acme.stream(f"stall {count}", 4000))
            # Keep the iterator in the ExitStack, because garbage collection of the iterator would
            # close the connection too early.
            chunks, text = stack.enter_context(closing(read_chunks(stream))), ""
            while text.count(" ") < count:
                text += next(chunks)
            # The prompt "stall N" costs two tokens. It is free if the model has generated nothing.
            served += 2 + len(text.split()) if text else 0
        assert acme.balance()[0] == 1_000_000 - 20 * 4002
        stop(cluster.leader(), signal.SIGKILL)
    assert served == 19 * 2 + sum(range(20))
    wait_for_bill(served)

    # If the model generates nothing, the customer pays nothing, although tokens were reserved.
    with acme.stream("silent", 4000) as stream:
        assert stream.read() == b""
    wait_for_bill(served)

    # The callers above disconnected while the application was waiting for the model. This caller
    # disconnects while the application is writing the response.
    with acme.stream("endless", 4000) as stream:
        next(stream.iter_bytes())
    wait_for("the hold has ended", lambda: acme.balance()[0] > 1_000_000 - served - 4001)
    sent = len((directory / "pause.tokens").read_bytes())
    assert 0 < sent < 4000
    wait_for_bill(served + 1 + sent)


def test_denial_has_a_retry_after_header_only_if_a_later_retry_could_succeed(
    api: httpx2.Client, cluster: InstalledCluster
) -> None:
    acme = Customer(api)
    acme.spend(600)
    # Next month's allowance is 1,000 tokens. A call for 1,000 tokens could succeed then, so its
    # denial has a Retry-After header. A call for 1,001 tokens could not, so its denial has none.
    status, wait_s = read_denial(acme.call(1000))
    (period,) = acme.get("/statements")["periods"]
    assert (status, wait_s) == (402, pytest.approx(period["endTime"] / 1000 - time.time(), abs=30))
    assert read_denial(acme.call(1001)) == (402, None)

    # A call counts against the per-minute request limit even if the model raises an error.
    cluster.run("terms", "override", "models", acme.id, "minute=2")
    with acme.stream("fail", 10) as stream, suppress(httpx2.RemoteProtocolError):
        stream.read()
    assert read_denial(acme.call(20)) == (429, pytest.approx(31, abs=29))

    cluster.run("terms", "block", "models", acme.id, "--expires-in", "1h")
    assert read_denial(acme.call(20)) == (403, pytest.approx(3600, abs=30))
    cluster.run("terms", "block", "models", acme.id)
    assert read_denial(acme.call(20)) == (403, None)


def test_outage_exceeds_no_allowance_and_starts_no_job(
    api: httpx2.Client, cluster: InstalledCluster, stop: Stop, directory: Path
) -> None:
    acme, reseller = Customer(api), Customer(api)
    reseller.subscribe(1, "pay-as-you-go", int(time.time() * 1000) - HOUR_MS)
    reseller.spend(20)
    acme.spend(600)
    job = acme.queue("word " * 90, ANSWER_TOKENS)
    attempts = "SELECT attempts, retry_time_ms > 0 FROM jobs WHERE id = ?"

    for id in cluster.ids:
        stop(id, signal.SIGKILL)
    with run_worker(directory), closing(sqlite3.connect(directory / "model-api.db")) as database:
        assert read_denial(acme.call(20)) == (503, 1)
        # No worker could bill this job, although its limit is soft.
        with pytest.raises(httpx2.HTTPStatusError, match="503"):
            reseller.queue("word", ANSWER_TOKENS)
        wait_for("the job is postponed", lambda: database.execute(attempts, [job]).fetchone()[1])
        assert database.execute(attempts, [job]).fetchone()[0] == 0
        cluster.start(*cluster.ids)
        assert acme.wait_for_job(job)["tokens"] == 100
    wait_for("the job is billed", lambda: acme.balance() == (300, 0))


def test_refund_that_reaches_a_bound_logs_a_warning() -> None:
    # A real refund reaches a bound only after hundreds of grants, so the services are replaced.
    program = """
        import asyncio, sys
        from unittest.mock import AsyncMock, Mock

        services = sys.modules["model_api.services"] = Mock(cluster=AsyncMock())
        job = {"is_refunded": False, "tokens": 9, "time_ms": 0}
        services.database.execute().fetchone.return_value = job
        services.cluster.refund.return_value = {"metered": {"tokens": {"unrefunded": 7}}}
        from model_api.payments import Refund, refund_job

        asyncio.run(refund_job(Refund(type="refund", customer="acme", job="job-1")))
    """
    command = [sys.executable, "-c", textwrap.dedent(program)]
    environment = ENVIRONMENT | {"WEBHOOK_SECRET": SECRET.decode()}
    ran = subprocess.run(
        command, cwd=EXAMPLE.parent, env=environment, capture_output=True, check=True
    )
    assert b"acme still pays for 7 tokens of job-1" in ran.stderr
