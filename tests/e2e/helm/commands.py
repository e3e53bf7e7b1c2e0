"""Runs commands, and waits for conditions."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from tallykeep_testing import BINARY
from tallykeep_testing.wait import wait_for

TALLYKEEP = Path(BINARY)
TIMEOUT_S = 600

T = TypeVar("T")


class CommandError(Exception):
    """A command has failed. The message is its output."""


def run(*command: str | Path, stdin: bytes = b"") -> str:
    """Returns a command's standard output, or raises `CommandError`."""
    result = subprocess.run(command, input=stdin, capture_output=True, timeout=TIMEOUT_S)
    if result.returncode != 0:
        raise CommandError((result.stdout + result.stderr).decode())
    return result.stdout.decode()


def succeeds(*command: str | Path) -> bool:
    return subprocess.run(command, capture_output=True, timeout=TIMEOUT_S).returncode == 0


def wait_until(description: str, condition: Callable[[], T]) -> T:
    """Polls `condition` until it returns a true value. Retries if it raises `CommandError`."""
    return wait_for(description, condition, TIMEOUT_S, interval_s=1, retry_on=(CommandError,))
