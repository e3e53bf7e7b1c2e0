"""A node's own wall clock, and its own slow disk: libraries that it is started with."""

import shutil
from pathlib import Path

from fakeclock import FakeClock, build_shim

SOURCE = Path(__file__).with_name("slowdisk.c")


class Preload:
    """The libraries of one node, in a folder of its own."""

    def __init__(self, folder):
        self.clock = FakeClock(folder)
        library, file, self._delay_ns = build_shim(SOURCE, folder)
        clock = self.clock.environment()
        self.environment = clock | {
            "LD_PRELOAD": f"{clock['LD_PRELOAD']}:{library}",
            "CHAOS_DISK": str(file),
        }

    def delay_syncs(self, milliseconds):
        self._delay_ns[0] = round(milliseconds * 1e6)


def unavailable():
    """Why there are no such libraries on this machine; None if there are."""
    return None if shutil.which("cc") else "no C compiler (cc)"
