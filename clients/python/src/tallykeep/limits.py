"""A storage for the package `limits <https://limits.readthedocs.io>`_, and so for what is built on
it, such as Flask-Limiter and slowapi. They then count in a tallykeep cluster.

To import this module registers the schemes ``tallykeep`` and ``async+tallykeep``, and
``tallykeep+https`` and ``async+tallykeep+https`` for nodes with TLS.

A fixed window of the library is one of the cluster: it starts with its first request. The other
strategies need times and counts that the API does not return. The library refuses them here.
"""

from __future__ import annotations

import time
from typing import Any

import limits.aio.storage
import limits.storage

from ._async_client import AsyncClient
from ._checks import REQUESTS_MAX
from ._client import Client
from .errors import TallykeepError
from .results import Decision

# The type of all checks of these storages.
_TYPE = "limits"


class Storage(limits.storage.Storage):
    """Counts in a cluster, for code that blocks: ``tallykeep://10.0.0.1:7001,10.0.0.2:7001``."""

    STORAGE_SCHEME = ["tallykeep", "tallykeep+https"]  # noqa: RUF012

    def __init__(self, uri: str, wrap_exceptions: bool = False, **options: Any) -> None:
        """Does no I/O. ``options`` are arguments of :class:`tallykeep.Client`."""
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        self.client = Client(_endpoints(uri), **options)

    @property
    def base_exceptions(self) -> type[Exception]:
        """What the methods raise. In an outage, the client's ``fallback`` counts instead."""
        return TallykeepError

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        """Adds to the count of a window, and gives it."""
        return _count(self.client.check(**_request(key, expiry, amount)))

    def get(self, key: str) -> int:
        """The count of a window."""
        return _count(self.client.check(**_look(key)))

    def get_expiry(self, key: str) -> float:
        """When a window ends, in seconds since the Unix epoch."""
        return _end_s(self.client.check(**_look(key)))

    def check(self) -> bool:
        """Whether the cluster decides."""
        try:
            return self.client.check(**_request("check", 1, 0)).counted
        except TallykeepError:
            return False

    def reset(self) -> int | None:
        """Not supported, as by other storages: a token for checks cannot list limiters."""
        raise NotImplementedError

    def clear(self, key: str) -> None:
        """Forgets a window."""
        self.client.reset(key, _TYPE)


class AsyncStorage(limits.aio.storage.Storage):
    """The same as :class:`Storage`, for asyncio."""

    STORAGE_SCHEME = ["async+tallykeep", "async+tallykeep+https"]  # noqa: RUF012

    def __init__(self, uri: str, wrap_exceptions: bool = False, **options: Any) -> None:
        """See :class:`Storage`."""
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        self.client = AsyncClient(_endpoints(uri), **options)

    @property
    def base_exceptions(self) -> type[Exception]:
        """See :class:`Storage`."""
        return TallykeepError

    async def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        """See :class:`Storage`."""
        return _count(await self.client.check(**_request(key, expiry, amount)))

    async def get(self, key: str) -> int:
        """See :class:`Storage`."""
        return _count(await self.client.check(**_look(key)))

    async def get_expiry(self, key: str) -> float:
        """See :class:`Storage`."""
        return _end_s(await self.client.check(**_look(key)))

    async def check(self) -> bool:
        """See :class:`Storage`."""
        try:
            return (await self.client.check(**_request("check", 1, 0))).counted
        except TallykeepError:
            return False

    async def reset(self) -> int | None:
        """See :class:`Storage`."""
        raise NotImplementedError

    async def clear(self, key: str) -> None:
        """See :class:`Storage`."""
        await self.client.reset(key, _TYPE)


def _endpoints(uri: str) -> list[str]:
    scheme, _, hosts = uri.partition("://")
    prefix = "https://" if scheme.endswith("+https") else "http://"
    return [prefix + host for host in hosts.split(",")]


def _request(key: str, expiry_s: int, cost: int) -> dict[str, Any]:
    """Arguments of a check. The library compares the count with the limit itself, and tells it to
    no storage. So the cluster counts with a limit that nobody reaches.
    """
    window_ms = expiry_s * 1000
    return {
        "identifier": key,
        "type": _TYPE,
        "requests": REQUESTS_MAX,
        "window_ms": window_ms,
        "cost": cost,
    }


def _look(key: str) -> dict[str, Any]:
    """Arguments of a check that counts nothing. The library does not say how long the window is,
    but each key of a ``RateLimitItem`` ends with it: ``…/5/1/minute``.
    """
    window = "".join(key.split("/")[-2:])
    return _request(key, limits.parse(f"1/{window}").get_expiry(), 0)


def _count(decision: Decision) -> int:
    return REQUESTS_MAX - decision.remaining


def _end_s(decision: Decision) -> float:
    # Where nothing is counted, the library wants the present.
    return decision.reset_time_ms / 1000 if _count(decision) else time.time()
