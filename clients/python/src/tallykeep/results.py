"""What calls take and give."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, TypedDict

Algorithm = Literal["fixed-window", "sliding-window", "token-bucket", "concurrency"]
Period = Literal["day", "week", "month"]
OnExpiry = Literal["release", "charge"]
Fallback = Literal["local", "allow", "refuse"]


@dataclass(frozen=True)
class Limit:
    """How many requests are admitted in ``window_ms``, in a ``period``, or with the ``algorithm``
    ``"concurrency"`` at the same time.
    """

    requests: int
    """Requests that are admitted: 0 to 2^53-1; 0 admits none."""
    window_ms: int | None = None
    """1 to 34,560,000,000 (400 days)."""
    algorithm: Algorithm = "fixed-window"
    """How requests are counted. Only reservations can have a limit of ``"concurrency"``."""
    burst: int | None = None
    """Requests that a token bucket admits at once: 1 to 2^53-1, and by default ``requests``."""
    name: str | None = None
    """Each name has its own count. 1 to 64 bytes."""
    period: Period | None = None
    """Instead of ``window_ms``: a day, a week or a month of the calendar, in a fixed window."""
    time_zone: str | None = None
    """Of the ``period``, such as ``"Europe/Berlin"``; by default UTC."""
    anchor_day: int | None = None
    """The ``period``'s first day: 1 to 31 of a month, or 1 (Monday) to 7 of a week; default 1."""


@dataclass(frozen=True)
class Check:
    """One of several checks that are counted together. The fields are the arguments of
    :meth:`AsyncClient.check`.
    """

    identifier: object
    type: str | None = None
    requests: int | None = None
    window_ms: int | None = None
    limits: Sequence[Limit] | None = None
    cost: float | Mapping[str, float] = 1


@dataclass(frozen=True)
class LimitDecision:
    """What one of several limits decided. See :class:`Decision`."""

    name: str | None
    """The limit's name; None for a limit without one."""
    limit: int
    """The most requests that are admitted at once."""
    allowed: bool
    remaining: int
    reset_time_ms: int
    retry_after_s: int | None = None


@dataclass(frozen=True)
class Decision:
    """Whether a request, or several together, are admitted."""

    allowed: bool
    remaining: int
    """How many more requests are admitted now."""
    reset_time_ms: int
    """When all requests are available again, in milliseconds since the Unix epoch."""
    retry_after_s: int | None = None
    """Whole seconds to wait before the next attempt, at least 1. None if the request is allowed, or
    if it is refused for a cost that no waiting would admit.
    """
    limits: tuple[LimitDecision, ...] = ()
    """What each limit decided, if the check has several. The other fields are then those of the
    limit with the longest wait, or if the request is allowed, with the fewest requests left.
    """
    would_refuse: bool = False
    """Whether the request is over its limits, and is only allowed because their policy is a shadow
    policy, which refuses nobody.
    """
    results: tuple[Decision, ...] = ()
    """What each check decided, if several were counted together. If one of them is refused, none is
    counted. The other fields are then those of the check with the longest wait, or if all are
    allowed, with the fewest requests left.
    """
    counted: bool = True
    """False if the client's ``fallback`` decided, or if no limit could ever admit the cost."""


@dataclass(frozen=True)
class Entry:
    """An entry of the audit log.

    Numbers in ``details``, ``client_time``, ``client_id`` and ``members`` are as ``json.loads``
    reads them: integers exact, others as ``float``. (An integer of more than 4,300 digits is a
    ``decimal.Decimal``.) An export has them as they were written.
    """

    id: str
    """A UUIDv7, which sorts in the order of the log."""
    timestamp_ms: int
    """The cluster's time, in milliseconds since the Unix epoch."""
    type: str
    action: str
    details: Mapping[str, Any] = field(default_factory=dict)
    user_id: str | None = None
    ip: str | None = None
    client_time: Any = None
    """What the client gave as ``timestamp``: never the log's own."""
    client_id: Any = None
    """What the client gave as ``id``: never the log's own."""
    members: Mapping[str, Any] = field(default_factory=dict)
    """Further members, in the client's order."""


class Filters(TypedDict, total=False):
    """Which entries a query or an export has. Texts are equal to the whole of the entry's.
    A list has 1 to 100 values, of which an entry must have one.
    """

    start_time_ms: int | None
    """The first time, in milliseconds since the Unix epoch. Both times are inclusive."""
    end_time_ms: int | None
    type: str | list[str] | None
    action: str | list[str] | None
    user_id: str | list[str] | None
    ip: str | list[str] | None
    tenant: str | list[str] | None
    details: Mapping[str, str | float | bool | Sequence[str | float | bool]] | None
    """Values by their paths in ``details``, such as ``{"order.id": 17}``."""
    order: Literal["desc", "asc"] | None
    """By default ``"desc"``, newest first."""


@dataclass(frozen=True)
class Page:
    """A part of the answer to a query."""

    entries: tuple[Entry, ...]
    cursor: str | None = None
    """What the next query goes on with; None at the end. An empty page may have one."""
    archived_until_ms: int | None = None
    """Entries up to this time may be only in the archive. None unless the query goes that far."""
