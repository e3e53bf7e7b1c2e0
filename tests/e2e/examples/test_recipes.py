"""Tests the example programs in ``examples/recipes``.

Each recipe's docstring shows a shell session, whose commands the tests run to set up the cluster.
"""

from __future__ import annotations

import ast
import hmac
import json
import os
import re
import runpy
import shlex
import shutil
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

import tallykeep
from tallykeep import Client, FeedPage, Limit, RequestError
from tallykeep_testing import BINARY, ROOT
from tallykeep_testing.cluster import running_cluster
from tallykeep_testing.fake import ReceivedRequest, Reply
from tallykeep_testing.fixtures import Nodes, unique_name
from tallykeep_testing.installed import InstalledCluster, installed_cluster
from tallykeep_testing.ports import dead_endpoint, free_port
from tallykeep_testing.wait import wait_for

RECIPES = ROOT / "examples/recipes"
# The session of webhook.py runs the receiver.
NAMES = sorted({path.stem for path in RECIPES.glob("*.py")} - {"webhook_receiver"})
DAY_S = 86_400
Load = Callable[..., Any]


@pytest.fixture(scope="module")
def node() -> Iterator[InstalledCluster]:
    """Starts a separate one-node cluster, which has no policies or usage from other tests."""
    with installed_cluster(1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def reader_url() -> Iterator[str]:
    """Starts a node without API tokens, like the cluster of Getting started."""
    with running_cluster(1) as cluster:
        yield f"tallykeep://{cluster.hosts[0]}"


def read_docstring(name: str) -> str:
    module = ast.parse((RECIPES / f"{name}.py").read_text())
    return ast.get_docstring(module, clean=False) or ""


def list_steps(name: str) -> list[tuple[str, str]]:
    """Returns each group of consecutive commands in a recipe's session, with the output shown."""
    session = "".join(re.findall(r"(?m)^    (.*\n)", read_docstring(name).replace("\\\n", "")))
    steps = re.findall(r"((?:\$ .*\n)+)((?:[^$].*\n)*)", session)
    return [(re.sub(r"(?m)^\$ ", "", commands), shown) for commands, shown in steps]


def list_commands(name: str, pattern: str) -> list[str]:
    """Returns the arguments of each matching `tallykeep` command in a recipe's session."""
    script = "".join(commands for commands, _ in list_steps(name))
    return re.findall(rf"(?m)^tallykeep ((?:{pattern}) .*)", script)


@cache
def set_up(node: InstalledCluster, name: str) -> str:
    """Stores a recipe's policies, creates its API token, and returns the connection string."""
    for command in list_commands(name, "policy|plans"):
        node.run(*shlex.split(command))
    (options,) = re.findall(r"(?m)^API token: (.*)", read_docstring(name))
    token = name.replace("_", "-")
    return node.run("tokens", "create", token, *options.split(), "--connection-string")


@pytest.fixture
def load(node: InstalledCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Load]:
    """Yields a function that imports a fresh copy of a recipe. Each copy has its own client."""
    with ExitStack() as stack:

        def connect(**options: Any) -> Client:
            # Use a long timeout, so that a busy machine does not trigger the client's local
            # fallback.
            return stack.enter_context(Client(timeout_s=30, **options))

        def load_recipe(name: str, url: str | None = None) -> Any:
            monkeypatch.setenv("TALLYKEEP_URL", url or set_up(node, name))
            path, module = RECIPES / f"{name}.py", ModuleType(name)
            exec(compile(path.read_text(), path, "exec"), vars(module))
            return module

        monkeypatch.setattr(tallykeep, "Client", connect)
        yield load_recipe


def list_totals(recipe: Any, identifier: str) -> dict[str, int]:
    """Returns the identifier's total billed usage for each limit name."""
    totals: dict[str, int] = {}
    for period in recipe.client.query_usage(identifier)["periods"]:
        totals[period["limit"]] = totals.get(period["limit"], 0) + period["total"]
    return totals


def expire(reservation: Any) -> None:
    """Shortens a reservation's lifetime to 1 ms, and waits until the reservation has expired."""
    with suppress(RequestError):
        while True:
            reservation.extend(1)
            time.sleep(0.01)


def read_usage_log(cluster: InstalledCluster, cursor: str | None) -> FeedPage:
    with Client(cluster.url, timeout_s=30, log_binding="tallykeep.usage") as client:
        return client.read_feed(cursor=cursor)


@contextmanager
def run_forwarder(node: InstalledCluster, url: str, cursor: Path) -> Iterator[None]:
    """Runs ``webhook.py``, which must not exit by itself."""
    command = [sys.executable, str(RECIPES / "webhook.py"), url, str(cursor)]
    settings = {"TALLYKEEP_URL": set_up(node, "webhook"), "WEBHOOK_SECRET": "secret"}
    with subprocess.Popen(command, env=os.environ | settings) as process:
        try:
            yield
            assert process.poll() is None
        finally:
            process.kill()


def verify(account: str, password: str) -> bool:
    return password == "right"


def find_lockout_s(login: Any, name: str) -> int:
    """Asserts that the account is locked, and returns the seconds until a login may be retried."""
    with pytest.raises(login.TooManyAttemptsError) as denial:
        login.log_in(name, "right", lambda *_: pytest.fail("the password was verified"))
    return int(denial.value.retry_after_s)


@pytest.mark.parametrize("name", NAMES)
def test_commands_print_what_the_recipe_shows(name: str, reader_url: str, tmp_path: Path) -> None:
    (tmp_path / "examples").symlink_to(RECIPES.parent)
    (tmp_path / "tallykeep").symlink_to(Path(BINARY).resolve())
    path = f"{tmp_path}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = os.environ | {"PATH": path, "TALLYKEEP_URL": reader_url}
    port, output = str(free_port()), tmp_path / "output"
    steps = list_steps(name)
    assert any("python examples/" in script and shown for script, shown in steps)

    def run(script: str, shown: str) -> None:
        # The session omits the output of all but the last of consecutive commands.
        omitted = "(?:.*\n)?" if script.count("\n") > 1 else ""
        pattern = re.compile(omitted + (re.escape(shown).replace("…", ".*") or ".*"), re.DOTALL)
        command = ["bash", "-ec", re.sub(r"\b8000\b", port, script)]
        with output.open("w") as file:
            shell = subprocess.Popen(
                command, cwd=tmp_path, env=environment, stdout=file, start_new_session=True
            )
        try:
            assert shell.wait(120) == 0, script
            if script.endswith("&\n"):
                wait_for("the programs print", lambda: pattern.match(output.read_text()))
            else:
                assert pattern.fullmatch(output.read_text()), output.read_text()
        finally:
            # This ends the programs that the script has started in the background.
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)

    for script, shown in steps:
        run(script, shown)


