"""Compares three tallykeep nodes with Valkey, PostgreSQL, etcd and workerd, in about 20 minutes.

A full run writes its tables into the manual and README.md; other runs only print them. The exit
code is 1 if a request fails, a client decides a check without the server, or a balance is wrong.
The servers' data and the raw measurements are below target/, which must be on a disk. TALLYKEEP_BIN
names a binary to measure instead of building one."""

import argparse
import tempfile
from pathlib import Path

import builds
import customers
import report
import scale
import scenarios
import summary
from tallykeep_testing import machine, run


def parse_arguments():
    parser = argparse.ArgumentParser(prog="tools/compare.sh", description=__doc__)
    add, add_exclusive = parser.add_argument, parser.add_mutually_exclusive_group().add_argument
    add("--quick", action="store_true", help="one short round; with --scale, only up to 10^5")
    add_exclusive(
        "--only", nargs="+", choices=scenarios.SCENARIOS, help="measure only these tables"
    )
    add_exclusive(
        "--scale", action="store_true", help="10^4 to 10^7 identifiers and entries instead"
    )
    add_exclusive(
        "--baseline",
        action="append",
        metavar="BINARY[,CLIENT]",
        help="compare with another build instead, and its built clients/js; can be repeated",
    )
    add_exclusive(
        "--customers",
        type=int,
        nargs="?",
        const=10_000_000,
        help="compare this many customers (10 million by default) with 2,000 instead",
    )
    add("--rounds", type=int, help="the number of rounds")
    add("--tables", nargs="+", choices=builds.TABLES, help="with --baseline, only these tables")
    add_for_customers = parser.add_argument_group("with --customers").add_argument
    add_for_customers("--nodes", type=int, choices=(1, 3), default=3, help="3 by default")
    add_for_customers("--keep", type=Path, help="keep the customers in this directory for reuse")
    add_for_customers("--fill-only", action="store_true", help="stop before the rounds")
    for name in ("--binary", "--output"):
        add(name, type=Path, required=True, help=argparse.SUPPRESS)
    options = parser.parse_args()
    durations = (1, 2, 1) if options.quick else (3, 6, 2) if options.scale else (5, 2, 3)
    rounds, options.seconds, options.warm_up = durations
    options.rounds = options.rounds or rounds
    return options


def select_benchmark(options):
    """Returns the benchmark's module, and the function that formats its results."""
    if options.baseline:
        return builds, builds.format_tables
    if options.customers:
        return customers, customers.format_tables
    if options.scale:
        return scale, scale.format_tables
    return scenarios, summary.format_tables


def main():
    options = parse_arguments()
    benchmark, format_tables = select_benchmark(options)
    options.output.mkdir(parents=True, exist_ok=True)
    # Avoid /tmp, which may be in memory, because syncs must reach a real disk.
    with tempfile.TemporaryDirectory(prefix="data-", dir=options.output) as data:
        machine_info = machine.describe(data, options) | benchmark.describe(options)
        results = benchmark.measure(options, Path(data))
    run.save(options.output, benchmark.__name__, {"machine": machine_info, "results": results})
    tables = format_tables(results)
    print(text := report.section(machine_info, options, tables))
    if options.quick or options.only or benchmark in (builds, customers):
        return
    if options.scale:
        report.write("docs/reference/benchmarks-scale.md", text)
    else:
        report.write("docs/reference/benchmarks.md", text)
        report.write("README.md", summary.format_headline(results))


if __name__ == "__main__":
    run.execute(main)
