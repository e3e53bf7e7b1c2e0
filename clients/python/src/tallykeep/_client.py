"""The blocking client. It runs the calls of :class:`AsyncClient` on a background event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import timedelta
from functools import wraps
from typing import Any, Concatenate, ParamSpec, TypeVar, Unpack

from . import _api, _loop
from ._async_client import AsyncClient
from ._checks import validate_check
from ._entry import serialize_entry
from ._options import check_all_options
from ._reports import log_unsettled
from ._reservation import AsyncReservation
from .results import (
    Amount,
    AttachedEntry,
    Decision,
    Duration,
    Export,
    Filter,
    Limit,
    RawCost,
    ReserveResult,
)

P = ParamSpec("P")
T = TypeVar("T")
_Call = Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]
_Method = Callable[Concatenate[Any, P], T]


def _blocking(call: _Call[P, T], *, is_cancellable: bool = True) -> _Method[P, T]:
    @wraps(call)
    def method(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return _loop.run(call(self._inner, *args, **kwargs), is_cancellable=is_cancellable)

    return method


def _blocking_reserve(
    call: _Call[P, ReserveResult[AsyncReservation]],
) -> _Method[P, ReserveResult[Reservation]]:
    @wraps(call)
    def method(self: Any, /, *args: Any, **kwargs: Any) -> ReserveResult[Reservation]:
        made: list[ReserveResult[AsyncReservation]] = []

        async def reserve() -> None:
            made.append(await call(self._inner, *args, **kwargs))

        async def release() -> None:
            if made and made[0][1] is not None and kwargs.get("idempotency_key") is None:
                await made[0][1].release()

        loop = _loop.start()
        try:
            _loop.run(reserve())
        except BaseException:
            # The wait may have been interrupted too late to cancel the call.
            asyncio.run_coroutine_threadsafe(release(), loop)
            raise
        decision, inner = made[0]
        return ReserveResult(decision, None if inner is None else Reservation(inner))

    return method


def _with_signature(init: _Method[P, None]) -> Callable[[Callable[..., None]], _Method[P, None]]:
    return wraps(init)


@check_all_options
class Reservation:
    """The blocking version of :class:`tallykeep.AsyncReservation`."""

    def __init__(self, inner: AsyncReservation) -> None:
        """Internal. Use :meth:`Client.reserve` to create a reservation."""
        self._inner = inner

    @property
    def id(self) -> str:
        """The id, or an OutageError. See :attr:`tallykeep.AsyncReservation.id`."""
        return self._inner.id

    commit = _blocking(AsyncReservation.commit, is_cancellable=False)
    release = _blocking(AsyncReservation.release, is_cancellable=False)
    extend = _blocking(AsyncReservation.extend)

    def record(self, cost: RawCost, *, entry: AttachedEntry | None = None) -> None:
        """Notes the total cost so far. See :meth:`tallykeep.AsyncReservation.record`."""
        self._inner.record(cost, entry=entry)

    def __enter__(self) -> Reservation:
        if self._inner._is_from_id:
            _loop.run(self._inner._begin_job_run())
        self._inner._open_block(_loop.start())
        return self

    def __exit__(self, raised: type[BaseException] | None, *_: object) -> None:
        try:
            _loop.run(self._inner.__aexit__(raised), is_cancellable=False)
        except _loop.DeadlockError as error:
            if self._inner._close_block(failed=raised is not None):
                log_unsettled(self._inner._build_final_commit(failed=raised is not None), error)


@check_all_options
class Client:
    """The blocking version of :class:`tallykeep.AsyncClient`. Threads may share an instance. After
    a fork, the child has its own connections and counters.
    """

    @_with_signature(AsyncClient.__init__)
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._inner = AsyncClient(*args, **kwargs)
        self._session = self._inner._session

    close = _blocking(AsyncClient.close)
    check_all = _blocking(AsyncClient.check_all)
    charge = _blocking(AsyncClient.charge)
    refund = _blocking(AsyncClient.refund)
    reserve = _blocking_reserve(AsyncClient.reserve)
    reserve_all = _blocking_reserve(AsyncClient.reserve_all)
    reset = _blocking(AsyncClient.reset)
    query_usage = _blocking(AsyncClient.query_usage)
    grant = _blocking(AsyncClient.grant)
    revoke_grant = _blocking(AsyncClient.revoke_grant)
    list_grants = _blocking(AsyncClient.list_grants)
    get_terms = _blocking(AsyncClient.get_terms)
    change_terms = _blocking(AsyncClient.change_terms)
    query = _blocking(AsyncClient.query)
    count = _blocking(AsyncClient.count)
    read_feed = _blocking(AsyncClient.read_feed)

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def set_token(self, token: str) -> None:
        """Replaces the API token. See :meth:`tallykeep.AsyncClient.set_token`."""
        self._inner.set_token(token)

    def check(
        self,
        identifier: object,
        type: str | None = None,
        *,
        requests: Amount | None = None,
        window_ms: Duration | None = None,
        limits: Sequence[Limit] | None = None,
        cost: RawCost = 1,
        entry: AttachedEntry | None = None,
        wait_s: float | timedelta = 0,
        idempotency_key: str | None = None,
    ) -> Decision:
        """Counts a request against a limiter. See :meth:`tallykeep.AsyncClient.check`."""
        check = validate_check(
            identifier,
            type,
            requests,
            window_ms,
            limits,
            cost,
            is_strict=True,
            entry=entry,
            log_binding=self._session.settings.log_binding,
        )
        if wait_s:
            session = self._session
            return _loop.run(session.wait_for_turn(session.check, check, idempotency_key, wait_s))
        return self._session.check_blocking(check, idempotency_key)

    check.__doc__ = AsyncClient.check.__doc__

    def reservation(self, id: str) -> Reservation:
        """Returns a handle to a reservation. See :meth:`tallykeep.AsyncClient.reservation`."""
        return Reservation(self._inner.reservation(id))

    def log(
        self,
        type: object,
        action: object,
        *,
        user_id: object = None,
        ip: object = None,
        tenant: object = None,
        details: Mapping[Any, Any] | None = None,
        extra_fields: Mapping[Any, Any] | None = None,
        idempotency_key: str | None = None,
    ) -> str:
        """Logs an entry, and returns its id. See :meth:`tallykeep.AsyncClient.log`."""
        # Serialize in the caller's thread, because that may run arbitrary application code.
        json = serialize_entry(type, action, user_id, ip, details, extra_fields, tenant)
        return _loop.run(self._session.log(json, idempotency_key))

    log.__doc__ = AsyncClient.log.__doc__

    @contextmanager
    def export(
        self,
        format: _api.Format = "json",
        *,
        csv_escape: bool = True,
        archive: bool = False,
        **filters: Unpack[Filter],
    ) -> Iterator[Export]:
        """Streams matching entries in chunks. See :meth:`tallykeep.AsyncClient.export`."""
        request = _api.export(filters, format, csv_escape, archive)
        timeout_s = _api.ARCHIVE_STALL_S if archive else self._session.timeout_s
        stream = _loop.run(self._session.execute(request))
        try:
            chunks = iter(lambda: _loop.run(stream.connection.read(timeout_s)), b"")
            yield Export(chunks, stream.archived_until_ms, stream.expired_until_ms)
        finally:
            _loop.start().call_soon_threadsafe(stream.connection.abort)
