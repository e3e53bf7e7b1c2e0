"""Compares a page of one tenant with a page of one type. tools/compare.sh --tenants runs it."""

import argparse
import contextlib
import random
import signal
import statistics
import sys
import tempfile
from pathlib import Path

import fill
import run
from nodes import NODES, Nodes
from processes import Failure
from reading import Connection, query
from run import say

TENANTS = 1_000
PAGE = 100
QUERIES = 1_000
RATIO_MAX = 2


def arguments():
    parser = argparse.ArgumentParser(prog="tools/compare.sh", description=__doc__)
    parser.add_argument("--tenants", action="store_true", help="run this measurement")
    parser.add_argument("--entries", type=run.positive, default=10**6, help="100,000 or more")
    run.add_path(parser, "--binary")
    run.add_path(parser, "--output")
    return parser.parse_args()


def measure(connection):
    """The median milliseconds of a page by `type`, and by `tenant`, asked in turns."""
    filters = {"type": (fill.TYPE, fill.TYPES), "tenant": (fill.TENANT, TENANTS)}
    times = {field: [] for field in filters}
    for _ in range(QUERIES):
        for field, (name, count) in filters.items():
            wanted = name.format(random.randrange(count))
            ms, entries = query(connection, limit=PAGE, **{field: wanted})
            if [entry[field] for entry in entries] != [wanted] * PAGE:
                raise Failure(f"the page of {wanted} is short, or has other entries")
            times[field].append(ms)
    return [statistics.median(times[field]) for field in filters]


def main():
    options = arguments()
    # The with statement ends what was started.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    options.output.mkdir(parents=True, exist_ok=True)
    with contextlib.ExitStack() as stack:
        data = stack.enter_context(tempfile.TemporaryDirectory(prefix="data-", dir=options.output))
        nodes = Nodes(options.binary, Path(data, "nodes"))
        stack.callback(nodes.kill)
        nodes.configure()
        nodes.start()
        say(f"Logging {options.entries:,} entries of {TENANTS:,} tenants.")
        fill.entries(0, options.entries, TENANTS)
        by_type, by_tenant = measure(stack.enter_context(contextlib.closing(Connection(NODES[1]))))
    ratio = by_tenant / by_type
    print(f"A page by type: {by_type:.2f} ms. By tenant: {by_tenant:.2f} ms. Ratio: {ratio:.2f}.")
    return 0 if ratio <= RATIO_MAX else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except Failure as failure:
        sys.exit(f"error: {failure}")
