"""Runs commands, and waits for conditions."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

ROOT = Path(__file__).parents[2]
TALLYKEEP = Path(os.environ["TALLYKEEP_BIN"])
TIMEOUT_S = 600

T = TypeVar("T")


class CommandError(Exception):
    """A command has failed. The message is its output."""


def run(*command: str | Path, stdin: bytes = b"") -> str:
    """Returns a command's standard output, or raises `CommandError`."""
    done = subprocess.run(command, input=stdin, capture_output=True, timeout=TIMEOUT_S)
    if done.returncode != 0:
        raise CommandError((done.stdout + done.stderr).decode())
    return done.stdout.decode()


def succeeds(*command: str | Path) -> bool:
    return subprocess.run(command, capture_output=True, timeout=TIMEOUT_S).returncode == 0


def wait_for(condition: Callable[[], T]) -> T:
    """Returns the first result of `condition` that is true. A failed command counts as false."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        try:
            if result := condition():
                return result
            assert time.monotonic() < deadline, "timed out"
        except CommandError:
            if time.monotonic() > deadline:
                raise
        time.sleep(1)
