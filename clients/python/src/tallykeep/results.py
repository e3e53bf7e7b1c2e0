"""The argument and result types of the clients."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from typing import Any, Generic, Literal, NamedTuple, TypedDict, TypeVar
from zoneinfo import ZoneInfo

from ._options import check_all_options

Algorithm = Literal["fixed-window", "sliding-window", "token-bucket", "concurrency"]
Period = Literal["day", "week", "month", "year"]
OnExpiry = Literal["release", "charge"]
Fallback = Literal["local", "allow", "deny"]
Reason = Literal["blocked", "insufficient_credits", "rate_limited", "open_reservations", "outage"]
Term = Literal["plan", "pendingPlan", "billingPeriod", "block"]
Time = datetime | float | Decimal
"""A ``datetime`` with a time zone, or milliseconds since the Unix epoch. It is rounded down."""
Duration = int | Decimal | timedelta
"""A whole number of milliseconds, or a ``timedelta``, which is rounded up to one."""
Amount = int | Decimal
"""A whole number."""
RawCost = float | Decimal | Fraction | Mapping[str, float | Decimal | Fraction]
"""A number, or a number for each limit name. Fractions are rounded up."""
AttachedEntry = Mapping[str, Any]
"""An audit entry that is stored together with a bill. The keys ``type``, ``action``, ``user_id``,
``ip``, ``tenant`` and ``details`` are the arguments of :meth:`AsyncClient.log`, but all optional.
"""

Handle = TypeVar("Handle")


@check_all_options
@dataclass(frozen=True)
class Limit:
    """A rate limit: the number of requests allowed per ``window_ms``, per ``period``, or at the
    same time if the ``algorithm`` is ``"concurrency"``.
    """

    requests: Amount
    """Number of requests allowed: 0 to 2^53-1. With 0, all requests are denied."""
    window_ms: Duration | None = None
    """Length of the window: 1 to 34,560,000,000 (400 days)."""
    algorithm: Algorithm = "fixed-window"
    """How requests are counted. Only reservations can use ``"concurrency"``."""
    burst: Amount | None = None
    """Maximum requests that a token bucket allows at once: 1 to 2^53-1, default ``requests``."""
    name: str | None = None
    """The limit's name: 1 to 64 bytes. Limits with different names are counted separately."""
    period: Period | None = None
    """A calendar day, week, month or year as a fixed window, instead of ``window_ms``."""
    time_zone: str | ZoneInfo | None = None
    """The time zone of the ``period``, such as ``"Europe/Berlin"``. The default is UTC."""
    anchor_day: int | None = None
    """The ``period``'s first day: 1 to 31 of a month, or 1 (Monday) to 7 of a week; default 1."""
    anchor_time_ms: Time | None = None
    """Instead of ``anchor_day``: a time at which a period begins, rounded down to the second."""
    soft: bool = False
    """Whether the limit only counts, and sets ``would_deny`` instead of denying a request."""


@check_all_options
@dataclass(frozen=True)
class Check:
    """A check in an atomic batch. The fields are the arguments of :meth:`AsyncClient.check`."""

    identifier: object
    type: str | None = None
    requests: Amount | None = None
    window_ms: Duration | None = None
    limits: Sequence[Limit] | None = None
    cost: RawCost = 1
    entry: AttachedEntry | None = None