def test_login_limit_counts_only_failed_attempts(load: Load) -> None:
    login, name = load("login"), unique_name()
    # A successful login must neither count as a failure nor clear earlier failures. Account names
    # that differ only in case or surrounding whitespace must share one failure count.
    for spelling in (name, name.upper(), f" {name}", f"{name}\t"):
        assert not login.log_in(spelling, "wrong", verify)
        assert all(login.log_in(name, "right", verify) for _ in range(3))
    with pytest.raises(ZeroDivisionError):
        login.log_in(name, "wrong", lambda *_: 1 / 0)
    assert find_lockout_s(login, name) == pytest.approx(30 * 60, abs=60)
    assert login.log_in(unique_name(), "right", verify)


def test_parallel_password_guesses_are_limited_to_five(load: Load) -> None:
    logins, name = [load("login"), load("login")], unique_name()
    verified: list[str] = []

    def guess(number: int) -> None:
        login = logins[number % 2]
        login.WAIT_S = 0
        while True:
            try:
                login.log_in(name, "wrong", lambda account, _: verified.append(account))
            except login.TooManyAttemptsError as denial:
                if denial.retry_after_s > 1:
                    return
            assert len(verified) <= 5

    with ThreadPoolExecutor(20) as pool:
        list(pool.map(guess, range(20)))
    assert len(verified) == 5
    assert find_lockout_s(logins[0], name) == pytest.approx(30 * 60, abs=60)


