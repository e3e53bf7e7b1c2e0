"""Delivers what a bill would lack after an outage (docs/reference/client-behaviour.md)."""

import asyncio
import atexit
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from concurrent.futures import Future
from functools import partial
from itertools import islice
from typing import Any
from weakref import WeakSet

from . import _api, _clock, _loop
from ._api import BatchRequest, Json, Request, Settlement
from ._checks import Cost, ValidCheck
from ._entry import add_fields, to_json
from ._nodes import KEY_TTL_MARGIN_S
from ._pending import PendingLog
from ._throttled_log import ThrottledLog
from ._unacknowledged import Unacknowledged, is_in_doubt
from .errors import OutageError, RequestError, TallykeepError

logger = logging.getLogger("tallykeep.usage")
_pending_charges = PendingLog(logger, "charge", "charges")
_pending_commits = PendingLog(logger, "commit", "commits")

# How long an unacknowledged request is resent, if only its idempotency key makes that safe.
RESEND_S = 300.0
RESEND_PAUSE_S = 1.0
# How often the usage that is not delivered yet is written to the log.
MARK_S = 2.0
SUMS_MAX = 100_000
SETTLEMENTS_MAX = 100_000
# Each atomic check is a batch, and an outage can leave hundreds of them in doubt.
UNACKNOWLEDGED_BATCHES_MAX = 1_000
# How long after its deadline the client tries to undo a batch. The rest of its key's lifetime
# covers a slow node and clock skew.
UNACKNOWLEDGED_RESEND_S = KEY_TTL_MARGIN_S - 10
# This many charges or settlements fit into a request, even with the longest names.
BATCH_MAX = 250
# The same, if some of them have audit entries.
BATCH_WITH_ENTRIES_MAX = 80

Execute = Callable[..., Awaitable[Any]]
OnSettled = Callable[[Settlement], None]


async def resend(
    execute: Execute, request: Request[Any], since_s: float, retry: Callable[[Exception], bool]
) -> Any:
    """Sends a request with one idempotency key, until it gets a response or ``retry`` is false."""
    request.resend_s = RESEND_S
    while _clock.monotonic() < since_s + RESEND_S:
        try:
            return await execute(request)
        except OutageError as error:
            if not error.retryable or not retry(error):
                raise
        await asyncio.sleep(RESEND_PAUSE_S)
    raise OutageError(f"no acknowledgement within {RESEND_S:g} s")


async def send_settlements(
    execute: Execute,
    on_settled: OnSettled,
    batch: list[Settlement],
    deadline_s: float | None = None,
) -> list[str | Exception]:
    """Returns the outcome of each settlement. The commit of a block whose cost is rejected is
    changed in place and sent again, so a later resend is also one without the rejected part.
    """
    results: list[str | Exception] = await execute(_api.settle_batch(batch), deadline_s)
    again = []
    for index, (settlement, result) in enumerate(zip(batch, results, strict=True)):
        if settlement.drop_rejected_cost(result):
            again.append(index)
        elif isinstance(result, str):
            log_rejected_cost(settlement)
            on_settled(settlement)
    if again:
        try:
            amended = [batch[one] for one in again]
            outcomes = await send_settlements(execute, on_settled, amended, deadline_s)
        except (RuntimeError, TallykeepError) as error:
            outcomes = [error] * len(again)
        for index, outcome in zip(again, outcomes, strict=True):
            results[index] = outcome
    return results


def log_rejected_cost(commit: Settlement) -> None:
    """Logs what a successful commit has billed, if a part of its cost was rejected before."""
    if commit.rejected is None:
        return
    if commit.cost is None:
        billed = "nothing, because the work failed" if commit.failed else "the reserved cost"
    else:
        rest = "" if commit.failed else ", and the reserved cost of any other limit"
        billed = to_json(commit.cost).decode() + rest
    known, rejected = _describe_reserved(commit.checks), _describe_rejected(commit)
    logger.error("for the reservation %s%s, billed %s%s", commit.id, known, billed, rejected)


def log_late_cost(reservation_id: str, cost: object) -> None:
    """Logs a cost that was recorded after its reservation was committed or released."""
    logger.error(
        "did not bill the cost %s, or any later one, because the reservation %s had already ended. "
        "To return a stream, put the with block inside its generator (docs/guide/model-tokens.md).",
        to_json(cost).decode(),
        reservation_id,
    )


