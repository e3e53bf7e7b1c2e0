"""Whatever is wrong with the nodes, a flood gets at most one more limit, and other users pass (docs/guide/clients.md).

Each client meets each scenario in a process of its own, several at a time, with default options. A slow machine only
changes who decides a check, and no assertion depends on that."""

import asyncio
import contextlib
import json
import signal
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

from proxy import Fault, Proxy
from support.cluster import BINARY, running_cluster

HERE = Path(__file__).parent
LIMIT = 100
POLICY = f'[[policies]]\ntype = "stored"\nlimits = ["{LIMIT}/1h"]\n'
# Longer than the timeout of a call.
STALL_S = 5.2
TIMEOUT_S = 1200
# With more, two cores would be so busy that each scenario became an outage.
FLOODS_AT_ONCE = 8
MIB = 1024**2


@dataclass(frozen=True)
class Scenario:
    # Which cluster: "healthy", "two dead", "all dead", or "tokens", where a token may make one request a second.
    cluster: str = "healthy"
    fault: Fault | None = None
    # Whether checks have no limit of their own.
    policy: bool = False
    # Whether the application stands still once, with requests in flight.
    stalls: bool = False
    # Whether a crowd of identifiers comes, instead of the flood.
    crowd: bool = False

    @property
    def is_outage(self):
        """Whether the cluster decides nothing at all."""
        return "dead" in self.cluster or self.fault == OVERLOADED


QUEUE = Fault(request_s=0.15, check_s=0.01)
OVERLOADED = Fault(error=(503, "overloaded"))
FLOODS = {
    "healthy": Scenario(),
    "300 ms late": Scenario(fault=Fault(delay_s=0.3)),
    "2.2 s late": Scenario(fault=Fault(delay_s=2.2)),
    "nodes queue": Scenario(fault=QUEUE),
    "program stalls": Scenario(fault=Fault(delay_s=0.15), stalls=True),
    "two nodes dead": Scenario("two dead"),
    "all nodes dead": Scenario("all dead"),
    "overloaded": Scenario(fault=OVERLOADED),
    # Outages begin and end all the time, and none may bring a new allowance.
    "quota full at times": Scenario(fault=Fault(error=(507, "objects_full"), error_every=2)),
    "token over its rate": Scenario("tokens"),
    "policy, nodes queue": Scenario(fault=QUEUE, policy=True),
    "policy, all nodes dead": Scenario("all dead", policy=True),
}
SCENARIOS = FLOODS | {"crowd": Scenario("all dead", crowd=True)}
# Half of each is more than a process has counts for. Python would take a minute for a million.
CROWDS = {"js": 1_000_000, "threads": 250_000, "asyncio": 250_000}
CLIENTS = {
    "js": lambda order: ["node", "--expose-gc", HERE / "application.mjs", order],
    "threads": lambda order: [sys.executable, HERE / "application.py", order, "threads"],
    "asyncio": lambda order: [sys.executable, HERE / "application.py", order, "asyncio"],
}


def tallykeep(*arguments):
    return subprocess.run(
        [BINARY, *map(str, arguments)], check=True, stdout=subprocess.PIPE, text=True
    ).stdout


class Application:
    """The process of one client in one scenario."""

    def __init__(self, name, client, folder):
        self.scenario = SCENARIOS[name]
        self.client = client
        self.name = f"{name}, {client}"
        self.log = folder / f"{self.name}.log"

    async def start(self, cluster, token, stack):
        self.proxies = [Proxy(host) for host in cluster.hosts] if self.scenario.fault else []
        order = {
            "endpoints": [await proxy.listen(stack) for proxy in self.proxies] or cluster.endpoints,
            "token": token,
            "type": "stored" if self.scenario.policy else "login",
            "name": self.name,
            "policy": self.scenario.policy,
            "crowd": CROWDS[self.client] if self.scenario.crowd else 0,
        }
        with self.log.open("wb") as log:
            self.process = await asyncio.create_subprocess_exec(
                *CLIENTS[self.client](json.dumps(order)),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
            )
        stack.push_async_callback(self._end)

    async def read_line(self):
        line = await self.process.stdout.readline()
        assert line, f"{self.name} has ended: {self.log.read_text()[-4000:]}"
        return line

    async def flood(self):
        """Lets the fault and the flood begin, and gives the application's report."""
        for proxy in self.proxies:
            proxy.fault = self.scenario.fault
        self.process.stdin.write(b"\n")
        if self.scenario.stalls:
            await asyncio.sleep(3)
            self.process.send_signal(signal.SIGSTOP)
            await asyncio.sleep(STALL_S)
            self.process.send_signal(signal.SIGCONT)
        return json.loads(await self.read_line())

    async def _end(self):
        with contextlib.suppress(ProcessLookupError):
            self.process.kill()
        await self.process.wait()


