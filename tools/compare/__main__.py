"""Compares three tallykeep nodes with Valkey, PostgreSQL, etcd and workerd, in about 12 minutes.

A full run writes its tables into the manual and README.md; other runs only print them. The exit
code is 1 if a request fails, a client decides a check without the server, or a balance is wrong.
The servers' data and the raw measurements are below target/, which must be on a disk. TALLYKEEP_BIN
names a binary to measure instead of building one."""

import argparse
import tempfile
from pathlib import Path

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
    for name in ("--binary", "--output"):
        add(name, type=Path, required=True, help=argparse.SUPPRESS)
    options = parser.parse_args()
    durations = (1, 2, 1) if options.quick else (3, 6, 2) if options.scale else (5, 2, 3)
    options.rounds, options.seconds, options.warm_up = durations
    return options


def main():
    options = parse_arguments()
    benchmark = scale if options.scale else scenarios
    options.output.mkdir(parents=True, exist_ok=True)
    # Avoid /tmp, which may be in memory, because syncs must reach a real disk.
    with tempfile.TemporaryDirectory(prefix="data-", dir=options.output) as data:
        machine_info = machine.describe(data, options) | benchmark.describe(options)
        results = benchmark.measure(options, Path(data))
    run.save(options.output, benchmark.__name__, {"machine": machine_info, "results": results})
    tables = (scale if options.scale else summary).format_tables(results)
    print(text := report.section(machine_info, options, tables))
    if options.quick or options.only:
        return
    if options.scale:
        report.write("docs/reference/benchmarks-scale.md", text)
    else:
        report.write("docs/reference/benchmarks.md", text)
        report.write("README.md", summary.format_headline(results))


if __name__ == "__main__":
    run.execute(main)