def log_unsettled(settlement: Settlement, reason: object) -> None:
    """Logs what is known of a failed settlement, and then its item for ``POST /settle/batch``."""
    item, known = settlement.json.decode(), _describe_reserved(settlement.checks)
    doubt = " (it may be billed already)" if settlement.in_doubt or is_in_doubt(reason) else ""
    rejected = _describe_rejected(settlement)
    logger.error("could not settle %s%s: %s%s%s", item, known, reason, doubt, rejected)
    logger.error("%s", item)


def _describe_reserved(checks: Sequence[ValidCheck]) -> str:
    reserved = [
        {"type": one.type, "identifier": one.identifier, "cost": one.cost} for one in checks
    ]
    return f", which reserved {to_json(reserved).decode()}" if reserved else ""


def _describe_rejected(commit: Settlement) -> str:
    if commit.rejected is None:
        return ""
    cost, reason = commit.rejected
    return f"; did not bill the recorded cost {to_json(cost).decode()}: {reason}"


def _encode_charge(charge: Json) -> bytes:
    fields = {name: charge[name] for name in ("type", "identifier", "cost", "time")}
    return add_fields(to_json(fields), charge["entry"])


def _measure_batch(entries: Iterable[bytes]) -> int:
    """Returns how many items with these entries to send together."""
    return BATCH_WITH_ENTRIES_MAX if any(islice(entries, BATCH_MAX)) else BATCH_MAX


def _add_costs(old: Any, new: Any) -> Any:
    """Adds two numbers, or two costs with the same names. None stands for no cost."""
    if old is None or new is None:
        return new if old is None else old
    return {name: old[name] + new[name] for name in new} if isinstance(new, dict) else old + new


def _abandon(calls: Sequence[Unacknowledged], reason: object) -> None:
    for call in calls:
        call.abandon(reason)


async def is_superseded(execute: Execute, settlement: Settlement, outcome: object) -> bool:
    """Returns true if a job's commit was rejected because another run has billed the job."""
    if not settlement.ends_job_run:
        return False
    if not isinstance(outcome, RequestError) or outcome.code != "reservation_settled":
        return False
    try:
        return _api.has_succeeded(await execute(_api.get_reservation(settlement.id)))
    except (RuntimeError, TallykeepError):
        outcome._in_doubt = True
        return False