async def run_all(wanted, folder):
    operator = folder / "operator.token"
    async with contextlib.AsyncExitStack() as stack, asyncio.timeout(TIMEOUT_S):
        clusters = {
            name: stack.enter_context(running_cluster(3, POLICY))
            for name in ("healthy", "two dead", "all dead")
        }
        clusters["tokens"] = stack.enter_context(
            running_cluster(1, tallykeep("tokens", "operator", operator))
        )
        tokens = {client: folder / f"{client}.token" for client in CLIENTS}
        for client, file in tokens.items():
            access = ["--endpoint", *clusters["tokens"].endpoints, "--token-file", operator]
            tallykeep(
                "tokens",
                "create",
                client,
                "--scope",
                "check",
                "--requests-per-second",
                1,
                "--to",
                file,
                *access,
            )

        applications = {
            (name, client): Application(name, client, folder) for name, client in wanted
        }
        for one in applications.values():
            token = (
                tokens[one.client].read_text().strip() if one.scenario.cluster == "tokens" else None
            )
            await one.start(clusters[one.scenario.cluster], token, stack)
        for one in applications.values():
            assert await one.read_line() == b"ready\n"
        clusters["all dead"].end()
        for node in (1, 2):
            clusters["two dead"].signal(node, signal.SIGKILL)
        turns = asyncio.Semaphore(FLOODS_AT_ONCE)

        async def in_turn(one):
            # The crowds take longest, so they begin at once.
            async with contextlib.nullcontext() if one.scenario.crowd else turns:
                return await one.flood()

        return dict(
            zip(
                applications,
                await asyncio.gather(*map(in_turn, applications.values())),
                strict=True,
            )
        )


@pytest.fixture(scope="module")
def reports(request, tmp_path_factory):
    """What the application of each selected test has printed, by scenario and client."""
    wanted = [
        (item.callspec.params["name"], item.callspec.params["client"])
        for item in request.session.items
    ]
    return asyncio.run(run_all(wanted, tmp_path_factory.mktemp("flood")))


def passed(outcomes, checks, scenario):
    """How many of the `checks` of a role were allowed. Fails if one has thrown."""
    deciders = ["process"] if scenario.is_outage else ["process", "cluster"]
    assert set(outcomes) <= {
        f"{result} by the {who}" for result in ("allowed", "denied") for who in deciders
    }, outcomes
    assert sum(outcomes.values()) == checks, outcomes
    return sum(count for outcome, count in outcomes.items() if outcome.startswith("allowed"))


@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize("name", FLOODS)
def test_a_flood_gets_at_most_one_more_limit_and_others_pass(reports, name, client):
    report, scenario = reports[name, client], FLOODS[name]
    print(report)
    assert (
        LIMIT
        <= passed(report["attacker"], 5_001, scenario)
        <= (1 if scenario.is_outage else 2) * LIMIT
    )
    assert passed(report["user"], 10, scenario) == 10


@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize("name", ["crowd"])
def test_a_crowd_of_identifiers_neither_fills_the_memory_nor_evicts_a_count(reports, name, client):
    report, scenario = reports[name, client], SCENARIOS[name]
    print(report)
    assert passed(report["attacker"], CROWDS[client] // 200, scenario) == LIMIT
    assert passed(report["crowd"], CROWDS[client], scenario) >= 90_000
    start, halfway, end = report["memory_bytes"]
    assert end - start < 100 * MIB
    assert end - halfway < 16 * MIB
