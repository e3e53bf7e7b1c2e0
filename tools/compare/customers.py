"""Compares a node that has millions of customers with one that has only the active ones."""

import json
import statistics
from functools import partial

import fill
from load import Load, compare, list_ratios
from scale import MIB
from tallykeep_testing import Failure

ACTIVE = 2_000
CALLERS = 256
METERED = "metered"
# With this suffix, an identifier has no terms, but its key lies between those of customers.
WITHOUT_TERMS = "-guest"


def measure(testbed):
    if (count := testbed.options.size) < ACTIVE:
        raise Failure(f"at least {ACTIVE:,} customers are needed")
    large = testbed.nodes("large", count=1)
    _fill(large, count)
    peak_bytes = large.max_memory_bytes("VmHWM")
    # A restart moves the terms to table files, where a long-running cluster has them.
    large.terminate()
    testbed.record("disk per customer, bytes", large.disk_bytes(1) / count)
    large.start()
    large.wait_for_compactions()
    small = testbed.nodes("small", count=1)
    _fill(small, ACTIVE)

    def make_load(nodes, identifiers, suffix):
        stored = count if nodes is large else ACTIVE
        application = testbed.node("tallykeep-debit", nodes.urls(), {"BENCH_POLICY": METERED})
        stride = stored // identifiers
        run = partial(application.run, identifiers=identifiers, stride=stride, suffix=suffix)
        return Load(f"{identifiers:,} among {stored:,}", nodes, CALLERS, run)

    for workload, identifiers, suffix in (
        (f"debits of {ACTIVE:,} customers", ACTIVE, ""),
        ("checks without terms", ACTIVE, WITHOUT_TERMS),
        # This workload comes last, because its compactions would slow down the others.
        ("debits of any customer", count, ""),
    ):
        loads = [make_load(large, identifiers, suffix), make_load(small, ACTIVE, suffix)]
        ratios = list_ratios(*compare(loads, testbed.options), "rate")
        testbed.record(workload, statistics.median(ratios))
    testbed.record("peak memory, MiB", max(peak_bytes, large.max_memory_bytes("VmHWM")) / MIB)


def create_policy(nodes):
    """Creates the policy `METERED` with the plan `free`. No run reaches the limit of either."""
    nodes.command("policy", "put", METERED, f"tokens={10**9}/month,metered")
    nodes.command("plans", "put", METERED, "free", f"tokens={2 * 10**9}")


def sign_up(nodes, numbers):
    fill.post_each(nodes, "/terms", {"type": METERED, "plan": "free"}, numbers)


def _fill(nodes, count):
    """Gives `count` customers terms and an account."""
    create_policy(nodes)
    sign_up(nodes, range(count))
    fill.accounts(nodes, METERED, range(count))
    stored = json.loads(nodes.get(1, f"/admin/policies/{METERED}"))["identifiers"]
    if stored != count:
        raise Failure(f"the node has {stored:,} customers instead of {count:,}")
    nodes.wait_for_compactions()
