"""The clock for deadlines. Tools such as freezegun replace ``time.monotonic``, for some threads and
not for others. Deadlines would then pass at once, or never.
"""

import time
from functools import partial

if hasattr(time, "clock_gettime"):
    monotonic = partial(time.clock_gettime, time.CLOCK_MONOTONIC)
else:
    # freezegun also replaces a module's reference to the function, but does not look in a partial.
    monotonic = partial(time.monotonic)