def test_login_waits_for_a_concurrent_login_to_the_same_account(load: Load) -> None:
    login, name = load("login"), unique_name()
    login.WAIT_S = 60
    with ThreadPoolExecutor(2) as pool:
        assert all(pool.map(lambda _: login.log_in(name, "right", verify), range(2)))


def test_login_lockout_is_timed_from_the_last_failure(load: Load) -> None:
    login, name = load("login"), unique_name()
    times_s: list[float] = []

    def fail_slowly(account: str, password: str) -> bool:
        time.sleep(0.2)
        times_s.append(time.time())
        return False

    assert not any(login.log_in(name, "wrong", verify) for _ in range(4))
    login.LIMITS[1] = Limit(1, 1000, name="lock")
    assert not login.log_in(name, "wrong", fail_slowly)
    # Reset the failure counter, so that only the lockout can deny the next login.
    login.client.reset(name, "password", limit="failures")
    login.WAIT_S = 60
    assert login.log_in(name, "right", verify)
    assert time.time() - times_s[0] > 0.95


def test_password_guess_counts_as_a_failure_after_its_reservation_expires(load: Load) -> None:
    login, name = load("login"), unique_name()
    assert not any(login.log_in(name, "wrong", verify) for _ in range(4))
    # The fifth guess hangs until its reservation expires, which counts as the fifth failure. A
    # sixth login keeps retrying in the meantime, and must be denied.
    login.TTL_MS, login.WAIT_S = 500, 2.5

    def outlast_reservation(account: str, password: str) -> bool:
        find_lockout_s(login, name)
        return False

    assert not login.log_in(name, "wrong", outlast_reservation)


def test_recipes_deny_logins_and_spending_during_an_outage(load: Load) -> None:
    dead = dead_endpoint().replace("http", "tallykeep")
    login = load("login", dead)
    login.WAIT_S = 0
    assert find_lockout_s(login, unique_name()) == 1
    assert load("team_wallet", dead).reserve("acme", "alice", 1)[1] is None
    assert not load("prices", dead).buy("acme", tokens=1).allowed


def test_requests_from_many_ipv6_addresses_are_denied_once_their_prefix_reaches_its_limit(
    load: Load,
) -> None:
    networks = load("networks")

    def count_allowed(addresses: list[str | None]) -> int:
        with ThreadPoolExecutor(8) as pool:
            return sum(decision.allowed for decision in pool.map(networks.check_address, addresses))

    assert count_allowed([f"2001:db8:1::{host:x}" for host in range(40)]) == 10
    # The enclosing /56 network has a limit of 30, and the /48 network has a limit of 100. Only
    # allowed requests count against those limits.
    assert count_allowed([f"2001:db8:1:{subnet:x}::1" for subnet in range(1, 41)]) == 20
    assert count_allowed([f"2001:db8:1:{subnet:x}00::1" for subnet in range(1, 101)]) == 70
    assert count_allowed(["2001:db8:2::1"]) == 1
    assert count_allowed(["192.0.2.1", "::ffff:192.0.2.1"] * 10) == 10
    assert count_allowed(["192.0.2.2"]) == 1
    assert count_allowed([f"forged {number}" for number in range(20)]) == 10


