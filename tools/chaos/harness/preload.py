"""LD_PRELOAD libraries that shift a node's wall clock and slow down its disk."""

from pathlib import Path

from tallykeep_testing.fakeclock import FakeClock, build_shim

SOURCE = Path(__file__).with_name("slowdisk.c")


class Preload:
    """Builds one node's LD_PRELOAD libraries in `directory`, and controls them."""

    def __init__(self, directory):
        directory.mkdir()
        self.clock = FakeClock(directory)
        library, file, self._delay_ns = build_shim(SOURCE, directory)
        clock = self.clock.environment()
        self.environment = clock | {
            "LD_PRELOAD": f"{clock['LD_PRELOAD']}:{library}",
            "CHAOS_DISK": str(file),
        }

    def delay_syncs(self, milliseconds):
        self._delay_ns[0] = round(milliseconds * 1e6)
