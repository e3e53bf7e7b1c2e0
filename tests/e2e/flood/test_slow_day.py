"""Tests that slow disks and a silent outage cost the customers of each client no service or money."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from tallykeep_testing import ROOT
from tallykeep_testing.fakeclock import build_shim
from tallykeep_testing.installed import installed_cluster
from tallykeep_testing.wait import wait_for

HERE = Path(__file__).parent
COMMANDS = {
    "js": ["node", HERE / "seller.mjs"],
    "threads": [sys.executable, HERE / "seller.py", "threads"],
    "asyncio": [sys.executable, HERE / "seller.py", "asyncio"],
    "rust": [os.environ["RUST_SELLER"]],
}
FAILOVER_S_MAX = 20
BURST_CALLS = 2_000


class Seller:
    """Runs seller.py or one of its ports. The names of its customers begin with its own name."""

    def __init__(self, name, process, log):
        self.name = name
        # The number of allowed calls, by customer.
        self.allowed = Counter()
        self._process = process
        self._log = log

    def sell(self, calls):
        """Makes the calls `(customer, key)` at once. Returns whether the cluster decided each."""
        calls = [(f"{self.name}-{name}", key and f"{self.name}-{key}") for name, key in calls]
        print(json.dumps(calls), file=self._process.stdin, flush=True)
        line = self._process.stdout.readline()
        assert line, f"{self.name} has exited: {self._log.read_text()[-4000:]}"
        allowed, counted = zip(*json.loads(line), strict=True)
        assert all(allowed), f"{self.name} has denied {allowed.count(False)} calls"
        self.allowed.update(customer for customer, _ in calls)
        return counted

    def wait_until_served(self):
        """Sells calls until the cluster decides one."""
        description = f"the cluster serves {self.name}"
        wait_for(
            description, lambda: self.sell([("regular", None)])[0], interval_s=0.2, retry_on=()
        )

    def close(self):
        """Ends the program, and returns the calls that it has logged as possibly billed."""
        self._process.stdin.close()
        assert self._process.wait(60) == 0
        logged = Counter()
        for line in re.findall(".*may be billed already.*", self._log.read_text()):
            fields, _ = json.JSONDecoder().raw_decode(line, line.index("{"))
            charge = fields.get("unreported", fields)
            logged[charge["identifier"]] += charge["cost"]["calls"]
        return logged


@pytest.fixture(scope="module")
def disk(tmp_path_factory):
    """Returns the environment of a node with a slow disk, and the delay of all such disks."""
    source = ROOT / "tools/chaos/harness/slowdisk.c"
    library, file, delay_ns = build_shim(source, tmp_path_factory.mktemp("disk"))
    return {"LD_PRELOAD": str(library), "CHAOS_DISK": str(file)}, delay_ns


@pytest.fixture
def delay_syncs(disk):
    """Yields a function that sets how many milliseconds each sync of each node takes."""

    def delay(delay_ms):
        disk[1][0] = delay_ms * 10**6

    yield delay
    delay(0)


@pytest.fixture
def cluster(disk):
    with installed_cluster(3, **disk[0]) as cluster:
        # The fallback serves a metered limit only if it is soft and has no cap.
        cluster.run("policy", "put", "api", "calls=1000000/month,metered,soft")
        yield cluster


@pytest.fixture
def sellers(cluster, tmp_path):
    """Yields a seller for each client. Each has cached the policy."""
    sellers, environment = [], os.environ | {"TALLYKEEP_URL": cluster.url}
    with ExitStack() as stack:
        for name, command in COMMANDS.items():
            log = tmp_path / f"{name}.log"
            process = subprocess.Popen(
                command,
                env=environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=stack.enter_context(log.open("w")),
                text=True,
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            sellers.append(Seller(name, process, log))
        run_each(sellers, Seller.wait_until_served)
        yield sellers


def run_each(sellers, function):
    with ThreadPoolExecutor(len(sellers)) as threads:
        return list(threads.map(function, sellers))


def verify_bills(cluster, sellers):
    """Closes the sellers, and asserts that each allowed call is billed once or logged as possibly
    billed. Returns the billed calls and the logged calls, by customer."""
    logged = sum(run_each(sellers, Seller.close), Counter())
    allowed = sum((seller.allowed for seller in sellers), Counter())
    billed = Counter()
    for period in map(json.loads, cluster.run("usage", "--format", "ndjson").splitlines()):
        billed[period["identifier"]] += period["total"]
    print(f"allowed {allowed.total()}, billed {billed.total()}, logged {logged.total()}")
    assert not billed - allowed, "these calls were billed twice"
    assert not allowed - billed - logged, "these calls have vanished"
    return billed, logged


@pytest.mark.parametrize("sync_ms", [80, 300, 1_000])
def test_killed_leader_is_replaced_while_all_disks_are_slow(cluster, sellers, delay_syncs, sync_ms):
    delay_syncs(sync_ms)
    run_each(sellers, Seller.wait_until_served)
    leader = cluster.leader()
    killed_s = time.monotonic()
    cluster.signal(leader, signal.SIGKILL)
    run_each(sellers, Seller.wait_until_served)
    failover_s = time.monotonic() - killed_s
    print(f"all clients were served again after {failover_s:.1f} s")
    assert failover_s < FAILOVER_S_MAX
    delay_syncs(0)
    verify_bills(cluster, sellers)


def test_burst_of_keyed_calls_is_served_and_not_billed_twice(cluster, sellers, delay_syncs):
    delay_syncs(80)
    for seller in sellers:
        seller.sell([("big", f"order-{number};ttl=300") for number in range(BURST_CALLS)])
    billed, _ = verify_bills(cluster, sellers)
    # Only the calls that are in flight at their timeout may be left to the log.
    assert all(billed[f"{seller.name}-big"] > 0.9 * BURST_CALLS for seller in sellers), billed


@pytest.mark.parametrize("ending", ["resume", "restart"])
def test_each_call_of_a_silent_outage_is_billed_once_or_logged(cluster, sellers, ending):
    for node in cluster.ids:
        cluster.signal(node, signal.SIGSTOP)

    def sell(seller):
        for phase in ("sent", "unsent"):
            names = [f"{phase}-{number}" for number in range(10)]
            keys = [name if number % 2 else None for number, name in enumerate(names)]
            assert not any(seller.sell(zip(names, keys, strict=True)))

    run_each(sellers, sell)
    # A node that resumes may still execute the calls that it has received. A killed one loses them.
    for node in cluster.ids:
        cluster.signal(node, signal.SIGCONT if ending == "resume" else signal.SIGKILL)
    if ending == "restart":
        cluster.start(*cluster.ids)
    run_each(sellers, Seller.wait_until_served)
    billed, logged = verify_bills(cluster, sellers)
    # The first calls have revealed the outage, so the others never left their clients.
    unsent = [name for seller in sellers for name in seller.allowed if "-unsent-" in name]
    assert [(billed[name], logged[name]) for name in unsent] == [(1, 0)] * 10 * len(sellers)