def test_team_members_cannot_exceed_their_monthly_limits_or_the_team_balance(
    load: Load, node: InstalledCluster
) -> None:
    wallet = load("team_wallet")
    for _ in range(2):
        wallet.top_up("acme", "payment-1", 2500)

    def spend(member: str) -> int:
        _, reservation = wallet.reserve("acme", member, 100)
        if reservation is None:
            return 0
        with reservation:
            return 100

    with ThreadPoolExecutor(20) as pool:
        assert sum(pool.map(spend, ["alice"] * 30)) == 1000
        decision, _ = wallet.reserve("acme", "alice", 100)
        assert [result.allowed for result in decision.results] == [True, False]
        assert sum(pool.map(spend, ["bob", "carol"] * 15)) == 1500
    assert (list_totals(wallet, "acme"), list_totals(wallet, "acme/alice")) == (
        {"credits": 2500},
        {},
    )

    # The team has no credits left, so Dave is denied. After the top-ups, Dave can still spend his
    # monthly 1,000. So can Alice in another team, because each team has its own limits.
    assert spend("dave") == 0
    wallet.top_up("acme", "payment-2", 10_000)
    wallet.top_up("other", "payment-3", 1000)
    assert wallet.reserve("acme", "dave", 1000)[0].allowed
    assert wallet.reserve("other", "alice", 1000)[0].allowed

    (command,) = list_commands("team_wallet", "terms")
    node.run(*command.split())
    assert not wallet.reserve("acme", "alice", 4001)[0].allowed
    assert wallet.reserve("acme", "alice", 4000)[0].allowed


def test_job_usage_is_charged_to_both_the_team_and_the_member(load: Load) -> None:
    wallet, team = load("team_wallet"), unique_name()
    wallet.top_up(team, "payment-1", 5000)

    def list_remaining() -> list[int]:
        decision, _ = wallet.reserve(team, "alice", 0)
        return [result.remaining for result in decision.results]

    _, reservation = wallet.reserve(team, "alice", 800)
    with suppress(ConnectionError), reservation:
        reservation.record({"credits": 300})
        raise ConnectionError
    assert list_remaining() == [4700, 700]
    assert wallet.reserve(team, "alice", -100)[1] is None
    expire(wallet.reserve(team, "alice", 200)[1])
    assert list_remaining() == [4500, 500]


def test_all_products_are_paid_from_one_credit_balance(load: Load) -> None:
    prices, name = load("prices"), unique_name()
    for _ in range(2):
        prices.top_up(name, "payment-1", 100)

    # The customer has 1,000,000 credits. Two images cost 40,000 each, and 1,000 tokens cost 3 each.
    assert prices.buy(name, images=2, tokens=1000).balance == 917_000
    # A negative quantity must be denied, so that it cannot lower the price. An unknown product must
    # raise an error instead of costing nothing.
    assert not prices.buy(name, images=3, tokens=-40_000).allowed
    with pytest.raises(KeyError):
        prices.buy(name, credits=0)

    # A failed job is billed for the usage that it has recorded. That includes the image, although
    # the job reserved only tokens.
    _, reservation = prices.reserve(name, tokens=100_000)
    with suppress(ConnectionError), reservation:
        reservation.record(prices.compute_cost(tokens=500, images=1))
        raise ConnectionError
    _, reservation = prices.reserve(name, tokens=100_000, images=5)
    with reservation:
        reservation.record(prices.compute_cost(tokens=500))

    # The remaining 874,000 credits pay for 21 images.
    with ThreadPoolExecutor(20) as pool:
        assert sum(pool.map(lambda _: prices.buy(name, images=1).allowed, range(40))) == 21
    totals = {"credits": 3 * 2000 + 40_000 * 24, "tokens": 2000, "images": 24}
    assert list_totals(prices, name) == totals
    expire(prices.reserve(name, tokens=10_000)[1])
    assert prices.buy(name).balance == 34_000 - 30_000


