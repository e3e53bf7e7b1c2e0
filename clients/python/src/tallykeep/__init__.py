"""Exact rate limits and an audit log, kept by a tallykeep cluster.

:class:`Client` blocks, :class:`AsyncClient` is for asyncio. Both make the same calls. The way of
a check: ``_checks`` validates it, ``_session`` puts it into one of ``_batches``, ``_nodes`` decides
which node is asked when, and ``_http`` asks it. If no decision arrives, ``_fallback`` decides.
:class:`Client` does all of this on the event loop of ``_loop``.
"""

from ._async_client import AsyncClient
from ._audit_log import AuditLog
from ._client import Client, Reservation
from ._network import network_of
from ._reservation import AsyncReservation
from .errors import (
    NoAnswerError,
    OutageError,
    ProtocolError,
    RequestError,
    ServerError,
    TallykeepError,
)
from .results import Check, Decision, Entry, Filters, Limit, LimitDecision, Page

__all__ = [
    "AsyncClient",
    "AsyncReservation",
    "AuditLog",
    "Check",
    "Client",
    "Decision",
    "Entry",
    "Filters",
    "Limit",
    "LimitDecision",
    "NoAnswerError",
    "OutageError",
    "Page",
    "ProtocolError",
    "RequestError",
    "Reservation",
    "ServerError",
    "TallykeepError",
    "network_of",
]
