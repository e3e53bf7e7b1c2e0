"""Shifts the wall clock of child processes, using tests/support/wallclock.c.

Nodes assign the timestamps of entries, so a test that spans days must move the nodes' clocks."""

import mmap
import time

from . import ROOT
from .processes import run_program

SOURCE = ROOT / "tests/support/wallclock.c"
COMPILE_TIMEOUT_S = 60


def build_shim(source, directory):
    """Compiles an LD_PRELOAD library, and creates its control file. Both go into `directory`.

    Returns (library path, control file path, writable view of the file's 64-bit integer)."""
    library, file = directory / f"{source.stem}.so", directory / source.stem
    run_program(
        ["cc", "-shared", "-fPIC", "-O2", "-Wall", "-o", library, source], COMPILE_TIMEOUT_S
    )
    file.write_bytes(bytes(8))
    with open(file, "r+b") as opened:
        # An aligned 8-byte store is atomic, so no process can read a partial value.
        return library, file, memoryview(mmap.mmap(opened.fileno(), 8)).cast("q")


class FakeClock:
    """A wall clock that several processes share."""

    def __init__(self, directory, source=SOURCE):
        self.library, self.file, self.shift_ns = build_shim(source, directory)

    def environment(self):
        """Returns the environment variables that make a process use this clock."""
        return {"LD_PRELOAD": str(self.library), "BENCH_CLOCK": str(self.file)}

    def read_s(self):
        """Returns the clock's time in seconds since the Unix epoch."""
        return (time.time_ns() + self.shift_ns[0]) / 1e9

    def set(self, now_s):
        """Sets the clock to the Unix time `now_s`. The clock keeps running afterwards."""
        self.shift_ns[0] = round(now_s * 1e9) - time.time_ns()

    def jump(self, seconds):
        """Moves the clock forward, or backward if `seconds` is negative."""
        self.shift_ns[0] += round(seconds * 1e9)