# All work is done on the background loop. So it needs no lock, outlives the application's event
# loops, and does not keep the process alive.
class Reports:
    """The charges, settlements and cancellations that one client has yet to deliver."""

    def __init__(self, execute: Execute, on_settled: OnSettled, timeout_s: float) -> None:
        self._execute = execute
        self._on_settled = on_settled
        self._timeout_s = timeout_s
        self._reset_state()
        _loop.reset_after_fork(self)
        _instances.add(self)

    def _reset_state(self) -> None:
        self.loop: asyncio.AbstractEventLoop | None = None
        self._sums: dict[object, dict[str, Any]] = {}
        # The sums that are being sent, and so may be billed already.
        self._sending: list[dict[str, Any]] = []
        self._settling: dict[str, Settlement] = {}
        # The calls of each batch that is in doubt, by the serialized request.
        self._unacknowledged: dict[bytes, Sequence[Unacknowledged]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_draining = self._is_settling = self._is_closing = False
        self._log = ThrottledLog(logger, "charges that were not reported")

    def charge(
        self, check: ValidCheck, cost: Cost, time_ms: int, after: Future[None] | None
    ) -> None:
        """Enqueues a cost that the fallback has allowed, once its call is undone. If ``after`` is
        cancelled instead, the cost may be billed already, and is only logged.
        """
        if any(cost.values()) if isinstance(cost, dict) else cost:
            second_ms = time_ms - time_ms % 1000
            charge: Json = {"type": check.type, "identifier": check.identifier, "cost": cost}
            # `unmarked` is the part of the cost that no line has marked as pending yet.
            charge |= {"time": second_ms, "unmarked": cost}
            charge["entry"] = check.entry
            if after is None:
                self._enqueue(charge)
                return
            if not after.done():
                _pending_charges.mark(after, _encode_charge(charge))
                _pending_charges.write()
            after.add_done_callback(partial(self._end_doubt, charge))

    def _end_doubt(self, charge: Json, undone: Future[None]) -> None:
        if undone.cancelled():
            self._give_up(charge, "its call got no decision", in_doubt=True)
        else:
            self._enqueue(charge)
        _pending_charges.unmark(undone)
        _pending_charges.write()

    def _enqueue(self, charge: Json) -> None:
        self.loop = _loop.start()
        self.loop.call_soon_threadsafe(self._add, charge)

    def settle(self, settlement: Settlement, error: Exception | None = None) -> None:
        """Sends a commit or release in the background, and logs it if that fails. ``error`` is the
        outcome of the caller's own attempt.
        """
        settlement.in_doubt |= is_in_doubt(error)
        queued = self._settling.get(settlement.id)
        if queued is not None and (
            queued.json == settlement.json or (queued.ends_job_run and settlement.ends_job_run)
        ):
            queued.in_doubt |= settlement.in_doubt
        elif queued is not None:
            log_unsettled(settlement, "a different settlement of the reservation is queued")
        elif len(self._settling) >= SETTLEMENTS_MAX:
            log_unsettled(settlement, "too many settlements are queued")
        else:
            self.loop = _loop.start()
            if isinstance(error, OutageError):
                self._mark_commit(settlement)
            self._settling[settlement.id] = settlement
            self.loop.call_soon_threadsafe(self._start_settling)
            _pending_commits.write()

    def undo(
        self, request: BatchRequest[Any], calls: Sequence[Unacknowledged], end_s: float
    ) -> None:
        """Sends ``request`` until it has a result for each of ``calls``, or until ``end_s``."""
        if len(self._unacknowledged) >= UNACKNOWLEDGED_BATCHES_MAX:
            _abandon(calls, "too many calls are in doubt")
        else:
            self.loop = _loop.start()
            self._unacknowledged[request.tail] = calls
            self.loop.call_soon_threadsafe(self._spawn, self._resend_and_resolve(request, end_s))

    def log_undelivered(self) -> None:
        """Logs the work that is still queued when the program exits."""
        reason = "the program exited before the cluster responded"
        for charge in self._sending:
            self._give_up(charge, reason, in_doubt=True)
        for charge in list(self._sums.values()):
            self._give_up(charge, reason)
        for settlement in list(self._settling.values()):
            # An attempt may be in flight.
            settlement.in_doubt = True
            log_unsettled(settlement, reason)
            _pending_commits.unmark((self, settlement.id))
        for calls in list(self._unacknowledged.values()):
            _abandon(calls, reason)
        _pending_charges.unmark(self)
        _pending_charges.write()
        _pending_commits.write()

    async def close(self) -> None:
        """Makes a last attempt, and logs what remains. Must run on ``loop`` if that is set."""
        self._is_closing = True
        # Undoing an unacknowledged call starts further tasks.
        while self._tasks:
            await asyncio.wait(self._tasks)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(self._tasks.discard)

    def _add(self, charge: dict[str, Any]) -> None:
        cost = charge["cost"]
        names = frozenset(cost if isinstance(cost, dict) else ())
        key: object = charge["type"], charge["identifier"], charge["time"], names
        if charge["entry"]:
            # Each entry has its own amounts, so this charge is never added to another.
            key = object()
        if total := self._sums.get(key):
            for field in ("cost", "unmarked"):
                total[field] = _add_costs(total[field], charge[field])
        elif len(self._sums) < SUMS_MAX:
            self._sums[key] = charge
        else:
            self._give_up(charge, "too many charges are queued")
        if not self._is_draining:
            self._is_draining = True
            self._spawn(self._drain())

    async def _mark_charges(self) -> None:
        while True:
            await asyncio.sleep(MARK_S)
            for charge in [*self._sending, *self._sums.values()]:
                if (cost := charge["unmarked"]) is not None:
                    charge["unmarked"] = None
                    _pending_charges.mark(self, _encode_charge(charge | {"cost": cost}))
            _pending_charges.write()

    def _mark_commit(self, settlement: Settlement) -> None:
        if settlement.action == "commit" and not settlement.is_marked:
            settlement.is_marked = True
            _pending_commits.mark((self, settlement.id), settlement.json)

    async def _drain(self) -> None:
        marking = asyncio.create_task(self._mark_charges())
        while self._sums:
            # The last attempt must begin after `close`, because the outage may have ended by then.
            is_last = self._is_closing
            try:
                # A batch that is sent into the outage may get no response, and would then have only
                # five minutes left. So a probe goes first.
                first = next(iter(self._sums.values()))
                await self._execute(_api.probe(first["identifier"], first["type"]))
                size = _measure_batch(charge["entry"] for charge in self._sums.values())
                await self._send([self._sums.pop(key) for key in [*islice(self._sums, size)]])
            except (RuntimeError, TallykeepError) as error:
                if isinstance(error, OutageError) and not is_last:
                    await asyncio.sleep(RESEND_PAUSE_S)
                    continue
                while self._sums:
                    self._give_up(self._sums.popitem()[1], error)
        self._is_draining = False
        marking.cancel()
        _pending_charges.unmark(self)
        _pending_charges.write()

    async def _send(self, batch: list[dict[str, Any]]) -> None:
        request = _api.charge_batch([_encode_charge(charge) for charge in batch], None)

        def retry(_: Exception) -> bool:
            return request.in_doubt and not self._is_closing

        self._sending = batch
        try:
            results = await resend(self._execute, request, _clock.monotonic(), retry)
        except (RuntimeError, TallykeepError) as error:
            if isinstance(error, OutageError) and not request.in_doubt:
                for charge in batch:
                    self._add(charge)
                raise
            results = [error] * len(batch)
        finally:
            self._sending = []
        for charge, result in zip(batch, results, strict=True):
            if isinstance(result, Exception):
                self._give_up(charge, result, in_doubt=request.in_doubt or is_in_doubt(result))

    async def _resend_and_resolve(self, request: BatchRequest[Any], end_s: float) -> None:
        is_last = False

        async def execute(request: Request[Any]) -> Any:
            nonlocal is_last
            is_last, now_s = self._is_closing, _clock.monotonic()
            if now_s >= end_s:
                raise OutageError("the cluster did not respond while the idempotency key lasted")
            return await self._execute(request, min(now_s + self._timeout_s, end_s))

        await asyncio.sleep(RESEND_PAUSE_S)
        try:
            results = await resend(execute, request, _clock.monotonic(), lambda _: not is_last)
        except (RuntimeError, TallykeepError) as error:
            _abandon(self._unacknowledged.pop(request.tail), error)
            return
        for call, result in zip(self._unacknowledged.pop(request.tail), results, strict=True):
            call.resolve(result)

    def _start_settling(self) -> None:
        if not self._is_settling:
            self._is_settling = True
            self._spawn(self._drain_settlements())

    async def _drain_settlements(self) -> None:
        # The queue is copied, because other threads add to it.
        while queued := list(self._settling.values()):
            batch = queued[: _measure_batch(one.entry for one in queued)]
            try:
                results = await send_settlements(self._execute, self._on_settled, batch)
            except (RuntimeError, TallykeepError) as error:
                # `close` must not wait for a timeout for each further batch.
                batch = queued if self._is_closing else batch
                results = [error] * len(batch)
            must_pause = False
            for settlement, result in zip(batch, results, strict=True):
                is_billed = await is_superseded(self._execute, settlement, result)
                del self._settling[settlement.id]
                if isinstance(result, OutageError) and not self._is_closing:
                    settlement.in_doubt |= result._in_doubt
                    self._settling[settlement.id] = settlement
                    self._mark_commit(settlement)
                    must_pause = True
                    continue
                if isinstance(result, Exception) and not is_billed:
                    log_unsettled(settlement, result)
                _pending_commits.unmark((self, settlement.id))
            _pending_commits.write()
            if must_pause:
                await asyncio.sleep(RESEND_PAUSE_S)
        self._is_settling = False

    def _give_up(self, charge: Json, reason: object, *, in_doubt: bool = False) -> None:
        self._log.add(str(reason))
        warning = "tallykeep: gave up a charge, which may be billed already: " if in_doubt else ""
        logger.error("%s%s", warning, _encode_charge(charge).decode())


_instances: WeakSet[Reports] = WeakSet()


@atexit.register
def _log_at_exit() -> None:
    for reports in list(_instances):
        reports.log_undelivered()
