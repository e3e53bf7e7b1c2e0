"""The client that blocks."""

from __future__ import annotations

import ssl
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from . import _api, _loop
from ._api import Format, Operation, Order, Result
from ._entry import entry
from ._reservation import Reservation
from ._session import Sessions
from ._settings import settings
from .results import Check, Decision, Limit, OnExpiry, Page


class Client:
    """A tallykeep cluster, for code that blocks. Make it once and keep it: it keeps connections,
    and knows which nodes answer. Threads may share it. After a fork the child has connections of
    its own.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        *,
        token: str | None = None,
        timeout_s: float = 5.0,
        attempt_timeout_s: float = 2.0,
        ssl_context: ssl.SSLContext | None = None,
    ) -> None:
        """Does no I/O.

        Args:
            endpoints: URLs of the nodes, or of what is in front of them. At least one.
            token: sent as ``Authorization: Bearer``.
            timeout_s: how long a call may take in all, tries at further nodes included: 0.001 to
                600 seconds.
            attempt_timeout_s: how long one node may take before the next is asked: 0.001 to 600
                seconds. Not applied where there is one endpoint.
            ssl_context: for ``https`` endpoints, in the place of the platform's.

        Raises:
            TypeError: names an argument of the wrong type.
            ValueError: names an argument that is out of bounds.
        """
        own = settings(endpoints, token, timeout_s, attempt_timeout_s)
        self._sessions = Sessions(own, ssl_context)

    def close(self) -> None:
        """Closes the connections. Nothing can be called after it."""
        _loop.run(self._sessions.close())

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def check(
        self,
        identifier: str,
        type: str | None = None,
        *,
        requests: int | None = None,
        window_ms: int | None = None,
        limits: Sequence[Limit] | None = None,
        cost: int | Mapping[str, int] = 1,
        idempotency_key: str | None = None,
    ) -> Decision:
        """Counts a request against the limiter ``type:identifier``, or ``identifier`` alone.

        Args:
            identifier: whose request it is. Others may choose it: one that is empty, over 512 bytes
                or has control characters is counted under a name that is made from it.
            type: a name of your own, 1 to 512 bytes. Limits with the same ``type`` share one count.
            requests: how many a window admits: 0 to 2^53-1. Without it, ``window_ms`` and
                ``limits``, the limit is the policy that the cluster keeps for ``type``
                (``tallykeep policy``).
            window_ms: how long a window is: 1 to 34,560,000,000 (400 days).
            limits: 1 to 8 limits with different names or windows, in the place of ``requests``
                and ``window_ms``. The request is counted in all of them, or in none.
            cost: how many requests it counts as: 0 to 2^53-1, or a number for each limit name, such
                as ``{"tokens": 1800}``. Limits that are not in it count 1. With 0, nothing is
                counted, and the answer only shows whether a request would be allowed.
            idempotency_key: calls with the same key and the same arguments are carried out once.
                By default every call has a key of its own, for all of its attempts.

        Raises:
            OutageError: no node answered in time (NoAnswerError), or the answer was a 5xx
                (ServerError). The errors below are mistakes of the program or its configuration.
            RequestError: the cluster refused the request.
            ProtocolError: what answers is not tallykeep.
            TypeError: names an argument of the wrong type.
            ValueError: names an argument that is out of bounds.
        """
        json = _api.check_json(Check(identifier, type, requests, window_ms, limits, cost))
        if idempotency_key is not None:
            return self._perform(_api.check(json, idempotency_key))
        return _loop.run(self._sessions.check(json))

    def check_all(self, checks: Sequence[Check], *, idempotency_key: str | None = None) -> Decision:
        """Counts several checks together: all of them, or none if one is refused. The result has
        the decision of each in ``results``.

        Args:
            checks: 1 to 16 checks, also of different identifiers and types.
            idempotency_key: as of :meth:`check`.

        Raises:
            TallykeepError: as of :meth:`check`. If one check is invalid, none is counted.
            TypeError: names an argument of the wrong type.
            ValueError: names an argument that is out of bounds.
        """
        return self._perform(_api.check_all(checks, idempotency_key))

    def charge(
        self,
        identifier: str,
        type: str | None = None,
        *,
        requests: int | None = None,
        window_ms: int | None = None,
        limits: Sequence[Limit] | None = None,
        cost: int | Mapping[str, int] = 1,
        idempotency_key: str | None = None,
    ) -> Decision:
        """Like :meth:`check`, but always counts the whole ``cost``, also beyond the limit:
        ``allowed`` is always true. Use it for a cost that is known only afterwards. Checks are then
        refused until there is room again.

        Limits that a mapping ``cost`` does not name count nothing, because the check has counted
        the request already.

        After an OutageError the cost may be missing, or it may have been counted all the same. To
        repeat the call safely, give both the same ``idempotency_key``. Arguments and errors as of
        :meth:`check`.
        """
        json = _api.check_json(Check(identifier, type, requests, window_ms, limits, cost))
        return self._perform(_api.charge(json, idempotency_key))

    def refund(
        self,
        identifier: str,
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
            TypeError: names an argument of the wrong type.
            ValueError: names an argument that is out of bounds.
        """
        return self._perform(_api.refund(identifier, type, amount, idempotency_key))

    def reserve(
        self,
        identifier: str,
        type: str | None = None,
        *,
        requests: int | None = None,
        window_ms: int | None = None,
        limits: Sequence[Limit] | None = None,
        cost: int | Mapping[str, int] = 1,
        ttl_ms: int = 60_000,
        on_expiry: OnExpiry = "release",
        idempotency_key: str | None = None,
    ) -> tuple[Decision, Reservation | None]:
        """Counts a request like :meth:`check`, before its real cost is known. Returns the decision
        and, if the request is allowed, its reservation. The real cost is set by
        :meth:`Reservation.commit`.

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
            TypeError: names an argument of the wrong type.
            ValueError: names an argument that is out of bounds.
        """
        check = Check(identifier, type, requests, window_ms, limits, cost)
        return self._reserve(_api.reserve(check, ttl_ms, on_expiry, idempotency_key))

    def reserve_all(
        self,
        checks: Sequence[Check],
        *,
        ttl_ms: int = 60_000,
        on_expiry: OnExpiry = "release",
        idempotency_key: str | None = None,
    ) -> tuple[Decision, Reservation | None]:
        """Like :meth:`reserve`, for several checks that are counted together, as of
        :meth:`check_all`. They have one reservation.
        """
        return self._reserve(_api.reserve(checks, ttl_ms, on_expiry, idempotency_key))

    def reservation(self, id: str) -> Reservation:
        """A reservation that was made elsewhere, such as by another process, by its id. Does no
        I/O.
        """
        return Reservation(self._sessions, id)

    def reset(
        self, identifier: str, type: str | None = None, *, idempotency_key: str | None = None
    ) -> None:
        """Forgets what a limiter has counted, if anything. Arguments and errors as of
        :meth:`check`.
        """
        self._perform(_api.reset(identifier, type, idempotency_key))

    def log(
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
            TallykeepError: as of :meth:`check`.
            TypeError: ``type`` or ``action`` is not a string.
            ValueError: it is empty, or ``members`` has something that is an argument.
        """
        json = entry(type, action, user_id, ip, details, members)
        if idempotency_key is not None:
            return self._perform(_api.log(json, idempotency_key))
        return _loop.run(self._sessions.log(json))

    def query(
        self,
        *,
        start_time_ms: int | None = None,
        end_time_ms: int | None = None,
        type: str | None = None,
        action: str | None = None,
        user_id: str | None = None,
        ip: str | None = None,
        order: Order | None = None,
        limit: int | None = None,
        cursor: str | None = None,
    ) -> Page:
        """Gives a page of the entries that match all filters.

        Args:
            start_time_ms: the first time, in milliseconds since the Unix epoch, inclusive.
            end_time_ms: the last time, inclusive.
            type: of the entries, as ``action``, ``user_id`` and ``ip``: equal to the whole of it.
            action: see ``type``.
            user_id: see ``type``.
            ip: see ``type``.
            order: ``"desc"``, newest first, by default; or ``"asc"``.
            limit: entries of a page: 0 to 10,000, 100 by default.
            cursor: of the page before, with the same filters.

        Raises:
            TallykeepError: as of :meth:`check`; a filter out of bounds is a RequestError.
        """
        return self._perform(
            _api.query(start_time_ms, end_time_ms, type, action, user_id, ip, order, limit, cursor)
        )

    @contextmanager
    def export(
        self,
        format: Format = "json",
        *,
        csv_escape: bool = True,
        start_time_ms: int | None = None,
        end_time_ms: int | None = None,
        type: str | None = None,
        action: str | None = None,
        user_id: str | None = None,
        ip: str | None = None,
        order: Order | None = None,
    ) -> Iterator[Iterator[bytes]]:
        """Gives all entries that match all filters, as the log has them, in parts of any size:
        ``with client.export("csv") as parts``.

        Args:
            format: ``"json"``, one object; ``"ndjson"``, one entry a line; ``"csv"`` (RFC 4180).
            csv_escape: whether cells that a spreadsheet would run get a ``'`` in front.
            start_time_ms: this and further filters as of :meth:`query`.
            end_time_ms: see :meth:`query`.
            type: see :meth:`query`.
            action: see :meth:`query`.
            user_id: see :meth:`query`.
            ip: see :meth:`query`.
            order: see :meth:`query`.

        Raises:
            TallykeepError: as of :meth:`check`, at the beginning.
            NoAnswerError: while the parts are read, if the export breaks off, or no part comes for
                ``timeout_s``. It is not begun again, for another snapshot would follow.
        """
        operation = _api.export(
            format, csv_escape, start_time_ms, end_time_ms, type, action, user_id, ip, order
        )
        stream = self._perform(operation).stream
        assert stream is not None, "a 200 of a streamed request has its stream"
        try:
            yield _blocking(stream.parts())
        finally:
            _loop.run(stream.close())

    def _reserve(
        self, operation: Operation[tuple[Decision, str | None]]
    ) -> tuple[Decision, Reservation | None]:
        decision, id = self._perform(operation)
        return decision, None if id is None else self.reservation(id)

    def _perform(self, operation: Operation[Result]) -> Result:
        return _loop.run(self._sessions.perform(operation))


def _blocking(parts: AsyncIterator[bytes]) -> Iterator[bytes]:
    async def following() -> bytes | None:
        return await anext(parts, None)

    while (part := _loop.run(following())) is not None:
        yield part
