"""The clock for deadlines. Tools such as freezegun replace ``time.monotonic``, for some threads and
not for others. Deadlines would then pass at once, or never.
"""

import time
from functools import partial

if hasattr(time, "clock_gettime"):
    # Keys expire while the machine is suspended, but Linux's CLOCK_MONOTONIC stops then.
    monotonic = partial(time.clock_gettime, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
else:
    # freezegun also replaces a module's reference to the function, but does not look in a partial.
    monotonic = partial(time.monotonic)