class _Verdict:
    __slots__ = ()
    allowed: bool
    retry_after_ms: int | None

    def __bool__(self) -> bool:
        return self.allowed

    @property
    def retry_after_s(self) -> int | None:
        """``retry_after_ms``, rounded up to the whole seconds of a ``Retry-After`` header."""
        return None if self.retry_after_ms is None else -(-self.retry_after_ms // 1000)


@dataclass(frozen=True, slots=True)
class LimitDecision(_Verdict):
    """The decision for one limit of a check. See :class:`Decision`."""

    name: str | None
    """The limit's name, or None if it has no name."""
    limit: int
    """Maximum number of requests allowed at once."""
    allowed: bool
    remaining: int
    reset_time_ms: int
    retry_after_ms: int | None = None
    balance: int | None = None
    soft: bool = False
    """Whether the limit is soft and has no cap. It then allows every request."""
    would_deny: bool = False
    reason: Reason | None = None
    held: int | None = None
    """The amount of a metered limit in open reservations, including this call's own."""
    skipped: bool = False
    """Whether the limit took no part in the decision. Such limits are listed last, as allowed."""
    overage_cap: int | None = None
    """The cap on a soft metered limit's overage in a period. ``remaining`` includes its rest."""
    overage: int | None = None
    """The overage that is billed in this period, if there is an ``overage_cap``."""


@dataclass(frozen=True, slots=True)
class Decision(_Verdict):
    """The decision for a check, or for an atomic batch of checks. A denial is false."""

    allowed: bool
    remaining: int
    """Number of additional requests that would be allowed now. 0 under the fallback "allow"."""
    reset_time_ms: int
    """When the full limit is available again, in milliseconds since the Unix epoch."""
    retry_after_ms: int | None = None
    """How long to wait before a retry. None if allowed, or if waiting cannot help."""
    limits: tuple[LimitDecision, ...] = ()
    """The decision for each limit, if the check has several, a soft one or a metered one. The other
    fields ignore soft and skipped limits. They describe the limit with the longest wait or, if the
    request is allowed, with the fewest remaining requests.
    """
    would_deny: bool = False
    """Whether the request was allowed only because an unmetered limit is soft."""
    results: tuple[Decision, ...] = ()
    """The decision for each check of an atomic batch. If any is denied, none is counted. The other
    fields then describe the check with the longest wait or, if all are allowed, with the fewest
    remaining requests.
    """
    counted: bool = True
    """False if the client's ``fallback`` decided, or if no limit could ever allow the cost."""
    balance: int | None = None
    """The free prepaid credits of a metered limit with a period; the fewest of several limits."""
    limit: int | None = None
    """The size of the limit that the other fields describe, or None if no limit was applied."""
    reason: Reason | None = None
    """Why the request was denied, or None if it was allowed. The cluster names the first that
    applies of ``"blocked"``, ``"insufficient_credits"``, ``"rate_limited"`` and
    ``"open_reservations"``. A denial by the client's ``fallback`` has ``"outage"``. A newer cluster
    may name other reasons.
    """


class ReserveResult(NamedTuple, Generic[Handle]):
    """A decision and, if the request is allowed, its reservation. A denial is false."""

    decision: Decision
    reservation: Handle | None

    def __bool__(self) -> bool:
        return self.decision.allowed


@dataclass(frozen=True)
class Entry:
    """An entry of the audit log.

    Numbers in ``details``, ``client_time``, ``client_id`` and ``extra_fields`` are parsed by
    ``json.loads``: integers are exact, and other numbers are ``float``. An integer of more than
    4,300 digits is a ``decimal.Decimal``. An export preserves the original notation.
    """

    id: str
    """A UUIDv7, which sorts in the order of the log."""
    timestamp_ms: int
    """When the entry was logged, on the cluster's clock, in milliseconds since the Unix epoch."""
    type: str
    action: str
    details: Mapping[str, Any] = field(default_factory=dict)
    user_id: str | None = None
    ip: str | None = None
    client_time: Any = None
    """The ``timestamp`` field that the client submitted, which never replaces the log's own."""
    client_id: Any = None
    """The ``id`` field that the client submitted, which never replaces the log's own."""
    extra_fields: Mapping[str, Any] = field(default_factory=dict)
    """The additional top-level fields, in the order in which the client sent them."""
    written_by: str | None = None
    """The id of the token that wrote the entry, if the cluster requires tokens."""

    @property
    def tenant(self) -> str | None:
        """The customer that owns the entry. It is also in ``extra_fields``."""
        tenant = self.extra_fields.get("tenant")
        return tenant if isinstance(tenant, str) else None


class Exclusions(TypedDict, total=False):
    """Omits the entries that have any of these values. An entry that lacks the field is kept."""

    type: object
    action: object
    user_id: object
    ip: object
    tenant: object
    written_by: object
    details: Mapping[Any, object]


class Filter(TypedDict, total=False):
    """Selects the entries of a query or an export. Strings are case-sensitive. A list contains 1 to
    100 alternatives, of which an entry must match one. None is rejected: omit the filter instead.
    Other values, such as UUIDs, match the text that :meth:`AsyncClient.log` stores for them.
    """

    start_time_ms: Time
    """Start of the time range. Both ends are inclusive."""
    end_time_ms: Time
    type: object
    action: object
    type_prefix: object
    """The beginning of the type. With ``type``, an entry must match one of the two."""
    action_prefix: object
    """The beginning of the action. With ``action``, an entry must match one of the two."""
    user_id: object
    ip: object
    tenant: object
    written_by: object
    """The id of the token that wrote the entry."""
    contains: object
    """A substring of any string or number in the entry: 1 to 512 bytes."""
    ignore_case: bool
    """Whether ``contains`` ignores case."""
    details: Mapping[Any, object]
    """Required values, keyed by their path in ``details``, such as ``{"order.id": 17}``."""
    exclude: Exclusions
    order: Literal["desc", "asc"]
    """The sort order. The default, ``"desc"``, returns the newest entries first."""


@dataclass(frozen=True)
class Page:
    """One page of query results."""

    entries: tuple[Entry, ...]
    cursor: str | None = None
    """The cursor for the next page, or None on the last page. An empty page can still have one."""
    archived_until_ms: int | None = None
    """Entries up to this time may exist only in the archive. None unless the query reaches it."""
    expired_until_ms: int | None = None
    """Entries up to this time may have expired. None unless the query reaches it."""
    denials_left_out: int = 0
    """In ``tallykeep.denials``: the denials in the time range that the record has left out."""


@dataclass(frozen=True)
class GroupCount:
    """The entries that have one value, in one interval."""

    time_ms: int | None
    """The start of the interval. None without ``interval_ms``."""
    value: str | float | bool | None
    """The value of the field ``by``. None for the entries that have none."""
    count: int
    sum: int
    """The exact sum. It is 0 without the argument ``sum``."""
    unsummed: int
    """The number of entries that have no whole number at the path ``sum``."""


@dataclass(frozen=True)
class EntryCount:
    """The totals of all ``groups``. The last fields state what may be missing, as in a page."""

    count: int
    sum: int
    unsummed: int
    groups: tuple[GroupCount, ...]
    archived_until_ms: int | None
    expired_until_ms: int | None
    denials_left_out: int


@dataclass(frozen=True)
class Export(Iterator[bytes]):
    """The chunks of an export. The times state what it may lack, like those of a :class:`Page`."""

    _chunks: Iterator[bytes]
    archived_until_ms: int | None
    expired_until_ms: int | None

    def __next__(self) -> bytes:
        return next(self._chunks)


@dataclass(frozen=True)
class AsyncExport(AsyncIterator[bytes]):
    """The asynchronous form of :class:`Export`."""

    _chunks: AsyncIterator[bytes]
    archived_until_ms: int | None
    expired_until_ms: int | None

    async def __anext__(self) -> bytes:
        return await anext(self._chunks)


@dataclass(frozen=True)
class FeedItem:
    """An entry of the feed, and the name or id of the log that contains it."""

    log: str
    entry: Entry


@dataclass(frozen=True)
class FeedPage:
    """One page of the feed, in commit order."""

    entries: tuple[FeedItem, ...]
    cursor: str
    """The cursor for the next page. It is valid on every node."""
    more: bool
    """Whether more entries are available, which is possible even if this page is empty."""
