"""Compares a cluster that has millions of customers with one that has only the active ones."""

import contextlib
import json
import time
from functools import partial

import fill
import scale
from load import Load, compare
from report import figure
from scenarios import Testbed
from summary import format_ratios
from tallykeep_testing import Failure
from tallykeep_testing.run import say
from tallykeep_testing.tables import table

ACTIVE = 2_000
CALLERS = 256
METERED = "metered"
# With this suffix, an identifier has no terms, but its key lies between those of customers.
WITHOUT_TERMS = "-guest"
# The number of customers that are created, and if necessary retried, in one step.
STEP = 100_000
ATTEMPTS, PAUSE_S = 5, 5
COMPACTION_TIMEOUT_S = 180


def describe(options):
    return {"nodes": options.nodes} | scale.describe(options)


def measure(options, directory):
    """Returns the large cluster's `figures` by label, and the `comparisons` by workload."""
    if options.customers < ACTIVE:
        raise Failure(f"at least {ACTIVE:,} customers are needed")
    figures = {}

    def record(label, value):
        figures[label] = value
        say(f"{label}: {figure(value)}")

    def record_memory(when):
        for name in ("VmHWM", "RssAnon"):
            record(f"{name} {when}, MiB", large.max_memory_bytes(name) / scale.MIB)

    with contextlib.ExitStack() as stack:
        testbed = Testbed(options, directory, stack)
        location = options.keep.resolve() if options.keep else "large"
        large = testbed.nodes(location, count=options.nodes)
        # Stop cleanly, so that the next run has no log to replay.
        stack.callback(large.terminate)
        rates = _fill(large, options.customers)
        _wait_for_compactions(large)
        for label, rate in rates.items():
            record(label, rate)
        if rates:
            record_memory("after filling")

        large.terminate()
        disk_bytes = max(map(large.disk_bytes, large.http))
        record("data directory, bytes per customer", disk_bytes / options.customers)
        record("table files, bytes per customer", large.rows_bytes() / options.customers)
        record("restart after SIGTERM, s", large.start())
        _wait_for_compactions(large)
        record_memory("after the restart")

        comparisons = {}
        if not options.fill_only:
            for workload, loads in _prepare_loads(testbed, large).items():
                comparisons[workload] = compare(loads, options)
                record_memory(f"after {workload}")
        return {"figures": figures, "comparisons": comparisons}


def format_tables(results):
    rows = [[label, figure(value)] for label, value in results["figures"].items()]
    tables = [table(["", "a node of the large cluster"], rows, left=1)]
    if results["comparisons"]:
        tables.append(format_ratios(results["comparisons"]))
    return "\n\n".join(tables)


def create_policy(nodes, policy, window):
    """Creates a policy with the plan `free`. No run reaches the limit of either."""
    nodes.command("policy", "put", policy, f"tokens={10**9}/{window}")
    nodes.command("plans", "put", policy, "free", f"tokens={2 * 10**9}")


def sign_up(nodes, policy, numbers):
    fill.post_each(nodes, "/terms", {"type": policy, "plan": "free"}, numbers)


def _prepare_loads(testbed, large):
    """Starts the small cluster, and returns a load for each cluster by workload."""
    count = testbed.options.customers
    small = testbed.nodes("small", count=len(large.http))
    _fill(small, ACTIVE)

    def make_load(nodes, identifiers, suffix=""):
        stored = count if nodes is large else ACTIVE
        application = testbed.node("tallykeep-debit", nodes.urls(), {"BENCH_POLICY": METERED})
        stride = stored // identifiers
        run = partial(application.run, identifiers=identifiers, stride=stride, suffix=suffix)
        return Load(f"{identifiers:,} among {stored:,}", nodes, CALLERS, run)

    both = (large, small)
    return {
        "debits of active customers": [make_load(nodes, ACTIVE) for nodes in both],
        "checks without terms": [make_load(nodes, ACTIVE, WITHOUT_TERMS) for nodes in both],
        # This workload comes last, because its compactions would slow down the others.
        "debits of any customer": [make_load(large, count), make_load(small, ACTIVE)],
    }


def _fill(nodes, count):
    """Gives `count` customers terms and an account. Returns the rates, if any were missing."""
    create_policy(nodes, METERED, "month,metered")
    if (stored := _count_customers(nodes)) == count:
        return {}
    # An interrupted run may have left its last step incomplete.
    first = max(0, stored - 1) // STEP * STEP
    sign_ups_s = debits_s = 0
    for start in range(first, count, STEP):
        numbers = range(start, min(start + STEP, count))
        sign_ups_s += _time_step(sign_up, nodes, numbers)
        debits_s += _time_step(fill.accounts, nodes, numbers)
        peak, private = (nodes.max_memory_bytes(name) >> 20 for name in ("VmHWM", "RssAnon"))
        say(
            f"{numbers.stop:,} customers: {sign_ups_s:.0f} s of sign-ups, {debits_s:.0f} s of debits,"
            f" VmHWM {peak} MiB, RssAnon {private} MiB, disk {nodes.disk_bytes(1) >> 20:,} MiB"
        )
    if (stored := _count_customers(nodes)) != count:
        raise Failure(f"the cluster has {stored:,} customers instead of {count:,}")
    return {
        "sign-ups per second": (count - first) / sign_ups_s,
        "first debits per second, in batches": (count - first) / debits_s,
    }


def _time_step(send, nodes, numbers):
    """Returns the seconds that `send` takes, with retries, so that a stall does not end the run."""
    began = time.monotonic()
    for _ in range(ATTEMPTS):
        try:
            send(nodes, METERED, numbers)
            return time.monotonic() - began
        except (Failure, OSError) as error:
            nodes.check_alive()
            say(f"a step failed: {error}")
            time.sleep(PAUSE_S)
    raise Failure(f"a step failed {ATTEMPTS} times")


def _count_customers(nodes):
    return json.loads(nodes.get(1, f"/admin/policies/{METERED}"))["identifiers"]


def _wait_for_compactions(nodes):
    # Disk usage alone can seem constant, because RocksDB allocates its files in advance.
    deadline = time.monotonic() + COMPACTION_TIMEOUT_S
    nodes.wait_until_quiet()
    while nodes.max_metric("rocksdb_running_compactions") > 0:
        if time.monotonic() > deadline:
            say("continuing although compactions are still running")
            return
        time.sleep(1)
