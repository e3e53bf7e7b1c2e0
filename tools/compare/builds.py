"""The scenarios that compare this build with other builds in alternating rounds."""

import json
from dataclasses import replace
from functools import partial

import arrivals
from customers import METERED, create_policy, sign_up
from load import IDENTIFIERS, Load, compare, wrk
from scenarios import BATCHES, grant_credits
from tallykeep_testing.run import say


def measure(testbed, scenario):
    """Returns the results of `compare` by workload. This build's row is the first."""
    builds, loads, results = testbed.options.builds, [], {}
    for name, (binary, *library) in builds.items():
        say(f"starting {name}")
        # `LD_PRELOAD` cannot name a library in a directory that has a space.
        nodes = testbed.nodes(
            name.replace(" ", "-"), binary=binary, environment=testbed.disk.environment
        )
        loads.append(list(scenario(testbed, nodes, *library)))
    for row in zip(*loads, strict=True):
        say(row[0].name)
        named = [replace(load, name=name) for load, name in zip(row, builds, strict=True)]
        results[row[0].name] = compare(named, testbed.options)
    return results


def random_arrivals(testbed, nodes, _library=None):
    grant_credits(nodes, IDENTIFIERS)
    return arrivals.loads(arrivals.Tallykeep(nodes), testbed.disk)


def callers(testbed, nodes, _library=None):
    run = wrk(list(nodes.http.values()), "check")
    loads = [Load(f"`/check`, {count} callers", nodes, count, run) for count in (3, 16, 256)]
    return [*loads, *map(testbed.disk.slow_down, loads)]


def writes(testbed, nodes, library=None):
    """Yields a load for each kind of write, so that a gain for one cannot hide a loss for another."""
    grant_credits(nodes, IDENTIFIERS)
    create_policy(nodes)
    sign_up(nodes, range(IDENTIFIERS))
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
    yield make_load("debits of credits", "debit")
    yield make_load("debits with a plan", check={"type": METERED})
    yield make_load("reservations", "reserve")
    yield make_load("entries with nested details", "log")
    yield make_load("a million identifiers", check=several, identifiers=10**6)
