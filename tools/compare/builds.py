"""Compares this build with other builds."""

import contextlib
import json
from dataclasses import replace
from functools import partial
from pathlib import Path

import arrivals
import reports
from customers import ACTIVE, CALLERS, METERED, WITHOUT_TERMS, create_policy, sign_up
from load import IDENTIFIERS, Load, compare, wrk
from scenarios import BATCHES, Testbed, grant_credits
from summary import format_ratios
from tallykeep_testing.machine import first_line
from tallykeep_testing.run import say

# The number of identifiers that have terms under the unmetered policy. Its checks do little other
# work, so they show the cost of looking for terms best.
WITH_TERMS = 100_000
# Random identifiers from a set of this size practically never repeat.
ALWAYS_NEW = 10**12


def describe(options):
    return {
        f"baseline {number}": f"{first_line([baseline.partition(',')[0], '--version'])}, {baseline}"
        for number, baseline in enumerate(options.baseline, 1)
    }


def measure(options, directory):
    """Returns the results of `compare` by table and workload. This build's row is the first."""
    builds = {"this build": [options.binary]}
    for number, baseline in enumerate(options.baseline, 1):
        builds[f"baseline {number}"] = [Path(path).resolve() for path in baseline.split(",")]
    results = {}
    for table in options.tables or TABLES:
        (directory / table).mkdir()
        with contextlib.ExitStack() as stack:
            testbed = Testbed(options, directory / table, stack)
            loads = [list(_start(testbed, table, name, *paths)) for name, paths in builds.items()]
            results[table] = {}
            for row in zip(*loads, strict=True):
                say(row[0].name)
                named = [replace(load, name=name) for load, name in zip(row, builds, strict=True)]
                results[table][row[0].name] = compare(named, options)
    return results


def format_tables(results):
    return "\n\n".join(map(format_ratios, results.values()))


def _start(testbed, table, name, binary, library=None):
    """Starts a build's cluster, and returns its loads for a table."""
    say(f"starting {name}")
    count = 1 if TABLES[table] is usage else 3
    # `LD_PRELOAD` cannot name a library in a directory that has a space.
    nodes = testbed.nodes(
        name.replace(" ", "-"), binary=binary, count=count, environment=testbed.disk.environment
    )
    return TABLES[table](testbed, nodes, library)


def random_arrivals(testbed, nodes, _library):
    grant_credits(nodes, IDENTIFIERS)
    return arrivals.loads(arrivals.Tallykeep(nodes), testbed.disk)


def callers(_testbed, nodes, _library):
    run = wrk(list(nodes.http.values()), "check")
    return [Load(f"`/check`, {count} callers", nodes, count, run) for count in (3, 16, 256)]


def slow_syncs(testbed, nodes, library):
    return map(testbed.disk.slow_down, callers(testbed, nodes, library))


def terms(testbed, nodes, library):
    grant_credits(nodes, ACTIVE)
    create_policy(nodes, METERED, "month,metered")
    sign_up(nodes, METERED, range(ACTIVE))
    create_policy(nodes, "unmetered", "1d")
    sign_up(nodes, "unmetered", range(WITH_TERMS))
    # A restart moves the terms to table files, where a long-running cluster has them.
    nodes.terminate()
    nodes.start()
    nodes.wait_until_quiet()
    environment = {"BENCH_LIBRARY": str(library / "dist/index.js")} if library else {}

    def make_load(name, policy, client="tallykeep-debit", **selection):
        application = testbed.node(client, nodes.urls(), environment | {"BENCH_POLICY": policy})
        return Load(name, nodes, CALLERS, partial(application.run, **selection))

    yield make_load("debits of credits", "plan", identifiers=ACTIVE)
    yield make_load("debits with a plan", METERED, identifiers=ACTIVE)
    yield make_load("checks without a policy", "", client="tallykeep")
    unmetered = partial(make_load, policy="unmetered", suffix=WITHOUT_TERMS)
    yield unmetered("checks without terms")
    # This workload comes last, because it fills the caches.
    yield unmetered("checks without terms, always new", identifiers=ALWAYS_NEW)


def writes(testbed, nodes, library):
    """Yields a load for each kind of write, so that a gain for one cannot hide a loss for another."""
    grant_credits(nodes, IDENTIFIERS)
    nodes.command("policy", "put", "several", "minute=1000000000/1m", "day=1000000000/day")
    environment = {"BENCH_LIBRARY": str(library / "dist/index.js")} if library else {}

    def make_load(name, client="any", check=None, **selection):
        settings = environment | {"BENCH_CHECK": json.dumps(check)}
        application = testbed.node(f"tallykeep-{client}", nodes.urls(), settings)
        return Load(name, nodes, 256, partial(application.run, **selection))

    limit = {"requests": 10**9, "windowMs": 60_000}
    yield Load("`/check/batch`", nodes, BATCHES, wrk(list(nodes.http.values()), "batch"))
    for algorithm in ("sliding-window", "token-bucket"):
        yield make_load(
            algorithm, check={"type": algorithm, "limits": limit | {"algorithm": algorithm}}
        )
    yield make_load("denials", check={"type": "full", "limits": {"requests": 1, "period": "year"}})
    several = {"type": "several"}
    yield make_load("several limits, long identifiers", check=several, suffix="é" * 100)
    yield make_load("reservations", "reserve")
    yield make_load("entries with nested details", "log")
    yield make_load("a million identifiers", check=several, identifiers=10**6)


def usage(_testbed, nodes, _library):
    return reports.list_loads(nodes)


TABLES = {
    table.__name__: table for table in (random_arrivals, callers, slow_syncs, terms, writes, usage)
}
