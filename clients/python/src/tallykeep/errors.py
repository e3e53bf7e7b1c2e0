"""What a call raises.

An :class:`OutageError` says that the cluster gave no result. Checks and reservations do not raise
it: the client's ``fallback`` decides them. Everything else is a mistake of the program or of its
configuration, and is there until somebody mends it.

An argument of the wrong type is a ``TypeError``, one that is out of bounds a ``ValueError``. Both
name it, and nothing was sent.
"""

from __future__ import annotations


class TallykeepError(Exception):
    """A call that has no result.

    Attributes:
        status: the status of the last answer, 400 to 599; None if there was none.
        code: the stable word of the last answer's problem (RFC 9457), like ``no_leader``.
        retryable: whether the same call may work later. It may also have been carried out by now:
            give both calls the same ``idempotency_key``, and it counts once.
    """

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
    """The cluster gave no result: a :class:`NoAnswerError` or a :class:`ServerError`."""


class NoAnswerError(OutageError):
    """No node could be reached, none answered in time, an export was cut off, or too many calls of
    this program wait (``too_many_calls``). Has no status.
    """


class ServerError(OutageError):
    """The last answer was a 5xx, like 503 ``no_leader`` or 507 ``object_full``, a 429 like
    ``token_rate_limited``, or a proxy's 408.
    """


class RequestError(TallykeepError):
    """The cluster refused the request with a 4xx, and the message says why: an unknown policy, a
    wrong token.
    """


class ProtocolError(TallykeepError):
    """What answers is not tallykeep: another server is at the endpoint or in between, there is a
    wrong path in the endpoint, or the certificate is not trusted.
    """
