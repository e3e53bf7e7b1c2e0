"""Exact rate limits and an audit log, stored in a tallykeep cluster.

:class:`Client` is blocking, and :class:`AsyncClient` is for asyncio. Both have the same methods.
``_checks`` validates a check, ``_session`` adds it to a batch (``_batches``), ``_nodes`` selects a
node, and ``_http`` sends the request. If no decision arrives, ``_fallback`` decides.
:class:`Client` runs all of this on the event loop in ``_loop``.
"""

from ._async_client import AsyncClient
from ._audit_log import AuditLog
from ._client import Client, Reservation
from ._network import network_of
from ._reservation import AsyncReservation
from .errors import (
    NoResponseError,
    OutageError,
    ProtocolError,
    RequestError,
    ReservationError,
    ServerError,
    TallykeepError,
)
from .results import (
    AsyncExport,
    Check,
    Decision,
    Entry,
    EntryCount,
    Exclusions,
    Export,
    FeedItem,
    FeedPage,
    Filter,
    GroupCount,
    Limit,
    LimitDecision,
    Page,
    Reason,
    ReserveResult,
)

__all__ = [
    "AsyncClient",
    "AsyncExport",
    "AsyncReservation",
    "AuditLog",
    "Check",
    "Client",
    "Decision",
    "Entry",
    "EntryCount",
    "Exclusions",
    "Export",
    "FeedItem",
    "FeedPage",
    "Filter",
    "GroupCount",
    "Limit",
    "LimitDecision",
    "NoResponseError",
    "OutageError",
    "Page",
    "ProtocolError",
    "Reason",
    "RequestError",
    "Reservation",
    "ReservationError",
    "ReserveResult",
    "ServerError",
    "TallykeepError",
    "network_of",
]
