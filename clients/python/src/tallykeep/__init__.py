"""Exact rate limits and an audit log, kept by a tallykeep cluster.

:class:`Client` blocks, :class:`AsyncClient` is for asyncio. Both make the same calls. The way of
one: ``_api`` writes the request, ``_session`` has it wait for its turn, ``_batches`` puts checks
and entries together, ``_call`` decides which node is asked when, and ``_http`` asks it.
:class:`Client` does all of this on the event loop of ``_loop``.
"""

from ._async_client import AsyncClient
from ._audit_log import AuditLog
from ._client import Client
from ._network import network_of
from ._reservation import AsyncReservation, Reservation
from .errors import (
    NoAnswerError,
    OutageError,
    ProtocolError,
    RequestError,
    ServerError,
    TallykeepError,
)
from .results import Check, Decision, Entry, Limit, LimitDecision, Page

__all__ = [
    "AsyncClient",
    "AsyncReservation",
    "AuditLog",
    "Check",
    "Client",
    "Decision",
    "Entry",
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
