"""Calls that got no decision, although the cluster may have applied them."""

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from typing import Any, TypeGuard

from . import _clock
from ._api import Cancellation, Json, Reserved, Settlement
from ._checks import ValidCheck
from ._entry import to_json
from ._pending import PendingLog
from ._throttled_log import ThrottledLog
from .errors import OutageError, RequestError, TallykeepError

logger = logging.getLogger("tallykeep.usage")
_uncancelled = ThrottledLog(logger, "checks that were not cancelled")
_pending = PendingLog(logger, "cancellation", "cancellations")


def has_expired(result: object) -> TypeGuard[RequestError]:
    """Returns true if a response was lost, and its reservation ended before the retry."""
    return isinstance(result, RequestError) and result.code == "reservation_expired"


def is_in_doubt(outcome: object) -> bool:
    """Returns true for the error of a call that the cluster may have applied."""
    return isinstance(outcome, TallykeepError) and outcome._in_doubt


class Unacknowledged(ABC):
    """A call that the client must undo."""

    def __init__(self) -> None:
        # Done once the call is undone, and cancelled if the cluster may still bill it.
        self.undone = Future[None]()

    @abstractmethod
    def resolve(self, result: Any) -> None:
        """Ends ``undone`` with the call's result in the request that undoes it."""

    @abstractmethod
    def abandon(self, reason: object) -> None:
        """Cancels ``undone``, and logs why."""

    def build_error(self, cause: object) -> OutageError:
        """Returns the outcome that passes this call to the fallback."""
        error = UnacknowledgedError(str(cause))
        error.call = self
        return error

    def _finish(self) -> None:
        # The exit of the program may have abandoned the call, on another thread.
        if self.undone.set_running_or_notify_cancel():
            self.undone.set_result(None)


class UnacknowledgedError(OutageError):
    """The outcome of a call that the fallback decides, while the client undoes it."""

    call: Unacknowledged


class UnacknowledgedReservation(Unacknowledged):
    """An item of ``POST /reserve/batch``. A retry reveals its id, which ``settle`` releases."""

    def __init__(self, item: Json, settle: Callable[[Settlement], None]) -> None:
        super().__init__()
        self._item = item
        self._settle = settle

    def resolve(self, result: Reserved | Exception) -> None:
        id = result[1] if isinstance(result, tuple) else None
        if has_expired(result):
            id = result._expired_reservation
        # The cluster names no reservation whose record it has dropped. That charge is final.
        is_charged = has_expired(result) and self._item["onExpiry"] == "charge"
        if id is not None:
            self._settle(Settlement(id, "release"))
        elif is_charged or is_in_doubt(result):
            self.abandon(result)
            return
        self._finish()

    def abandon(self, reason: object) -> None:
        message = "could not release the reservation %s, which the cluster may have made: %s"
        logger.error(message, to_json(self._item).decode(), reason)
        self.undone.cancel()


class UnacknowledgedCheck(Unacknowledged):
    """A check or an atomic batch, which a cancellation undoes."""

    def __init__(self, billable: Sequence[ValidCheck], time_ms: int, key_end_s: float) -> None:
        """``billable`` are the checks that may be metered, and ``time_ms`` is the call's Unix time.
        The cluster is sure to keep its idempotency key until ``key_end_s``, on the monotonic clock.
        """
        super().__init__()
        self._billable = billable
        self._time_ms = time_ms
        self._key_end_s = key_end_s

    def resolve(self, result: Cancellation | Exception) -> None:
        if isinstance(result, Exception):
            self.abandon(result)
        elif result.unrefunded:
            self.abandon(f"the cluster could not refund {result.unrefunded} of the cost")
        elif not result.is_found and _clock.monotonic() >= self._key_end_s:
            self.abandon("the idempotency key may have expired")
        else:
            self._finish()

    def abandon(self, reason: object) -> None:
        _uncancelled.add(str(reason))
        self.undone.cancel()

    def record_denial(self) -> None:
        """Marks the checks as pending, and logs them if they stay billed despite the denial."""
        for json in self._encode_checks():
            _pending.mark(self, json)
        _pending.write()
        self.undone.add_done_callback(self._end_denial)

    def _end_denial(self, undone: Future[None]) -> None:
        if undone.cancelled():
            for json in self._encode_checks():
                logger.error("tallykeep: a denied check may be billed: %s", json.decode())
        _pending.unmark(self)
        _pending.write()

    def _encode_checks(self) -> Iterator[bytes]:
        for check in self._billable:
            line = {"type": check.type, "identifier": check.identifier, "cost": check.cost}
            yield to_json(line | {"time": self._time_ms})
