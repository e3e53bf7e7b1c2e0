"""The history that clients record: each call, its real-time interval and its outcome."""

import dataclasses
import enum


class Outcome(enum.Enum):
    """What a client knows of its request."""

    # The request was applied.
    DONE = "done"
    # The request had no effect: it was never sent, or the node reported that.
    FAILED = "failed"
    # The request may have been applied, or may still be.
    UNKNOWN = "unknown"


@dataclasses.dataclass(slots=True)
class Call:
    """One request to one node. Times are seconds of this machine's monotonic clock."""

    # check, reset, reserve, commit, log or query
    kind: str
    # The identifier of a check, reset, reserve or commit; the `userId` of a log or query.
    key: str
    node: int
    began: float
    ended: float
    outcome: Outcome
    # Set if DONE. For a check: (allowed, remaining, reset_ms); for a log: the entry's id; for a
    # query: the client-assigned ids of the entries, in order.
    response: object = None
    # log: the client's own id of the entry. commit: the reservation.
    own_id: str = ""
    # Set unless DONE: the error code, or the connection error.
    why: str = ""


@dataclasses.dataclass(frozen=True, slots=True)
class Limiter:
    """The fixed configuration of a limiter, which is all that the model needs besides responses."""

    requests: int
    window_ms: int


# The connection was closed cleanly before the first byte of the response.
CLOSED = "closed"
# The connection could not be opened, so the request was not sent.
NOT_CONNECTED = "not connected"
TIMED_OUT = "no response in time"
BROKEN = "broken connection"

# Error codes that guarantee that nothing changed (docs/architecture.md). After any other 5xx
# response, the outcome is unknown.
UNCHANGED_CODES = ("no_leader", "overloaded")


def classify_response(status, code):
    """Returns the outcome for an HTTP status and an error code. A 429 is a denied check."""
    if status in (200, 429):
        return Outcome.DONE
    if 400 <= status < 500 or (status == 503 and code in UNCHANGED_CODES):
        return Outcome.FAILED
    return Outcome.UNKNOWN
