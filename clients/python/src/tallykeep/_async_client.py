"""The asyncio client. The blocking client delegates its calls to this class."""

from __future__ import annotations

import ssl
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any, Literal, Unpack

from . import _api, _clock, _settings
from ._api import OMITTED, Format, Json
from ._checks import (
    REQUESTS_MAX,
    validate_check,
    validate_checks,
    validate_choice,
    validate_duration,
    validate_limits,
    validate_name,
    validate_time,
)
from ._entry import encode_attached_entry, serialize_entry
from ._names import normalize_identifier
from ._options import check_all_options
from ._reservation import AsyncReservation
from ._session import Session
from .results import (
    Amount,
    AsyncExport,
    AttachedEntry,
    Check,
    Decision,
    Duration,
    EntryCount,
    Fallback,
    FeedPage,
    Filter,
    Limit,
    OnExpiry,
    Page,
    RawCost,
    ReserveResult,
    Term,
    Time,
)


@check_all_options
class AsyncClient:
    """An asyncio client for a tallykeep cluster. Create it once and reuse it: it stores the
    connections, the state of the nodes, and the fallback's counters. A cancelled call ends at once,
    and may or may not be applied. An invalid argument raises a TypeError or ValueError.

    A time, such as ``time_ms``, is a ``datetime`` with a time zone, or milliseconds since the Unix
    epoch. A duration, such as ``window_ms`` or ``wait_s``, is a ``timedelta``, or a number in the
    unit that its name states.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        token: str | None = None,
        timeout_s: float | timedelta = 5.0,
        fallback: Fallback = "local",
        fallback_limit: Limit | Sequence[Limit] | None = None,
        limiter_binding: str | None = None,
        log_binding: str | None = None,
        ssl_context: ssl.SSLContext | None = None,
        renew_reservations: bool = True,
    ) -> None:
        """Creates a client. Does no I/O.

        Args:
            endpoints: the connection string that ``tallykeep tokens create --connection-string``
                prints; by default, the environment variable ``TALLYKEEP_URL``. Or a list of the
                URLs of the nodes, or of a proxy in front of them.
            token: the API token. It overrides the token in a connection string.
            timeout_s: total time for a call, including retries: 0.001 to 600 seconds.
            fallback: how to decide a check if the cluster returns no decision. ``"local"`` counts
                rate limits in this process, and denies a check that consults a metered limit,
                unless that is soft and no cap can apply to it. ``"allow"`` applies no limit or
                block, and bills the usage afterwards, so a cost must still name known limits.
                ``"deny"`` denies every check.
            fallback_limit: the limit that ``"local"`` applies to a type whose policy this client
                has not received yet. If omitted, such checks are denied.
            limiter_binding: the binding of the limiters, if it is not the default binding.
            log_binding: the binding of the audit log, if it is not the default binding.
            ssl_context: replaces the context for ``https`` endpoints, which trusts the CA in the
                connection string, or else the system's CAs.
            renew_reservations: whether a reservation's ``with`` block keeps it from expiring.
        """
        limits = [fallback_limit] if isinstance(fallback_limit, Limit) else fallback_limit
        default_token, ca = None, None
        if isinstance(endpoints, str | None):
            endpoints, default_token, ca = _settings.parse_connection_string(endpoints)
        urls = _settings.parse_endpoints(endpoints)
        if ssl_context is None and any(url.startswith("https:") for url in urls):
            # Create it once rather than per connection, because it reads the system's certificates.
            ssl_context = _settings.create_ssl_context(ca)
        settings = _settings.Settings(
            endpoints=urls,
            token=_settings.validate_token(default_token if token is None else token),
            timeout_s=_settings.validate_timeout(timeout_s),
            fallback=validate_choice("fallback", fallback, Fallback),
            fallback_limits=None if limits is None else validate_limits(limits),
            limiter_binding=_settings.encode_binding("limiter_binding", limiter_binding),
            log_binding=_settings.encode_binding("log_binding", log_binding),
            ssl_context=ssl_context,
            renew_reservations=renew_reservations,
        )
        self._session = Session(settings)

    def set_token(self, token: str) -> None:
        """Replaces the API token. A request that was already sent keeps the old token."""
        self._session.settings.token = _settings.validate_token(token)

    async def close(self) -> None:
        """Commits what running ``with`` blocks have recorded, sends pending commits and usage, and
        closes the connections. The client cannot be used again. A block from :meth:`reservation`
        only stops renewing, and still commits if it succeeds.
        """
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
        requests: Amount | None = None,
        window_ms: Duration | None = None,
        limits: Sequence[Limit] | None = None,
        cost: RawCost = 1,
        entry: AttachedEntry | None = None,
        wait_s: float | timedelta = 0,
        idempotency_key: str | None = None,
    ) -> Decision:
        """Counts a request against the limiter ``type:identifier``, or ``identifier`` alone. If the
        cluster returns no decision, the ``fallback`` decides, and ``counted`` is false. A denial is
        false, as in ``if not client.check(...)``.

        Args:
            identifier: the client whose request is counted. It may be untrusted input: if it is
                empty, over 512 bytes, contains control characters or is not a string, it is counted
                under a derived name, such as ``"7"`` for 7 and ``"-"`` for None.
            type: a name that you choose, 1 to 512 bytes. Each window has a counter of its own.
            requests: number of requests allowed per window: 0 to 2^53-1. If this, ``window_ms`` and
                ``limits`` are omitted, the cluster's policy for ``type`` applies
                (``tallykeep policy``).
            window_ms: length of the window: 1 to 34,560,000,000 (400 days).
            limits: 1 to 8 limits with different names or windows, instead of ``requests`` and
                ``window_ms``. The request is counted in all of them, or in none.
            cost: number of requests to count: 0 to 2^53-1, or a number for each limit name, such as
                ``{"tokens": 1800}``. Omitted limits count 1, unless they are metered. With 0, the
                decision only shows whether a request would be allowed. A fraction is rounded up.
                The check is denied if the cost is negative, not a number, higher than its limit and
                credits, or names an unknown limit. The logger ``tallykeep`` says why, at most every
                10 s. A single number applies to every limit.
            entry: an audit entry that is stored together with the cost, exactly once, if that is
                counted, such as ``{"details": {"model": "large"}}``. The cluster adds the billed
                amounts as ``_billed``, and cuts the entry to 4 KiB.
            wait_s: how long a denied call waits for its turn. It then returns the latest denial, or
                does so earlier if waiting cannot help. Not allowed with ``idempotency_key``.
            idempotency_key: calls with the same key and the same arguments are applied once. By
                default, each call generates its own key and uses it for its retries.

        Raises:
            RequestError: the cluster rejected the request. The code is ``metered_policy`` if the
                check has its own limits, although the policy for ``type`` has a metered limit.
            ProtocolError: the server at the endpoint is not tallykeep.
        """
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
            return await self._session.wait_for_turn(
                self._session.check, check, idempotency_key, wait_s
            )
        return await self._session.check(check, idempotency_key)

    async def check_all(
        self,
        checks: Sequence[Check],
        *,
        wait_s: float | timedelta = 0,
        idempotency_key: str | None = None,
    ) -> Decision:
        """Counts 1 to 16 checks atomically: all of them, or none if any is denied or invalid. They
        may have different identifiers and types. The result contains the decision of each in
        ``results``. Other arguments and errors as for :meth:`check`.
        """
        atomic = _api.check_all(validate_checks(checks, self._session.settings.log_binding))
        return (await self._decide(atomic, idempotency_key, wait_s))[0]

    async def charge(
        self,
        identifier: object,
        type: str | None = None,
        *,
        requests: Amount | None = None,
        window_ms: Duration | None = None,
        limits: Sequence[Limit] | None = None,
        cost: RawCost = 1,
        time_ms: Time | None = None,
        entry: AttachedEntry | None = None,
        idempotency_key: str | None = None,
    ) -> Decision:
        """Like :meth:`check`, but always counts the whole ``cost``, even beyond the limit:
        ``allowed`` is always true. Use it for a cost that is known only afterwards. Checks are then
        denied until capacity is available again.

        With ``time_ms``, up to 35 days back, it counts only in metered limits, at that time.

        A charge has no fallback, and raises an OutageError if the cluster returns no result. The
        cost may then have been counted, so retry with the same ``idempotency_key``. A cost that is
        negative, is not a number or names an unknown limit raises a ValueError. Other arguments and
        errors as for :meth:`check`.
        """
        check = validate_check(
            identifier,
            type,
            requests,
            window_ms,
            limits,
            cost,
            entry=entry,
            log_binding=self._session.settings.log_binding,
        )
        return await self._session.charge(_api.charge(check, time_ms), idempotency_key)

    async def refund(
        self,
        identifier: object,
        type: str | None = None,
        *,
        amount: Amount | Mapping[str, Amount],
        time_ms: Time | None = None,
        entry: AttachedEntry | None = None,
        idempotency_key: str | None = None,
    ) -> Json:
        """Refunds requests that :meth:`check` or :meth:`charge` counted, but never more than were
        counted. Windows do not change. Without the scope ``billing``, a refund that would lower a
        bill changes nothing, and raises a RequestError: name only the unmetered limits then.

        Returns the response of ``POST /refund``. ``refunded`` is the number of refunded requests,
        or the largest such number if there are several limits. If metered limits were refunded,
        ``metered`` has the ``overage``, ``credits`` and ``allowance`` that each returned, by name.
        ``expired`` and ``revoked`` are the parts of ``credits`` that cannot be used again, and
        ``unrefunded`` is what stays billed because the refund reached a bound.

        ``amount`` is the number of requests to refund in each limit: 0 to 2^53-1, or a number for
        each limit name, such as ``{"tokens": 300}``. Omitted limits get no refund. A single number
        is rejected if it would lower several metered limits. With
        ``time_ms``, up to 35 days back, only metered limits are refunded, in the period of that
        time. Like all billing calls, this one raises a ValueError if ``identifier`` is empty or
        None. Other arguments and errors as for :meth:`charge`.
        """
        attached = encode_attached_entry(entry, self._session.settings.log_binding)
        request = _api.refund(identifier, type, amount, time_ms, attached, idempotency_key)
        return await self._session.execute(request)

    async def reserve(
        self,
        identifier: object,
        type: str | None = None,
        *,
        requests: Amount | None = None,
        window_ms: Duration | None = None,
        limits: Sequence[Limit] | None = None,
        cost: RawCost = 1,
        ttl_ms: Duration = 60_000,
        on_expiry: OnExpiry = "release",
        wait_s: float | timedelta = 0,
        idempotency_key: str | None = None,
    ) -> ReserveResult[AsyncReservation]:
        """Counts a request like :meth:`check`, before its real cost is known. Returns the decision
        and, if the request is allowed, its reservation. ``cost`` is an estimate, which
        :meth:`AsyncReservation.commit` replaces. A limit may have the algorithm ``"concurrency"``:
        the request then counts until it is committed or released.

        Unless it is settled, extended or in a ``with`` block, the reservation expires after
        ``ttl_ms``, 1 to 86,400,000 (a day), or up to an eighth later. If ``on_expiry`` is
        ``"release"``, its cost is then refunded, and with ``"charge"`` it stays counted.

        A cancelled call releases its reservation, unless it has an ``idempotency_key``: repeating
        the call then returns that reservation. Other arguments and errors as for :meth:`check`.
        """
        check = validate_check(identifier, type, requests, window_ms, limits, cost)
        atomic = _api.reserve(check, ttl_ms, on_expiry)
        decision, reservation = await self._decide(atomic, idempotency_key, wait_s)
        return ReserveResult((decision.results or [decision])[0], reservation)

    async def reserve_all(
        self,
        checks: Sequence[Check],
        *,
        ttl_ms: Duration = 60_000,
        on_expiry: OnExpiry = "release",
        wait_s: float | timedelta = 0,
        idempotency_key: str | None = None,
    ) -> ReserveResult[AsyncReservation]:
        """Like :meth:`reserve`, for several checks that are counted atomically, as by
        :meth:`check_all`. They share one reservation.
        """
        atomic = _api.reserve(
            validate_checks(checks, self._session.settings.log_binding), ttl_ms, on_expiry
        )
        return await self._decide(atomic, idempotency_key, wait_s)

    async def _decide(
        self, atomic: _api.Atomic, key: str | None, wait_s: float | timedelta
    ) -> ReserveResult[AsyncReservation]:
        if wait_s:
            return await self._session.wait_for_turn(self._decide_once, atomic, key, wait_s)
        return await self._decide_once(atomic, key)

    async def _decide_once(
        self, atomic: _api.Atomic, key: str | None
    ) -> ReserveResult[AsyncReservation]:
        sent_s = _clock.monotonic()
        decision, held = await self._session.check_atomically(atomic, key)
        if held is None or atomic.ttl_ms is None:
            return ReserveResult(decision, None)
        reservation = AsyncReservation(self._session, held, atomic.checks)
        reservation._renewal.set_expiry(sent_s, atomic.ttl_ms)
        return ReserveResult(decision, reservation)

    def reservation(self, id: str) -> AsyncReservation:
        """Returns a handle to an existing reservation, such as a queued job's. Does no I/O.

        Put each run of the job in a ``with`` block of its own handle. The block first confirms the
        reservation, or raises :class:`ReservationError`. It commits only if it ends normally, and
        otherwise leaves the reservation open: release it after the final failure.
        """
        return AsyncReservation(self._session, validate_name("id", id))

    async def reset(
        self,
        identifier: object,
        type: str | None = None,
        *,
        limit: str = OMITTED,
        idempotency_key: str | None = None,
    ) -> bool:
        """Resets a limiter's unmetered counters, or those named ``limit``, in the cluster and in
        this process. Returns true if the cluster had a count. With a ``type``, an IP address is
        also reset under the identifier that :func:`network_of` returns for it.

        Arguments as for :meth:`check`, errors as for :meth:`charge`.
        """
        request = _api.reset(identifier, type, limit, idempotency_key)
        name = None if limit is OMITTED else limit
        self._session.fallback.reset(type, normalize_identifier(identifier), name)
        return await self._session.execute(request)

    async def query_usage(
        self, /, identifier: object = OMITTED, type: str = OMITTED, **query: Any
    ) -> Json:
        """Returns one page of ``GET /usage``, for all identifiers if ``identifier`` is omitted. The
        manual lists the names in ``query``.
        """
        request = _api.list_accounts("/usage", "periods", identifier, type, query)
        return await self._session.execute(request)

    async def grant(
        self,
        identifier: object,
        type: str,
        *,
        limit: str,
        id: object,
        amount: Amount,
        expires_time_ms: Time | None = None,
    ) -> Json:
        """Grants credits for a metered limit, once for each ``id``, and returns the grant. An
        ``id`` that is not a string, such as a UUID, is spelled like an identifier. A bool, NaN or
        an infinity raises a ValueError.
        """
        fields: Json = {"limit": limit, "id": id, "amount": amount}
        if expires_time_ms is not None:
            fields["expiresTime"] = validate_time("expires_time_ms", expires_time_ms)
        request = _api.change_account("/grants", identifier, type, **fields)
        return await self._session.execute(request)

    async def revoke_grant(
        self, identifier: object, type: str, *, id: object, amount: Amount = 0
    ) -> Json:
        """Lowers a grant to ``amount``, and returns the grant. Its field ``removed`` is the number
        of credits that it lost, which excludes those that were already used.
        """
        request = _api.change_account("/grants/revoke", identifier, type, id=id, amount=amount)
        return await self._session.execute(request)

    async def list_grants(
        self,
        identifier: object = OMITTED,
        type: str = OMITTED,
        *,
        limit: int | None = None,
        cursor: str | None = None,
    ) -> Json:
        """Returns one page of the ``grants`` that have a balance, for all identifiers if
        ``identifier`` is omitted. An identifier's grants are on one page, in the order of use.
        ``limit`` is the page size. Every page but the last has a ``cursor``, even if it is empty.
        """
        query = {"limit": limit, "cursor": cursor}
        request = _api.list_accounts("/grants", "grants", identifier, type, query)
        return await self._session.execute(request)

    async def get_terms(self, identifier: object, type: str) -> Json:
        """Returns an identifier's ``plan``, ``pendingPlan``, ``overrides``, ``block`` and
        ``billingPeriod``, and the ``limits`` that result from them. Its spending caps, if any, are
        in ``caps``, such as ``{"tokens": {"overage": 1500, "expiresTime": None}}``. An ``overage``
        can be ``"unlimited"``.
        """
        return await self._session.execute(_api.get_terms(identifier, type))

    async def change_terms(
        self,
        identifier: object,
        type: str,
        *,
        plan: str = OMITTED,
        pending_plan: Mapping[str, Any] = OMITTED,
        billing_period: Mapping[str, Any] = OMITTED,
        overrides: Mapping[str, Any] = OMITTED,
        block: Mapping[str, Any] = OMITTED,
        remove: Sequence[Term] = OMITTED,
        remove_overrides: Sequence[str] = OMITTED,
        remove_caps: Sequence[str] = OMITTED,
        confirm: bool = False,
    ) -> Json:
        """Sets or removes some terms of an identifier, atomically, and leaves the others unchanged.
        Returns the result as :meth:`get_terms` does. The token needs the scope ``billing``, or
        ``admin`` for overrides and blocks under a policy without a metered limit.

        Args:
            identifier: see :meth:`refund`.
            type: the type of the policy.
            plan: the plan that applies from now on.
            pending_plan: a later change of plan, such as ``{"plan": "free", "time": time_ms}``.
                Without ``time``, it happens at the end of the period. Without ``plan``, the
                policy's own limits apply from then on.
            billing_period: when the identifier's periods begin: an ``anchorTime``, a ``timeZone``
                or both. The time is rounded down to the second, so ``datetime.now(UTC)`` starts a
                period now.
            overrides: changes by limit name, such as ``{"tokens": {"requests": 5000}}``, each with
                an optional ``expiresTime``. ``"overage"`` caps a soft metered limit's overage: it
                is a number, or ``"unlimited"`` to remove the cap of the plan or the policy. This
                spending cap takes the override's ``expiresTime``, but is a term of its own:
                replacing or removing the override leaves it in place.
            block: denies all requests: ``{}``, or ``{"expiresTime": time_ms}``.
            remove: any of ``"plan"``, ``"pendingPlan"``, ``"billingPeriod"`` and ``"block"``.
            remove_overrides: the names of the limits whose overrides to remove.
            remove_caps: the names of the limits whose spending caps to remove, so that those of
                the plan or the policy apply again.
            confirm: allows a change of the billing period that ends an open metered period, or an
                override that makes a permanent spending cap temporary, makes a hard limit soft, or
                enforces a concurrency limit.

        Errors as for :meth:`charge`. None raises a ValueError: to remove a term, use ``remove``.
        The call is safe to repeat.
        """
        fields: Json = {"plan": plan, "pending_plan": pending_plan, "overrides": overrides}
        fields |= {"billing_period": billing_period, "block": block, "remove_caps": remove_caps}
        fields |= {"remove": remove, "remove_overrides": remove_overrides, "confirm": confirm}
        request = _api.change_account("/terms", identifier, type, **fields)
        return await self._session.execute(request)

    async def log(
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
        """Logs an entry, and returns its id once it is durable on a majority of the nodes.

        Args:
            type: the category of the event. Like ``action``, it must not be empty.
            action: what was done.
            user_id: who did it. Like ``ip`` and ``tenant``, it is spelled like an identifier if it
                is not a string, such as ``"7"`` for 7.
            ip: the address from which it was done.
            tenant: the customer that owns the entry.
            details: any other data. Keys and values that JSON cannot represent become text: ISO
                8601 for dates and times, ``repr`` for exceptions and bytes, and otherwise ``str``.
            extra_fields: additional top-level fields. ``timestamp`` and ``id`` are stored as
                ``client_time`` and ``client_id``.
            idempotency_key: see :meth:`check`.

        No text in ``user_id``, ``ip``, ``details`` and ``extra_fields`` can keep the entry out of
        the log. Values that cannot be stored are escaped or truncated, and listed in ``altered``.

        Errors as for :meth:`charge`. A ``type`` or ``action`` that is None, a number or a container
        raises a TypeError. An empty one, or an extra field that duplicates an argument, raises a
        ValueError.
        """
        json = serialize_entry(type, action, user_id, ip, details, extra_fields, tenant)
        return await self._session.log(json, idempotency_key)

    async def query(
        self, *, limit: int | None = None, cursor: str | None = None, **filters: Unpack[Filter]
    ) -> Page:
        """Returns one page of the entries that match all filters (:class:`Filter`): at most
        ``limit`` entries, 0 to 10,000, and 100 by default. ``cursor`` is that of the previous page,
        which must have used the same filters.

        Errors as for :meth:`charge`. An unknown filter raises a TypeError that lists the known
        ones. None, an empty list or a naive ``datetime`` raises a ValueError.
        """
        return await self._session.execute(_api.query(filters, limit, cursor))

    async def count(
        self,
        *,
        by: str | None = None,
        interval_ms: Duration | None = None,
        sum: str | None = None,
        **filters: Unpack[Filter],
    ) -> EntryCount:
        """Counts all entries that match all filters (:class:`Filter`, without ``order``).

        Args:
            by: groups by a field, such as ``"userId"`` or ``"details.model"``.
            interval_ms: groups by intervals of this length, which are aligned to the Unix epoch.
            sum: adds up the whole numbers at this path, such as ``"_billed.amounts.tokens"``.
            **filters: see :class:`Filter`.

        Errors as for :meth:`query`.
        """
        options: Json = {"by": by, "sum": sum}
        if interval_ms is not None:
            options["intervalMs"] = validate_duration("interval_ms", interval_ms, 1, REQUESTS_MAX)
        pages: list[Json] = []
        cursor = None
        while not pages or (cursor := pages[-1].get("cursor")):
            pages.append(await self._session.execute(_api.count(filters, options, cursor)))
        return _api.add_counts(pages)

    async def read_feed(
        self,
        *,
        cursor: str | None = None,
        start: Literal["oldest", "now"] | None = None,
        limit: int | None = None,
        wait_ms: Duration = 0,
        **filters: Unpack[Filter],
    ) -> FeedPage:
        """Returns the next entries that match all filters (:class:`Filter`, without ``order``), in
        commit order. The feed continues at the ``cursor`` of the previous page, or else begins at
        ``start``, by default the oldest entry. A page has at most ``limit`` entries, 1 to 10,000.
        If there are none, the call waits for up to ``wait_ms``, 0 to 30,000, which extends the
        timeout.

        Errors as for :meth:`query`. A RequestError has the code ``cursor_expired`` or
        ``foreign_cursor`` if the feed cannot continue at the cursor.
        """
        return await self._session.execute(_api.read_feed(filters, cursor, start, limit, wait_ms))

    @asynccontextmanager
    async def export(
        self,
        format: Format = "json",
        *,
        csv_escape: bool = True,
        archive: bool = False,
        **filters: Unpack[Filter],
    ) -> AsyncIterator[AsyncExport]:
        """Streams all entries that match all filters, exactly as stored, in chunks of any size:
        ``async with client.export("csv") as parts``.

        Args:
            format: ``"json"``, one object; ``"ndjson"``, one entry per line; ``"csv"`` (RFC 4180).
            csv_escape: whether to prefix cells that a spreadsheet would execute with ``'``.
            archive: whether to include archived entries, and export oldest first. Requires both
                times, and a token without a tenant. A chunk may take an hour. If a file is corrupt,
                the export fails after a line that begins with ``error:`` and names the day.
            **filters: see :class:`Filter`.

        Raises:
            TallykeepError: see :meth:`charge`. Raised when the export starts.
            NoResponseError: the export is interrupted, or no chunk arrives for ``timeout_s``. It is
                not retried, because a retry would read a different snapshot.
        """
        request = _api.export(filters, format, csv_escape, archive)
        timeout_s = _api.ARCHIVE_STALL_S if archive else self._session.timeout_s
        stream = await self._session.execute(request)

        async def parts() -> AsyncIterator[bytes]:
            while part := await stream.connection.read(timeout_s):
                yield part

        try:
            yield AsyncExport(parts(), stream.archived_until_ms, stream.expired_until_ms)
        finally:
            stream.connection.abort()
