"""The history that clients record: each call, its real-time interval and its outcome."""

import dataclasses
import enum


class Outcome(enum.Enum):
    """Whether a request was applied, as far as its client can tell."""

    # The request was applied.
    DONE = "done"
    # The request had no effect: it was never sent, or the node rejected it without applying it.
    FAILED = "failed"
    # The request may have been applied, or may still be.
    UNKNOWN = "unknown"


@dataclasses.dataclass(slots=True)
class Call:
    """One request to one node. Times are seconds of this machine's monotonic clock."""

    # check, reset, reserve, commit, log or query
    kind: str
    # For a log or query call, the `userId`. For any other call, the rate limit identifier.
    key: str
    node: int
    began: float
    ended: float
    outcome: Outcome
    # The parsed response, if the outcome is DONE:
    # - for a check, (allowed, remaining, reset_ms);
    # - for a log call, the id that the server assigned to the entry;
    # - for a query, the client-assigned ids of the returned entries, in order.
    response: object = None
    # For a log call, the id that the client assigned to the entry. For a commit, the reservation
    # id.
    client_id: str = ""
    # Why the call did not succeed: an error code or a connection error. Empty if it succeeded.
    reason: str = ""


@dataclasses.dataclass(frozen=True, slots=True)
class Limiter:
    """A rate limit that allows `requests` checks in each fixed window of `window_ms`."""

    requests: int
    window_ms: int

    def check_body(self, identifier):
        config = {"requests": self.requests, "windowMs": self.window_ms}
        return {"identifier": identifier, "type": "chaos", "config": config}


# The reasons why a request has no response.

# The connection was closed cleanly before the first byte of the response.
CLOSED = "closed"
# The connection could not be opened, so the request was not sent.
NOT_CONNECTED = "not connected"
TIMED_OUT = "no response in time"
BROKEN = "broken connection"

# These (status, reason) pairs guarantee that a request had no effect (docs/architecture.md). After
# any other failure, the outcome is unknown.
UNCHANGED = ((None, NOT_CONNECTED), (503, "no_leader"), (503, "overloaded"))
