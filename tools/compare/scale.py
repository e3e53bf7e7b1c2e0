"""Measures how tallykeep bears many identifiers and entries. tools/compare.sh --scale runs it."""

import shutil
import tempfile
from pathlib import Path

import machine
import report
import run
import scale_report
from decade import Decade
from processes import Failure
from run import ROOT, say

# What an identifier and an entry may take on the disks of three nodes, at the worst moment: rows,
# logs, what compactions have not removed yet, and a snapshot for a node that rejoins.
ROW_DISK_BYTES = 3_000
# Logs and write-ahead logs, however little there is.
LEAST_DISK_BYTES = 3 * 1024**3


def row_counts(text):
    counts = sorted(int(number) for number in text.split(","))
    if counts[0] < 1_000:
        raise ValueError(text)
    return counts


def arguments():
    parser = run.arguments(
        "Measures the cost of 10^4 to 10^7 identifiers and log entries: about an hour, and up to "
        "32 GiB of disk. With --quick up to 10^5, in 4 minutes."
    )
    parser.add_argument("--rows", type=row_counts, metavar="N,...", help="other counts, from 1000")
    options = parser.parse_args()
    run.complete(options, options.rows, rounds=3, seconds=6, warm_up=2)
    options.rows = options.rows or [10**power for power in range(4, 6 if options.quick else 8)]
    return options


def main():
    options = arguments()
    options.output.mkdir(parents=True, exist_ok=True)
    needed = max(options.rows) * ROW_DISK_BYTES + LEAST_DISK_BYTES
    free = shutil.disk_usage(options.output).free
    say(f"Needs up to {needed / 1024**3:.0f} GiB of disk; {free / 1024**3:.0f} GiB are free.")
    if free < needed:
        raise Failure("too little disk space; fewer --rows need less")

    found, failures = {}, []
    # Not in /tmp, which may be in memory: a sync must reach a disk.
    with tempfile.TemporaryDirectory(prefix="data-", dir=options.output) as data:
        described = machine.describe(data, options)
        if description := machine.page_cache():
            described["page cache"] = description
        for count in options.rows:
            decade = Decade(count, options, Path(data, str(count)))
            try:
                decade.run()
            except Failure as failure:
                failures.append(f"{count:,}: {failure}")
                say(f"error: {count:,}: {failure}")
            # What was measured before a failure still stands.
            found[count] = decade.figures

    content = {
        "machine": described,
        "rounds": options.rounds,
        "seconds": options.seconds,
        "figures": found,
        "failures": failures,
    }
    run.save(options.output, "scale", content)
    text = scale_report.tables(found, failures)
    print(text)
    if options.write:
        document = ROOT / "docs/reference/benchmarks-scale.md"
        section = report.section(described, options, text)
        report.write(document, section, scale_report.BEGIN, scale_report.END)
    return 1 if failures else 0


if __name__ == "__main__":
    run.execute(main)
