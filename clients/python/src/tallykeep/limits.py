"""A storage for the package `limits <https://limits.readthedocs.io>`_, and for libraries built on
it, such as Flask-Limiter and slowapi. It keeps their counters in a tallykeep cluster.

Importing this module registers the schemes ``tallykeep`` and ``async+tallykeep``, and
``tallykeep+https`` and ``async+tallykeep+https`` for nodes with TLS.

The library's fixed window maps to the cluster's, which starts with its first request. The other
strategies need times and counts that the API does not return. The library rejects them here.
"""

import math
import time
from collections.abc import Callable
from typing import Any, TypeVar

import limits.aio.storage
import limits.storage

from ._async_client import AsyncClient
from ._checks import REQUESTS_MAX, WINDOW_MS_MAX
from ._client import Client
from ._fallback import RETRY_MS_MAX
from .errors import TallykeepError
from .results import Decision

# The limiter type of all checks that these storages make.
_TYPE = "limits"

T = TypeVar("T")


class Storage(limits.storage.Storage):
    """A blocking storage in a cluster. Its URI is a connection string."""

    STORAGE_SCHEME = ["tallykeep", "tallykeep+https"]  # noqa: RUF012
    base_exceptions = TallykeepError
    """The exception that the methods raise. Outages are handled by the ``fallback``."""

    def __init__(self, uri: str, wrap_exceptions: bool = False, **options: Any) -> None:
        """Does no I/O. ``options`` are arguments of :class:`tallykeep.Client`."""
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        self.client = Client(uri, **options)

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        """Adds ``amount`` to the key's current window, and returns the new count."""
        return _used_requests(_count(self.client.check, key, expiry, amount))

    def get(self, key: str) -> int:
        """Returns the count of the key's current window."""
        return _used_requests(_peek(self.client.check, key))

    def get_expiry(self, key: str) -> float:
        """Returns the end of the key's current window, in seconds since the Unix epoch."""
        return _window_end_s(_peek(self.client.check, key))

    def check(self) -> bool:
        """Returns true if the cluster is available to decide checks."""
        try:
            return _count(self.client.check, "check", 1, 0).counted
        except TallykeepError:
            return False

    def reset(self) -> int | None:
        """Not supported, because a token that may only check cannot list limiters."""
        raise NotImplementedError

    def clear(self, key: str) -> None:
        """Resets the key's counter."""
        self.client.reset(key, _TYPE)


class AsyncStorage(limits.aio.storage.Storage):
    """The asyncio version of :class:`Storage`."""

    STORAGE_SCHEME = ["async+tallykeep", "async+tallykeep+https"]  # noqa: RUF012
    base_exceptions = TallykeepError
    """The exception that the methods raise. Outages are handled by the ``fallback``."""

    def __init__(self, uri: str, wrap_exceptions: bool = False, **options: Any) -> None:
        """Does no I/O. ``options`` are arguments of :class:`tallykeep.AsyncClient`."""
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        self.client = AsyncClient(uri.removeprefix("async+"), **options)

    async def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        """Adds ``amount`` to the key's current window, and returns the new count."""
        return _used_requests(await _count(self.client.check, key, expiry, amount))

    async def get(self, key: str) -> int:
        """Returns the count of the key's current window."""
        return _used_requests(await _peek(self.client.check, key))

    async def get_expiry(self, key: str) -> float:
        """Returns the end of the key's current window, in seconds since the Unix epoch."""
        return _window_end_s(await _peek(self.client.check, key))

    async def check(self) -> bool:
        """Returns true if the cluster is available to decide checks."""
        try:
            return (await _count(self.client.check, "check", 1, 0)).counted
        except TallykeepError:
            return False

    async def reset(self) -> int | None:
        """Not supported, because a token that may only check cannot list limiters."""
        raise NotImplementedError

    async def clear(self, key: str) -> None:
        """Resets the key's counter."""
        await self.client.reset(key, _TYPE)


def _count(check: Callable[..., T], key: str, expiry_s: int, cost: int) -> T:
    """Counts a cost with either client's ``check``. The library compares the count with the limit
    itself, and does not pass the limit to a storage, so the cluster gets an unreachable limit.
    """
    window_ms = min(max(math.ceil(expiry_s * 1000), 1), WINDOW_MS_MAX)
    return check(key, _TYPE, requests=REQUESTS_MAX, window_ms=window_ms, cost=cost)


def _peek(check: Callable[..., T], key: str) -> T:
    """Makes a check that counts nothing. The library does not pass the window's length, but each
    key of a ``RateLimitItem`` ends with it: ``…/5/1/minute``.
    """
    window = "".join(key.split("/")[-2:])
    return _count(check, key, limits.parse(f"1/{window}").get_expiry(), 0)


def _used_requests(decision: Decision) -> int:
    # The fallback "allow" applies no limit, so its `remaining` of 0 is not a count.
    if decision.allowed and not decision.counted and decision.limit is None:
        return 0
    # A denied amount is not counted, so the count alone would let the library allow it.
    return REQUESTS_MAX - decision.remaining if decision.allowed else REQUESTS_MAX


def _window_end_s(decision: Decision) -> float:
    # The library sends this time as `Retry-After`, and the cluster may be back at any moment.
    end_ms = math.inf if decision.counted else time.time() * 1000 + RETRY_MS_MAX
    # If nothing is counted, the library expects the current time.
    return min(decision.reset_time_ms, end_ms) / 1000 if _used_requests(decision) else time.time()
