"""Measures tallykeep, and compares it with Valkey, PostgreSQL, workerd or earlier builds.

docs/reference/benchmarks.md describes the scenarios. The exit code is 1 if a request fails, a client
decides a check without the server, or a result is wrong. The servers' data and the raw measurements
are below target/, which must be on a disk. TALLYKEEP_BIN names a binary to measure instead of
building one."""

import argparse
import contextlib
import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import builds
import customers
import month_end
import report
import scale
import scenarios
import summary
import takeover
import volume
from load import compare
from scenarios import Testbed
from tallykeep_testing import machine, run

QUICK_SIZE = 10_000
HEADLINE = ("checks", "credits", "random_arrivals")


class Study(NamedTuple):
    """A scenario that records its figures on one build at a time."""

    measure: Callable[[Testbed], None]
    # The default of --size, if the scenario has a size.
    size: int | None = None
    measure_postgres: Callable[[Testbed], None] | None = None


# Each scenario that compares loads, with the function that formats its table for the manual.
COMPARISONS: dict[str, tuple[Callable[..., Any], Callable[..., str] | None]] = {
    "checks": (scenarios.checks, summary.format_checks),
    "credits": (scenarios.credits, partial(summary.format_pairs, measure="rate")),
    "random_arrivals": (scenarios.random_arrivals, partial(summary.format_pairs, measure="p90_ms")),
    "server": (scenarios.server, summary.format_server),
    "batching": (scenarios.batching, None),
}
BASELINE_COMPARISONS = {
    "random_arrivals": builds.random_arrivals,
    "callers": builds.callers,
    "writes": builds.writes,
}
STUDIES = {
    "scale": Study(scale.measure, 10**7),
    "volume": Study(volume.measure, 10**7, volume.measure_postgres),
    "customers": Study(customers.measure, 10**7),
    "month_end": Study(month_end.measure, 10**6),
    "takeover": Study(takeover.measure),
}


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tools/compare.sh", description=__doc__)
    add = parser.add_argument
    add(
        "scenarios",
        nargs="*",
        metavar="SCENARIO",
        help=f"by default {', '.join(COMPARISONS)}; with --baseline {', '.join(BASELINE_COMPARISONS)}."
        f" These run only if they are named: {', '.join(STUDIES)}",
    )
    add(
        "--baseline",
        action="append",
        default=[],
        metavar="BINARY[,CLIENT]",
        help="compare with another build, and its built clients/js; can be repeated",
    )
    add("--rounds", type=int, help="the number of rounds")
    add("--size", type=int, help="the number of stored entries, identifiers or customers")
    add("--quick", action="store_true", help=f"one round, and a size of {QUICK_SIZE:,}")
    add("--write", action="store_true", help="write the tables into the manual and README.md")
    for name in ("--binary", "--output"):
        add(name, type=Path, required=True, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.write and (options.baseline or options.size or options.quick):
        parser.error("--write excludes --baseline, --size and --quick")
    comparisons = BASELINE_COMPARISONS if options.baseline else COMPARISONS
    options.scenarios = options.scenarios or list(comparisons)
    for name in options.scenarios:
        if name not in comparisons and name not in STUDIES:
            parser.error(f"{name} is not one of {', '.join([*comparisons, *STUDIES])}")
    options.rounds = options.rounds or (1 if options.quick else 5)
    options.size = options.size or (QUICK_SIZE if options.quick else None)
    options.seconds, options.warm_up = 2, 1 if options.quick else 3
    options.release = machine.first_line([options.binary, "--version"])
    options.builds = {options.release: [options.binary]}
    for number, baseline in enumerate(options.baseline, 1):
        paths = [Path(path).resolve() for path in baseline.split(",")]
        options.builds[f"baseline {number}"] = paths
    return options


@contextlib.contextmanager
def open_testbed(options: argparse.Namespace, **changes: object) -> Iterator[Testbed]:
    # Avoid /tmp, which may be in memory, because syncs must reach a real disk.
    with tempfile.TemporaryDirectory(prefix="data-", dir=options.output) as data:
        with contextlib.ExitStack() as stack:
            yield Testbed(argparse.Namespace(**vars(options) | changes), Path(data), stack)


def run_study(study: Study, options: argparse.Namespace) -> dict[str, dict[str, float]]:
    """Returns the figures of each build, and those of PostgreSQL if the study has any."""
    systems = [(name, study.measure, paths[0]) for name, paths in options.builds.items()]
    if study.measure_postgres:
        systems.append(("PostgreSQL", study.measure_postgres, None))
    columns = {}
    for name, measure, binary in systems:
        run.say(f"starting {name}")
        with open_testbed(options, binary=binary, size=options.size or study.size) as testbed:
            measure(testbed)
            columns[name] = testbed.figures
    return columns


def run_scenario(name: str, options: argparse.Namespace) -> tuple[object, str | None, str | None]:
    """Returns the raw results, a table for the manual, and a table of details."""
    if name in STUDIES:
        columns = run_study(STUDIES[name], options)
        return columns, summary.format_figures(columns), None
    with open_testbed(options) as testbed:
        if options.baseline:
            workloads = builds.measure(testbed, BASELINE_COMPARISONS[name])
            return workloads, None, summary.format_ratios(workloads)
        list_loads, format_table = COMPARISONS[name]
        rows = compare(list(list_loads(testbed)), options)
        for check in testbed.checks:
            check()
    table = format_table(rows, options.release) if format_table else None
    return rows, table, summary.format_details(rows)


def main() -> None:
    options = parse_arguments()
    options.output.mkdir(parents=True, exist_ok=True)
    setup = machine.describe(options.output, options) | scenarios.describe(options)
    for name, (binary, *_) in list(options.builds.items())[1:]:
        setup[name] = f"{machine.first_line([binary, '--version'])}, {binary}"
    print(*(f"- {component}: {text}" for component, text in setup.items()), sep="\n")
    results = {}
    # Report each scenario at once, so that a later failure does not lose it.
    for name in options.scenarios:
        results[name], table, details = run_scenario(name, options)
        run.save(options.output, name, {"machine": setup, "results": results[name]})
        print(f"\n### {name}", *filter(None, (table, details)), sep="\n\n", flush=True)
        if options.write and table:
            report.write("docs/reference/benchmarks.md", name, table)
    if options.write and all(name in results for name in HEADLINE):
        report.write("README.md", "headline", summary.format_headline(results, options.release))


if __name__ == "__main__":
    run.execute(main)
