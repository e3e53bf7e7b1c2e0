"""Tests the example application ``examples/model_api``, running under uvicorn with a real cluster.

Every expected amount is computed by hand from the plans in the example's ``setup.sh``. The last
test checks that the code excerpts in ``docs/guide/usage.md`` match the example.
"""

from __future__ import annotations

import hmac
import json
import os
import re
import signal
import subprocess
import sys
import textwrap
import time
from collections import Counter
from collections.abc import Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import httpx2
import pytest

from conftest import Stop
from tallykeep_testing import BINARY, ROOT
from tallykeep_testing.installed import InstalledCluster
from tallykeep_testing.markdown import code_blocks
from tallykeep_testing.ports import free_ports
from tallykeep_testing.wait import wait_for

EXAMPLE = ROOT / "examples/model_api"
SECRET = b"the provider's secret"
ANSWER_TOKENS = 10
# The length of the shortened billing period in the subscription test. Two model calls must fit into
# this time.
PERIOD_S = 6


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


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Creates a temporary directory for the files that the example application writes."""
    return tmp_path_factory.mktemp("model-api")


@pytest.fixture(scope="module")
def api(cluster: InstalledCluster, directory: Path) -> Iterator[httpx2.Client]:
    """Runs the example's ``setup.sh``, and starts the application with the resulting API token."""
    (directory / "tallykeep").symlink_to(BINARY)
    environment = {
        name: value for name, value in os.environ.items() if not name.startswith("TALLYKEEP_")
    }
    operator = {
        "PATH": f"{directory}:{environment['PATH']}",
        "TALLYKEEP_ENDPOINT": ",".join(cluster.endpoints),
        "TALLYKEEP_CA": str(cluster.ca),
        "TALLYKEEP_TOKEN_FILE": str(cluster.folder / "operator.token"),
    }
    subprocess.run(
        [EXAMPLE / "setup.sh", directory / "url"], env=environment | operator, check=True
    )
    settings = {
        "TALLYKEEP_URL": (directory / "url").read_text(),
        "DATABASE": str(directory / "model-api.db"),
        "WEBHOOK_SECRET": SECRET.decode(),
        "PAUSE_FILE": str(directory / "pause"),
    }
    (port,) = free_ports(1)
    command = [sys.executable, "-m", "uvicorn", "--no-access-log", "--app-dir", str(EXAMPLE.parent)]
    command += ["support.paused_model:app", "--port", str(port), "--timeout-keep-alive", "600"]
    with (
        (directory / "log").open("w") as log,
        subprocess.Popen(
            command, cwd=Path(__file__).parent, env=environment | settings, stderr=log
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


def read_chunks(response: httpx2.Response) -> Generator[str]:
    yield from response.iter_text()


def read_denial(response: httpx2.Response) -> tuple[int, object]:
    """Returns the HTTP status and the ``Retry-After`` header in seconds (``None`` if absent)."""
    wait_s = response.headers.get("Retry-After")
    return response.status_code, None if wait_s is None else int(wait_s)


def select_amounts(period: dict[str, Any]) -> dict[str, Any]:
    """Returns only the token amounts from the usage statement of a billing period."""
    names = ("allowance", "admitted", "refunded", "corrections", "total", "overage", "credits")
    return {name: period[name] for name in names if name in period}


def test_subscriber_is_billed_for_exactly_the_tokens_used_even_if_the_leader_is_killed(
    api: httpx2.Client, cluster: InstalledCluster, stop: Stop, directory: Path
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

    # Five streams reserve 5 * (90 + 1,010) = 5,500 tokens, which leaves 500. The leader is killed
    # while the streams are open.
    pause = directory / "pause"
    pause.touch()
    with ExitStack() as stack:
        streams = [stack.enter_context(acme.stream("word " * 90, 1010)) for _ in range(5)]
        assert read_denial(acme.call(501)) == (429, 1)
        stop(cluster.leader(), signal.SIGKILL)
        pause.unlink()
        assert [len(stream.read().split()) for stream in streams] == [ANSWER_TOKENS] * 5
    # The streams used 5 * (90 + 10) = 500 tokens of the monthly allowance, and no credits.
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

    # Upgrading to the pro plan keeps this month's usage and the credits. The balance is the new
    # allowance of 10,000, minus the 1,000 already used, plus 2,150 credits.
    acme.deliver("subscription", version=1, plan="pro")
    assert acme.balance() == (11_150, 2150)
    acme.spend(2000)
    assert acme.balance() == (9150, 2150)

    # Only acme can get a refund for its own job. The refund returns the job's 1,000 credits.
    assert other.send("refund", job=bad_job) == 404
    acme.deliver("refund", job=bad_job)
    assert acme.balance() == (10_150, 3150)

    # A chargeback removes the payment's unused credits: 3,000 - 850 = 2,150. Replaying the payment
    # event must not restore those credits.
    acme.deliver("chargeback", payment="second")
    assert f"{acme.id} has used 850 tokens of second" in (directory / "log").read_text()
    acme.deliver("payment", payment="second", tokens=3000)
    assert acme.balance() == (8000, 1000)
    # If the payment has not arrived yet, the webhook rejects the chargeback. The provider will then
    # send the chargeback again later.
    assert acme.send("chargeback", payment="third") == 409

    # A 9,000-token call exceeds the balance, so it is denied until acme switches to pay as you go.
    # The call then uses 7,000 tokens of the allowance, 1,000 credits and 1,000 tokens of overage.
    assert acme.call(9000).status_code == 402
    acme.deliver("subscription", version=2, plan="pay-as-you-go")
    acme.spend(9000)
    assert acme.balance() == (0, 0)

    # A cancellation takes effect when the subscription ends. An outdated webhook event must not
    # undo the cancellation.
    (period,) = acme.get("/statements")["periods"]
    acme.deliver("subscription", version=3, plan="pay-as-you-go", end_time_ms=period["endTime"])
    acme.deliver("subscription", version=1, plan="pro")
    account = acme.get("/account")
    assert account["plan"] == "pay-as-you-go"
    assert account["pending_plan"]["plan"] == "free"
    assert account["pending_plan"]["time"] == period["endTime"]
    # A cancellation that arrives after the subscription's end applies at once.
    late = Customer(api)
    late.deliver("subscription", version=1, plan="pro")
    late.deliver("subscription", version=2, plan="pro", end_time_ms=int(time.time() - 3600) * 1000)
    assert (late.get("/account")["plan"], late.balance()) == ("free", (1000, 0))

    # To avoid waiting a month, move the billing date to a few seconds from now. The first billing
    # period ends at once. The second period and the subscription both end at `end_ms`.
    end_ms = (int(time.time()) + PERIOD_S + 1) * 1000
    cluster.run("terms", "billing-period", "models", acme.id, "--anchor", end_ms, "--yes")
    assert acme.send("subscription", version=4, plan="pay-as-you-go", end_time_ms=end_ms) == 204
    acme.spend(10_300)
    late_job = acme.spend(400)
    wait_for("the plan has ended", lambda: acme.get("/account")["plan"] == "free")
    assert time.time() * 1000 > end_ms - 1000
    assert (acme.get("/account")["pending_plan"], acme.balance()) == (None, (1000, 0))
    assert acme.call(1001).status_code == 402
    acme.spend(300)

    def list_statuses() -> list[str]:
        return [period["status"] for period in acme.get("/statements")["periods"]]

    wait_for("the statement is written", lambda: list_statuses() == ["open", "closed", "closed"])
    third, second, first = acme.get("/statements")["periods"]
    assert select_amounts(first) == {
        "allowance": 10_000,
        # All model calls add up to 5 * 100 + 100 + 5,250 + 1,000 + 2,000 + 9,000 tokens.
        "admitted": 17_850,
        "refunded": 1000,
        "corrections": 0,
        # The total consists of 10,000 tokens from the allowance, 5,850 from credits (6,850 used
        # minus 1,000 refunded), and 1,000 of overage.
        "total": 16_850,
        "overage": 1000,
        "credits": {
            "opening": 0,
            # The two payments bought 5,000 and 3,000 credits.
            "granted": 8000,
            "returned": 1000,
            # Three calls spent 4,850, 1,000 and 1,000 credits.
            "used": 6850,
            "expired": 0,
            "revoked": 2150,
            # 8,000 granted + 1,000 refunded - 6,850 used - 2,150 revoked leaves no credits.
            "closing": 0,
        },
    }
    assert select_amounts(second) == {
        "allowance": 10_000,
        # The two calls used 10,300 and 400 tokens.
        "admitted": 10_700,
        "refunded": 0,
        "corrections": 0,
        "total": 10_700,
        # The 10,700 tokens exceed the plan's allowance of 10,000.
        "overage": 700,
    }
    assert (second["startTime"], second["endTime"]) == (first["endTime"], end_ms)
    assert select_amounts(third) == {
        "allowance": 1000,
        "admitted": 300,
        "refunded": 0,
        "corrections": 0,
        "total": 300,
        "overage": 0,
    }

    # This job ran in the second billing period, which has ended. Refunding the job must reduce that
    # period's total and overage by 400, and leave the other periods unchanged.
    acme.deliver("refund", job=late_job)
    corrected = {"refunded": 400, "corrections": -400, "total": 10_300, "overage": 300}
    expected = [select_amounts(third), select_amounts(second) | corrected, select_amounts(first)]
    assert [select_amounts(period) for period in acme.get("/statements")["periods"]] == expected

    # Expect three low-balance notices: the balance fell to 150 once, and to 0 twice.
    wait_for("all notices are queued", lambda: len(acme.notices()) >= 3)
    assert acme.notices() == [150, 0, 0]
    # The history must list each event exactly once. An event's author is the name of the API token
    # that caused it, or None for an automatic event.
    events = acme.get("/history")["events"]
    authors = [event["details"].get("author") for event in events]
    (operator,) = [name for name in authors if name and name.startswith("operator-")]
    assert Counter(zip([event["action"] for event in events], authors, strict=True)) == {
        # The subscription changed five times: at sign-up, on upgrading, on switching to pay as you
        # go, on cancelling, and on moving the cancellation date.
        ("terms", "model-api"): 5,
        ("terms", operator): 1,
        ("grant", "model-api"): 2,
        ("revocation", "model-api"): 1,
        ("refund", "model-api"): 2,
        ("correction", "model-api"): 1,
        ("low_balance", None): 3,
        ("statement", None): 2,
    }

    for path in ("/history", "/statements"):
        with pytest.raises(httpx2.HTTPStatusError, match="400 Bad Request"):
            acme.get(f"{path}?cursor=guess")

    # The other customer's balance, notices, statements and history show none of acme's activity.
    assert (other.balance(), other.notices()) == ((1000, 0), [])
    assert other.get("/statements")["periods"] == []
    assert [event["action"] for event in other.get("/history")["events"]] == ["terms"]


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
    api: httpx2.Client, cluster: InstalledCluster, stop: Stop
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

    other = Customer(api)
    for id in cluster.ids:
        stop(id, signal.SIGKILL)
    assert read_denial(other.call(20)) == (503, 1)


def test_usage_guide_excerpts_match_the_example_source() -> None:
    guide = (ROOT / "docs/guide/usage.md").read_text()
    # Each excerpt starts with a comment that names its file.
    excerpts = [block.removeprefix("# ").split("\n", 1) for block in code_blocks(guide, "python")]
    assert excerpts
    for name, excerpt in excerpts:
        source = (EXAMPLE / name).read_text()
        indented = (textwrap.indent(excerpt, "    " * depth) for depth in range(5))
        assert any(f"\n{variant}" in source for variant in indented), f"{name} lacks:\n{excerpt}"

    commands = re.findall(r"tallykeep .*", (EXAMPLE / "setup.sh").read_text())
    assert len(commands) == 5
    for command in commands:
        assert command.replace('"$1"', "model-api.url") in guide