def test_seats_set_the_allowance_until_the_subscription_ends(load: Load) -> None:
    seats, team = load("seats"), unique_name()
    start_s = int(time.time()) - 3600

    def spend(credits: int) -> int:
        return int(seats.client.check(team, "workspace", cost={"credits": credits}).remaining)

    assert spend(100) == 900
    with pytest.raises(ValueError, match="has not begun"):
        seats.set_seats(team, 3, start_s + DAY_S, start_s + 28 * DAY_S)
    seats.set_seats(team, 3, start_s, start_s + 28 * DAY_S)
    assert spend(400) == 29_600
    # A renewal with more seats keeps the month's usage, and so does a cancellation in the past.
    seats.set_seats(team, 5, start_s, start_s + 56 * DAY_S)
    assert spend(0) == 49_600
    seats.set_seats(team, 5, start_s, start_s + 1)
    assert spend(0) == 600

    seats.set_seats(team, 5, start_s, start_s + 28 * DAY_S)
    seats.set_seats(team, 5, start_s, int(time.time()) + 4)
    wait_for("the seats have ended", lambda: spend(0) == 600)


@pytest.mark.parametrize(
    ("used", "credits", "export_age_days", "total", "remaining"),
    [
        pytest.param(4000, 2000, 1, 4000, 8000, id="within the allowance"),
        pytest.param(12_000, 2000, 1, 10_000, 2000, id="beyond the allowance"),
        pytest.param(4000, 0, 20, 4000, 10_000, id="exported in the previous month"),
        pytest.param(0, 0, 1, 0, 10_000, id="idle"),
    ],
)
def test_imported_customer_keeps_the_unused_allowance_and_the_credits(
    load: Load, used: int, credits: int, export_age_days: int, total: int, remaining: int
) -> None:
    recipe, name, now_s = load("import_customer"), unique_name(), int(time.time())
    times = {"start_time_s": now_s - 40 * DAY_S, "export_time_s": now_s - export_age_days * DAY_S}
    for _ in range(2):
        recipe.import_customer(name, "pro", used=used, credits=credits, **times)
    decision = recipe.client.check(name, "service", cost=0)
    assert (decision.remaining, decision.balance) == (remaining, credits)
    assert sum(list_totals(recipe, name).values()) == total


def test_import_does_not_warn_a_customer_with_credits_of_a_low_balance(
    load: Load, node: InstalledCluster
) -> None:
    recipe, name, now_s = load("import_customer"), unique_name(), int(time.time())
    times = {"start_time_s": now_s - 10 * DAY_S, "export_time_s": now_s - 60}
    recipe.import_customer(name, "pro", used=12_000, credits=50_000, **times)
    assert recipe.client.check(name, "service", cost={"tokens": 49_900}).allowed
    with Client(
        set_up(node, "import_customer"), log_binding="tallykeep.usage", timeout_s=30
    ) as log:
        warnings = log.query(user_id=name, action="low_balance").entries
    assert [entry.details["remaining"] for entry in warnings] == [100]


