"""A wall clock of another day, for the nodes alone: see wallclock.c.

The servers stamp their entries, so entries of other days need servers that are on other days."""

import mmap
import time
from pathlib import Path

from processes import run_program

SOURCE = Path(__file__).with_name("wallclock.c")
COMPILE_TIMEOUT_S = 60


def build_shim(source, directory):
    """Compiles a library for LD_PRELOAD into `directory`, and creates the file that controls it.

    Returns the paths of both, and a writable view of the 64-bit integer in the file."""
    library, file = directory / f"{source.stem}.so", directory / source.stem
    run_program(
        ["cc", "-shared", "-fPIC", "-O2", "-Wall", "-o", library, source], COMPILE_TIMEOUT_S
    )
    file.write_bytes(bytes(8))
    with open(file, "r+b") as opened:
        # A store of 8 bytes at an even address: nobody reads half of it.
        return library, file, memoryview(mmap.mmap(opened.fileno(), 8)).cast("q")


class FakeClock:
    """A wall clock that several processes share."""

    def __init__(self, directory):
        self.library, self.file, self.shift_ns = build_shim(SOURCE, directory)

    def environment(self):
        """What a process needs in its environment to go by this clock."""
        return {"LD_PRELOAD": str(self.library), "BENCH_CLOCK": str(self.file)}

    def set(self, now_s):
        """From now on the clock goes on from that time, in seconds since the Unix epoch."""
        self.shift_ns[0] = round(now_s * 1e9) - time.time_ns()

    def jump(self, seconds):
        """Moves the clock by so much from where it stands."""
        self.shift_ns[0] += round(seconds * 1e9)
