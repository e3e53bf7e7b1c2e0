"""What all runs of tools/compare.sh and tools/chaos.sh have in common."""

import argparse
import datetime
import json
import signal
import sys
from pathlib import Path

from processes import Failure

ROOT = Path(__file__).resolve().parents[2]
STARTED = datetime.datetime.now(datetime.UTC)

EPILOG = """Without options, writes its tables into the manual and README.md. Exits 1 if a request
fails or a client's fallback decides a check. The servers' data and the single measurements are
below target/, which must be on a disk. TALLYKEEP_BIN names a binary to measure instead of
building one."""


def say(text):
    # The time is formatted as in the nodes' logs, so that they can be compared.
    now = datetime.datetime.now(datetime.UTC)
    print(f"{now:%H:%M:%S.%f}"[:-3], text, file=sys.stderr, flush=True)


def execute(main):
    """Exits with the result of `main`. SIGTERM and Ctrl-C unwind it, so that it ends its servers."""
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda caught, _: sys.exit(128 + caught))
    try:
        sys.exit(main())
    except Failure as failure:
        sys.exit(f"error: {failure}")


def save(directory, name, content):
    """Writes the measurements of a run to a JSON file, and prints its path."""
    minutes = (datetime.datetime.now(datetime.UTC) - STARTED).total_seconds() / 60
    content = {"started": STARTED.isoformat(timespec="seconds"), "minutes": minutes} | content
    file = directory / f"{name}-{STARTED:%Y%m%dT%H%M%SZ}.json"
    file.write_text(json.dumps(content, indent=1) + "\n", encoding="utf-8")
    say(f"All measurements: {file}")


def positive(text):
    """An argument that is a whole number from 1."""
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def arguments(description):
    """A parser with the arguments that all runs have."""
    parser = argparse.ArgumentParser(
        prog="tools/compare.sh", description=description, epilog=EPILOG
    )
    add = parser.add_argument
    add("--scale", action="store_true", help="measure the cost of many identifiers and entries")
    add("--rounds", type=positive, help="how often each row is measured")
    add("--seconds", type=positive, help="how long each row is measured")
    add("--quick", action="store_true", help="one round of short rows")
    add("--write", action="store_true", help="write the documents in spite of other options")
    add_path(parser, "--binary")
    add_path(parser, "--output")
    return parser


def add_path(parser, name):
    """Adds an absolute path that tools/compare.sh passes."""
    parser.add_argument(name, type=Path, required=True, help=argparse.SUPPRESS)


def complete(options, is_partial, rounds, seconds, warm_up):
    """Fills in the defaults of a run. One that departs from them only prints, without --write."""
    options.write |= not (is_partial or options.rounds or options.seconds or options.quick)
    if options.quick:
        rounds, seconds, warm_up = 1, 2, 1
    options.rounds = options.rounds or rounds
    options.seconds = options.seconds or seconds
    options.warm_up = warm_up
