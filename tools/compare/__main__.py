"""Measures tallykeep beside its peers. tools/compare.sh prepares what this needs, and runs it."""

import contextlib
import dataclasses
import tempfile
from pathlib import Path

import load
import machine
import report
import run
import summary
from run import ROOT, say
from scenarios import SCENARIOS, Stage, versions


def arguments():
    parser = run.arguments(
        "Measures what applications get from three tallykeep nodes, beside Valkey, etcd and "
        "workerd, in turns of a few seconds. Under 10 minutes after the build."
    )
    parser.add_argument("--only", metavar="NAME,...", help=f"of {', '.join(SCENARIOS)}")
    run.add_path(parser, "--node-application")
    run.add_path(parser, "--python")
    options = parser.parse_args()
    if options.only and options.write:
        parser.error("--write needs all scenarios")
    run.complete(options, options.only, rounds=5, seconds=2, warm_up=3)
    options.only = options.only.split(",") if options.only else list(SCENARIOS)
    if unknown := set(options.only) - set(SCENARIOS):
        parser.error(f"there is no scenario {', '.join(sorted(unknown))}")
    return options


def measure(scenario, options, directory):
    """The rows of all rounds of a scenario, on systems that run only meanwhile."""
    rows = []
    directory.mkdir()
    with contextlib.ExitStack() as stack:
        turns = list(SCENARIOS[scenario](Stage(options, directory, stack)))
        for _, wanted in turns:
            load.warm_up(wanted, options.warm_up)
        for number in range(1, options.rounds + 1):
            # Back and forth, so that no load always meets what the same other one has left behind.
            for system, wanted in turns if number % 2 else reversed(turns):
                rows.append(load.measure(wanted, options.seconds, system.pids(), number))
                say(report.line(rows[-1]))
    return rows


def main():
    options = arguments()
    # Not in /tmp, which may be in memory: a sync must reach a disk.
    with tempfile.TemporaryDirectory(prefix="data-", dir=options.output) as data:
        described = machine.describe(data, options) | versions(options)
        rows = {name: measure(name, options, Path(data, name)) for name in options.only}

    content = {name: [dataclasses.asdict(row) for row in some] for name, some in rows.items()}
    run.save(options.output, "peers", {"machine": described} | content)
    results = summary.Results(rows)
    text = report.section(described, options, summary.tables(results))
    print(text)
    if options.write:
        report.write(ROOT / "docs/reference/benchmarks.md", text)
        report.write(ROOT / "README.md", summary.headline(results))


if __name__ == "__main__":
    run.execute(main)
