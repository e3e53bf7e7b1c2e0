"""Re-exports the fake clock for measurement scripts that build on this directory's modules."""

from tallykeep_testing.fakeclock import FakeClock

__all__ = ["FakeClock"]
