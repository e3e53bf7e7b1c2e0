"""The exceptions that calls raise.

An :class:`OutageError` means that the cluster returned no result. Checks and reservations do not
raise it, because the client's ``fallback`` decides them. A :class:`ReservationError` keeps a queued
job from running. All other exceptions indicate a programming or configuration error, and persist
until it is fixed.

An argument of the wrong type raises a ``TypeError``, and one that is out of range a ``ValueError``.
Both name the argument, and are raised before anything is sent.
"""

from collections.abc import Collection
from typing import Literal

from .results import Decision


class TallykeepError(Exception):
    """The base class of the errors of a failed call.

    Attributes:
        status: the HTTP status of the last response, 400 to 599; None if there was none.
        code: the stable error code of the last response (RFC 9457), such as ``no_leader``.
        retryable: whether a retry may succeed. The call may already have been applied, so pass the
            same ``idempotency_key`` to both calls to count it once.
    """

    # Internal: whether the cluster may have applied an attempt of the call.
    _in_doubt = False
    # Internal: the id of the reservation that an earlier attempt has made, if it has expired.
    _expired_reservation: str | None = None
    # Internal: the names in a commit's cost that cannot be billed, if they are known.
    _unknown_limits: Collection[str] = ()

    def __init__(
        self,
        message: str,
        *,
        status: int | None = None,
        code: str | None = None,
        retryable: bool = False,
    ) -> None:
        super().__init__(message)
        self.status = status
        self.code = code
        self.retryable = retryable


class OutageError(TallykeepError):
    """The cluster returned no result: a :class:`NoResponseError` or a :class:`ServerError`."""


class NoResponseError(OutageError):
    """No node was reachable, none responded in time, an export was interrupted, or too many calls
    are queued in this process (``too_many_calls``). Its ``status`` is None.
    """


class ServerError(OutageError):
    """The last response was a 5xx, such as 503 ``no_leader`` or 507 ``object_full``, a 429 such as
    ``token_rate_limited``, or a proxy's 408.
    """


class RequestError(TallykeepError):
    """The cluster rejected the request with a 4xx, such as for an unknown policy or a bad token, or
    with 503 ``not_yet_supported``, for a feature that awaits an upgrade.
    """


class ProtocolError(TallykeepError):
    """The server at the endpoint is not tallykeep: another server responded, the endpoint's path is
    wrong, or the certificate is not trusted.
    """


class ReservationError(TallykeepError):
    """A ``with`` block from a reservation's id could not confirm it, so it did not run.

    Attributes:
        reason: ``"denied"`` if the limits no longer cover an expired reservation, or the cluster
            cannot decide that now. Otherwise the reservation is ``"committed"``, ``"released"`` or
            ``"unknown"``. It becomes unknown five minutes after its settlement.
        result: the denial, with its own reason and its retry time. None for the other reasons.
    """

    # The defaults let a queue unpickle the error.
    def __init__(
        self,
        message: str,
        *,
        reason: Literal["denied", "committed", "released", "unknown"] = "unknown",
        result: Decision | None = None,
    ) -> None:
        retryable = result is not None and result.retry_after_ms is not None
        super().__init__(message, retryable=retryable)
        self.reason = reason
        self.result = result
