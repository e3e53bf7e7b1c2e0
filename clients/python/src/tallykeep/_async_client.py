"""The client for asyncio, and with it the calls of both clients."""

from __future__ import annotations

import ssl
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any, Unpack

from . import _api, _settings
from ._api import Format
from ._checks import config_of, one_of, together, valid
from ._entry import entry
from ._names import identifier_of
from ._reservation import AsyncReservation
from ._session import Session
from .results import Check, Decision, Fallback, Filters, Limit, OnExpiry, Page


class AsyncClient:
    """A tallykeep cluster, for asyncio. Make it once and keep it: it keeps connections, knows which
    nodes answer, and has the counts of the fallback. A call that is cancelled ends at once, and may
    be carried out or not. A wrong argument is a TypeError or a ValueError that names it.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        *,
        token: str | None = None,
        timeout_s: float = 5.0,
        fallback: Fallback = "local",
        fallback_limit: Limit | Sequence[Limit] | None = None,
        limiter_binding: str | None = None,
        log_binding: str | None = None,
        ssl_context: ssl.SSLContext | None = None,
    ) -> None:
        """Does no I/O.

        Args:
            endpoints: URLs of the nodes, or of what is in front of them. At least one.
            token: sent as ``Authorization: Bearer``.
            timeout_s: how long a call may take in all, tries at further nodes included: 0.001 to
                600 seconds.
            fallback: what decides a check that gets no decision from the cluster. ``"local"``
                counts it in the process, by the same limit. ``"allow"`` allows it, and
                ``"refuse"`` refuses it.
            fallback_limit: by which ``"local"`` counts a type whose policy the cluster has never
                told this client. Without it, such checks are refused.
            limiter_binding: the binding of the limiters, if it is not the default one.
            log_binding: the binding of the audit log, if it is not the default one.
            ssl_context: for ``https`` endpoints, in the place of Python's default one.
        """
        limits = [fallback_limit] if isinstance(fallback_limit, Limit) else fallback_limit
        urls = _settings.endpoints(endpoints)
        if ssl_context is None and any(url.startswith("https:") for url in urls):
            # Once, and not for each connection: it reads the system's certificates.
            ssl_context = ssl.create_default_context()
        settings = _settings.Settings(
            endpoints=urls,
            token=_settings.token(token),
            timeout_s=_settings.timeout_s(timeout_s),
            fallback=one_of("fallback", fallback, Fallback),
            fallback_limits=None if limits is None else config_of(limits),
            limiter_binding=_settings.binding("limiter_binding", limiter_binding),
            log_binding=_settings.binding("log_binding", log_binding),
            ssl_context=ssl_context,
        )
        self._session = Session(settings)

    async def close(self) -> None:
        """Closes the connections. Nothing can be called after it."""
        await self._session.close()

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def check(
        self,
        identifier: object,
        type: str | None = None,
        *,
        requests: int | None = None,
        window_ms: int | None = None,
        limits: Sequence[Limit] | None = None,
        cost: float | Mapping[str, float] = 1,
        idempotency_key: str | None = None,
    ) -> Decision:
        """Counts a request against the limiter ``type:identifier``, or ``identifier`` alone. If
        the cluster gives no decision, the ``fallback`` decides, and ``counted`` is false.

        Args:
            identifier: whose request it is. Others may choose it: one that is empty, over 512 bytes
                or has control characters is counted under a name that is made from it. So is one
                that is no string: 7 as ``"7"``, None as ``"-"``.
            type: a name of your own, 1 to 512 bytes. Limits with the same ``type`` share one count.
            requests: how many a window admits: 0 to 2^53-1. Without it, ``window_ms`` and
                ``limits``, the limit is the policy that the cluster keeps for ``type``
                (``tallykeep policy``).
            window_ms: how long a window is: 1 to 34,560,000,000 (400 days).
            limits: 1 to 8 limits with different names or windows, in the place of ``requests``
                and ``window_ms``. The request is counted in all of them, or in none.
            cost: how many requests it counts as: 0 to 2^53-1, or a number for each limit name, such
                as ``{"tokens": 1800}``. Limits that are not in it count 1. With 0, nothing is
                counted, and the answer only shows whether a request would be allowed. A fraction is
                rounded up. A cost that is negative, no number or higher than its limit is refused,
                and so is one with a name that no limit has.
            idempotency_key: calls with the same key and the same arguments are carried out once.
                By default every call has a key of its own, for all of its attempts.

        Raises:
            RequestError: the cluster refused the request.
            ProtocolError: what answers is not tallykeep.
        """
        check = valid(identifier, type, requests, window_ms, limits, cost)
        return await self._session.check(check, idempotency_key)

    async def check_all(
        self, checks: Sequence[Check], *, idempotency_key: str | None = None
    ) -> Decision:
        """Counts several checks together: all of them, or none if one is refused. The result has
        the decision of each in ``results``.

        Args:
            checks: 1 to 16 checks, also of different identifiers and types.
            idempotency_key: as of :meth:`check`.

        Raises:
            TallykeepError: as of :meth:`check`. If one check is invalid, none is counted.
        """
        each = together(checks)
        return (await self._session.together(_api.check_all(each, idempotency_key), each, None))[0]

    async def charge(
        self,
        identifier: object,
        type: str | None = None,
        *,
        requests: int | None = None,
        window_ms: int | None = None,
        limits: Sequence[Limit] | None = None,
        cost: float | Mapping[str, float] = 1,
        idempotency_key: str | None = None,
    ) -> Decision:
        """Like :meth:`check`, but always counts the whole ``cost``, also beyond the limit:
        ``allowed`` is always true. Use it for a cost that is known only afterwards. Checks are then
        refused until there is room again.

        Limits that a mapping ``cost`` does not name count nothing, because the check has counted
        the request already.

        After an OutageError the cost may be missing, or it may have been counted all the same. To
        repeat the call safely, give both the same ``idempotency_key``. Arguments as of
        :meth:`check`.

        Raises:
            OutageError: the cluster gave no result. A charge has no fallback.
            TallykeepError: as of :meth:`check`.
            ValueError: the cost is negative or no number, or has a name that ``limits`` lack.
        """
        check = valid(identifier, type, requests, window_ms, limits, cost)
        return await self._session.perform(_api.charge(check, idempotency_key))

    async def refund(
        self,
        identifier: object,
        type: str | None = None,
        *,
        amount: int | Mapping[str, int],
        idempotency_key: str | None = None,
    ) -> int:
        """Gives back requests that :meth:`check` or :meth:`charge` has counted, and never more than
        that. Returns how many: of several limits, the most that one gave back. Windows stay the
        same.

        Args:
            identifier: as of :meth:`check`.
            type: as of :meth:`check`.
            amount: how many requests each limit gives back: 0 to 2^53-1, or a number for each limit
                name, such as ``{"tokens": 300}``. Limits that are not in it give nothing back.
            idempotency_key: as of :meth:`charge`.

        Raises:
            TallykeepError: as of :meth:`charge`.
        """
        return await self._session.perform(_api.refund(identifier, type, amount, idempotency_key))

    async def reserve(
        self,
        identifier: object,
        type: str | None = None,
        *,
        requests: int | None = None,
        window_ms: int | None = None,
        limits: Sequence[Limit] | None = None,
        cost: float | Mapping[str, float] = 1,
        ttl_ms: int = 60_000,
        on_expiry: OnExpiry = "release",
        idempotency_key: str | None = None,
    ) -> tuple[Decision, AsyncReservation | None]:
        """Counts a request like :meth:`check`, before its real cost is known. Returns the decision
        and, if the request is allowed, its reservation. The real cost is set by
        :meth:`AsyncReservation.commit`.

        Args:
            identifier: this and further arguments as of :meth:`check`.
            type: see :meth:`check`.
            requests: see :meth:`check`.
            window_ms: see :meth:`check`.
            limits: see :meth:`check`. The algorithm may be ``"concurrency"``: the request counts
                until it is committed or released.
            cost: what the request will probably cost, as of :meth:`check`.
            ttl_ms: when the reservation expires, if it is not settled or extended: 1 to 86,400,000
                (a day). It may last an eighth longer.
            on_expiry: what happens then: ``"release"`` gives all back, ``"charge"`` leaves it
                counted.
            idempotency_key: see :meth:`check`.

        Raises:
            TallykeepError: as of :meth:`check`.
        """
        check = valid(identifier, type, requests, window_ms, limits, cost)
        request = _api.reserve(check, ttl_ms, on_expiry, idempotency_key)
        decision, made = await self._session.together(request, [check], ttl_ms)
        reservation = None if made is None else AsyncReservation(self._session, made)
        return (decision.results or [decision])[0], reservation

    async def reserve_all(
        self,
        checks: Sequence[Check],
        *,
        ttl_ms: int = 60_000,
        on_expiry: OnExpiry = "release",
        idempotency_key: str | None = None,
    ) -> tuple[Decision, AsyncReservation | None]:
        """Like :meth:`reserve`, for several checks that are counted together, as of
        :meth:`check_all`. They have one reservation.
        """
        each = together(checks)
        request = _api.reserve(each, ttl_ms, on_expiry, idempotency_key)
        decision, made = await self._session.together(request, each, ttl_ms)
        return decision, None if made is None else AsyncReservation(self._session, made)

    def reservation(self, id: str) -> AsyncReservation:
        """A reservation that was made elsewhere, such as by another process, by its id. Does no
        I/O.
        """
        return AsyncReservation(self._session, id)

    async def reset(
        self, identifier: object, type: str | None = None, *, idempotency_key: str | None = None
    ) -> None:
        """Forgets what a limiter has counted, also in the process. Arguments as of :meth:`check`,
        errors as of :meth:`charge`.
        """
        operation = _api.reset(identifier, type, idempotency_key)
        self._session.fallback.reset(type, identifier_of(identifier))
        await self._session.perform(operation)

    async def log(
        self,
        type: str,
        action: str,
        *,
        user_id: str | None = None,
        ip: str | None = None,
        details: Mapping[str, Any] | None = None,
        members: Mapping[str, Any] | None = None,
        idempotency_key: str | None = None,
    ) -> str:
        """Logs an entry, and gives its id. The entry is then on the disks of a majority of the
        nodes.

        Args:
            type: a name of your own, not empty, like ``action``.
            action: what was done.
            user_id: who did it.
            ip: where from.
            details: what else is to be known. What JSON does not have becomes text.
            members: further members. ``timestamp`` and ``id`` are kept as ``client_time`` and
                ``client_id``.
            idempotency_key: as of :meth:`check`.

        No text in ``user_id``, ``ip``, ``details`` and ``members`` can keep the entry from being
        logged. What does not fit is escaped or cut, and ``altered`` says so.

        Raises:
            TallykeepError: as of :meth:`charge`.
            TypeError: ``type`` or ``action`` is not a string.
            ValueError: it is empty, or ``members`` has something that is an argument.
        """
        json = entry(type, action, user_id, ip, details, members)
        return await self._session.log(json, idempotency_key)

    async def query(
        self, *, limit: int | None = None, cursor: str | None = None, **filters: Unpack[Filters]
    ) -> Page:
        """Gives a page of the entries that match all filters.

        Args:
            limit: entries of a page: 0 to 10,000, 100 by default.
            cursor: of the page before, with the same filters.
            **filters: see :class:`Filters`.

        Raises:
            TallykeepError: as of :meth:`charge`; a filter out of bounds is a RequestError.
        """
        return await self._session.perform(_api.query(filters, limit, cursor))

    @asynccontextmanager
    async def export(
        self, format: Format = "json", *, csv_escape: bool = True, **filters: Unpack[Filters]
    ) -> AsyncIterator[AsyncIterator[bytes]]:
        """Gives all entries that match all filters, as the log has them, in parts of any size:
        ``async with client.export("csv") as parts``.

        Args:
            format: ``"json"``, one object; ``"ndjson"``, one entry a line; ``"csv"`` (RFC 4180).
            csv_escape: whether cells that a spreadsheet would run get a ``'`` in front.
            **filters: see :class:`Filters`.

        Raises:
            TallykeepError: as of :meth:`charge`, at the beginning.
            NoAnswerError: while the parts are read, if the export breaks off, or no part comes for
                ``timeout_s``. It is not begun again, for another snapshot would follow.
        """
        stream = await self._session.perform(_api.export(filters, format, csv_escape))

        async def parts() -> AsyncIterator[bytes]:
            while part := await stream.read(self._session.timeout_s):
                yield part

        try:
            yield parts()
        finally:
            stream.abort()
