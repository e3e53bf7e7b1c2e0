"""Progress messages, signal handling and result files for tools/compare and tools/chaos."""

import datetime
import json
import signal
import sys

from . import Failure

STARTED = datetime.datetime.now(datetime.UTC)


def say(text):
    # Print UTC as the nodes do, so that a message is easy to match with their log lines.
    now = datetime.datetime.now(datetime.UTC)
    print(f"{now:%H:%M:%S.%f}"[:-3], text, file=sys.stderr, flush=True)


def execute(main):
    """Runs `main`, and uses its result as the exit code.

    SIGTERM and Ctrl-C raise `SystemExit`, so that the cleanup code in `main` stops the servers."""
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
