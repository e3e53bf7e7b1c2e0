"""Compares this build with other builds, on three nodes each."""

import contextlib
from functools import partial
from pathlib import Path

from customers import ACTIVE, CALLERS, METERED, WITHOUT_TERMS, create_policy, sign_up
from load import Load, compare
from scenarios import Testbed, grant_credits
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
    """Returns the results of `compare` by workload. Each begins with this build's row."""
    with contextlib.ExitStack() as stack:
        testbed = Testbed(options, directory, stack)
        builds = [_prepare_loads(testbed, "this build", options.binary)]
        for number, baseline in enumerate(options.baseline, 1):
            paths = [Path(path).resolve() for path in baseline.split(",")]
            builds.append(_prepare_loads(testbed, f"baseline {number}", *paths))
        results = {}
        for workload in builds[0]:
            say(workload)
            results[workload] = compare([loads[workload] for loads in builds], options)
        return results


def _prepare_loads(testbed, name, binary, library=None):
    """Starts and fills a build's cluster, and returns its loads by workload."""
    say(f"filling {name}")
    nodes = testbed.nodes(name, binary=binary)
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

    def make_load(policy, client="tallykeep-debit", **selection):
        application = testbed.node(client, nodes.urls(), environment | {"BENCH_POLICY": policy})
        return Load(name, nodes, CALLERS, partial(application.run, **selection))

    return {
        "debits of credits": make_load("plan", identifiers=ACTIVE),
        "debits with a plan": make_load(METERED, identifiers=ACTIVE),
        "checks without a policy": make_load("", client="tallykeep"),
        "checks without terms": make_load("unmetered", suffix=WITHOUT_TERMS),
        # This workload comes last, because it fills the caches.
        "checks without terms, always new": make_load(
            "unmetered", identifiers=ALWAYS_NEW, suffix=WITHOUT_TERMS
        ),
    }