def test_usage_of_one_customer_is_listed_by_day_and_by_model(
    load: Load, node: InstalledCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    recipe = load("usage_by_model")
    monkeypatch.setattr(recipe.client, "query_usage", partial(recipe.client.query_usage, limit=1))
    for customer, model, tokens in [
        ("globex", "large", 700),
        ("globex", "vendor/small", 20),
        ("globex-rival", "large", 5),
    ]:
        with recipe.reserve(customer, model, 1000)[1] as reservation:
            reservation.record({"tokens": tokens})
    assert not recipe.reserve("globex", "denied", 10_001)[0].allowed
    assert list_totals(recipe, "globex") == {"tokens": 720}

    # These days are in closed periods.
    dates = []
    for days in (33, 32):
        time_s = int(time.time()) - days * DAY_S
        recipe.client.charge("globex/large", "by-model", cost=days, time_ms=time_s * 1000)
        dates.append(time.strftime("%Y-%m-%d", time.gmtime(time_s)))

    usage = recipe.read_usage("globex", dates[0])
    (command,) = list_commands("usage_by_model", "usage")
    _, *rows = map(str.split, node.run(*command.replace("acme", "globex").split()).splitlines())
    assert usage == {
        (date, name.removeprefix("globex/")): int(total) for _, name, _, date, total in rows
    }

    assert usage.pop((dates[0], "large")) == 33
    assert recipe.read_usage("globex", dates[1]) == usage
    assert usage.pop((dates[1], "large")) == 32
    recent = sorted((model, total) for (_, model), total in usage.items())
    assert recent == [("large", 700), ("vendor/small", 20)]


def test_scheduled_month_end_writes_a_statement_and_renews_the_allowance(load: Load) -> None:
    recipe, name = load("month_end"), unique_name()
    end_ms = recipe.schedule_month_end(name, 1)
    with pytest.raises(TimeoutError):
        recipe.wait_for_statement(name, timeout_s=0.01)
    # The charge is backdated, because the month may already have ended on a slow machine.
    recipe.client.charge(name, "staging", cost={"credits": 700}, time_ms=end_ms - 60_000)
    statement = recipe.wait_for_statement(name)
    assert (statement["endTime"], statement["total"]) == (end_ms, 700)
    assert recipe.client.check(name, "staging", cost={"credits": 1000}).allowed


def test_webhook_forwarder_delivers_every_usage_log_entry_despite_crashes_and_http_errors(
    load: Load, node: InstalledCluster, cluster: InstalledCluster, nodes: Nodes, tmp_path: Path
) -> None:
    prices, name, cursor = load("prices"), unique_name(), tmp_path / "cursor"
    accepted: list[Any] = []
    is_hanging = threading.Event()

    def hang(reply: Reply) -> None:
        is_hanging.set()
        reply.hang()

    def accept(reply: Reply) -> None:
        reply.send(200, b"")

    replies: list[Callable[[Reply], None]] = [
        lambda reply: reply.send(500, b""),
        lambda reply: reply.send(302, b"", {"Location": "/sign-in"}),
        Reply.drop,
        accept,
        hang,
    ]

    def receive(reply: Reply, request: ReceivedRequest) -> None:
        event = json.loads(request.body or "{}")
        is_own = event.get("identifier") == name
        respond = replies.pop(0) if is_own and replies else accept
        if is_own and respond is accept:
            accepted.append(event)
        respond(reply)

    (receiver,) = nodes(receive)
    forwarding = partial(run_forwarder, node, f"{receiver.endpoint}/in?a=1", cursor)

    def list_cents() -> list[int]:
        grants = [event["details"]["grant"] for event in accepted]
        return [grant["amount"] // prices.CREDITS_PER_CENT for grant in grants]

    for cents in (1, 2, 3):
        prices.top_up(name, f"payment-{cents}", cents)
    # Kill the forwarder while it sends the second entry. It has not saved its cursor yet, so after
    # the restart it must begin with the first entry again.
    with forwarding():
        assert is_hanging.wait(60)
    with forwarding():
        wait_for("the page is delivered", lambda: len(accepted) == 4)
        wait_for(
            "the cursor is stored", lambda: not read_usage_log(node, cursor.read_text()).entries
        )
    assert list_cents() == [1, 1, 2, 3]

    # After a restart, the forwarder resumes at the stored cursor, and survives an outage.
    prices.top_up(name, "payment-4", 4)
    with forwarding():
        wait_for("the next entry is delivered", lambda: len(accepted) >= 5)
        node.signal(1, signal.SIGKILL)
        node.start(1)
        prices.top_up(name, "payment-5", 5)
        wait_for("the entry after the outage is delivered", lambda: len(accepted) >= 6)
    assert list_cents()[4:] == [4, 5]

    # Store an invalid cursor, taken from another cluster. The forwarder must start again from the
    # first entry.
    cursor.write_text(read_usage_log(cluster, None).cursor)
    with forwarding():
        wait_for("all entries are repeated", lambda: len(accepted) >= 11)
    assert list_cents()[6:] == [1, 2, 3, 4, 5]
    assert len({event["id"] for event in accepted}) == 5
    for request in receiver.requests:
        assert (request.method, request.path) == ("POST", "/in?a=1")
        assert request.headers["signature"] == hmac.digest(b"secret", request.body, "sha256").hex()


def test_webhook_forwarder_refuses_plain_http_to_another_machine(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("socket.create_connection", lambda *_: pytest.fail("it has connected"))
    post = runpy.run_path(str(RECIPES / "webhook.py"))["post"]
    with pytest.raises(ValueError, match="https"):
        post("http://receiver.invalid/", b"{}", b"secret")


def test_webhook_receiver_processes_a_statement_once_although_a_restored_cluster_repeats_it(
    nodes: Nodes, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    receive = runpy.run_path(str(RECIPES / "webhook_receiver.py"))["receive"]
    backup, now_ms = tmp_path / "backup.tar", int(time.time()) * 1000
    delivered: list[Any] = []
    processed: list[Any] = []

    def handle(body: bytes, signature: str) -> None:
        with closing(sqlite3.connect(tmp_path / "received.db")) as database:
            receive(database, b"secret", body, signature, processed.append)

    def respond(reply: Reply, request: ReceivedRequest) -> None:
        handle(request.body, request.headers["signature"])
        delivered.append(json.loads(request.body))
        reply.send(200, b"")

    def list_totals_of(events: list[Any], action: str) -> list[tuple[str, int]]:
        chosen = [event for event in events if event["action"] == action]
        return [(event["identifier"], event["details"]["total"]) for event in chosen]

    def wait_for_distinct_ids(action: str, count: int) -> None:
        wait_for(
            f"{count} events of the action {action} are delivered",
            lambda: len({event["id"] for event in delivered if event["action"] == action}) == count,
        )

    (receiver,) = nodes(respond)
    # The test has its own cluster, because a restore would roll back the other tests' data.
    with (
        installed_cluster(1) as node,
        Client(set_up(node, "month_end"), timeout_s=30) as client,
        run_forwarder(node, f"{receiver.endpoint}/in", tmp_path / "cursor"),
    ):

        def charge(customer: str, credits: int) -> None:
            client.charge(customer, "staging", cost={"credits": credits}, time_ms=now_ms - 60_000)

        def set_anchor(customer: str, time_ms: int) -> None:
            period = {"anchorTime": time_ms}
            client.change_terms(customer, "staging", billing_period=period, confirm=True)

        def issue_statements() -> None:
            # A new anchor ends the current billing period at once.
            for customer in ("same", "other"):
                set_anchor(customer, now_ms)

        for customer in ("same", "other"):
            set_anchor(customer, now_ms - DAY_S * 1000)
            charge(customer, 100)
        node.run("backup", backup)
        charge("other", 30)
        issue_statements()
        wait_for_distinct_ids("statement", 2)

        node.signal(1, signal.SIGKILL)
        shutil.rmtree(node.folder / "1/lib/data")
        node.run("restore", backup, "--successor", "--config", node.folder / "1/etc/node.toml")
        node.start(1)
        issue_statements()
        wait_for_distinct_ids("statement", 4)
        # These corrections have equal amounts, and concern the period of a processed statement.
        for count in (1, 2):
            charge("same", 5)
            wait_for_distinct_ids("correction", count)

    assert list_totals_of(processed, "statement") == [("same", 100), ("other", 130)]
    assert list_totals_of(processed, "correction") == [("same", 5), ("same", 5)]
    assert len({event["id"] for event in processed}) == len(processed)
    (report,) = {record.getMessage() for record in caplog.records if record.levelname == "ERROR"}
    assert re.search(
        r'of other was issued again .* first {"total": 130.* now {"total": 100', report
    )

    forged = json.dumps(processed[-1] | {"id": "forged"}).encode()
    for signature in (hmac.digest(b"guess", forged, "sha256").hex(), "", "é"):
        with pytest.raises(PermissionError):
            handle(forged, signature)
    assert processed[-1]["id"] != "forged"
