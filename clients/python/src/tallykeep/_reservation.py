"""Reservations: requests that are counted now, and whose real cost is recorded later."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence
from functools import partial

from . import _api, _clock
from ._api import Settlement
from ._checks import Cost, ValidCheck, round_cost
from ._confirmation import confirm, renew_or_readmit
from ._entry import encode_attached_entry
from ._fallback import Held
from ._options import check_all_options
from ._renewal import Renewal
from ._reports import log_late_cost, log_rejected_cost, log_unsettled
from ._session import Session
from .errors import OutageError, RequestError, TallykeepError
from .results import AttachedEntry, Duration, RawCost

# How the log names a reservation that the fallback allowed.
_NO_ID = "(without an id)"


@check_all_options
class AsyncReservation:
    """Capacity that :meth:`AsyncClient.reserve` has reserved, until its real cost is known.

    As a context manager, it is renewed while the block runs, for up to a day, provided that the
    event loop is not blocked. It commits at the end of the block, unless the block has settled it.
    If the block raises or is cancelled, metered limits and those that the reserved ``cost`` names
    count 0, unless :meth:`record` has set their cost. That commit never raises. If its cost is
    rejected, it is repeated without the rejected names, or else without a cost. What
    cannot be billed is written to the logger ``tallykeep.usage``. A block of a handle from
    :meth:`AsyncClient.reservation` commits only on success.

    A commit or release that has started is sent even if its task is cancelled. After an
    OutageError, it is resent in the background until the client is closed. Repeating it is safe.

    A reservation that the fallback allowed is settled in this process, without I/O, and only
    through this object.
    """

    def __init__(
        self, session: Session, reserved: str | Held, checks: Sequence[ValidCheck] = ()
    ) -> None:
        """Internal. Use :meth:`AsyncClient.reserve` to create a reservation."""
        self._id = reserved if isinstance(reserved, str) else _NO_ID
        self._held = None if isinstance(reserved, str) else reserved
        self._session = session
        self._checks = checks
        self._is_from_id = not checks
        self._is_in_job_run = False
        self._recorded: Cost | None = None
        self._entry = b""
        # Whether the recorded cost is that of a failed run, which the next run must not inherit.
        self._is_record_stale = False
        self._is_settled = False
        self._has_logged_late_cost = False
        self._renewal = Renewal(partial(session.renew, reserved))

    @property
    def id(self) -> str:
        """The id for :meth:`AsyncClient.reservation`.

        Raises:
            OutageError: only the fallback has allowed the reservation, so no worker could bill it.
        """
        if self._held is not None:
            message = "the reservation has no id, because the cluster returned no decision"
            raise OutageError(message, retryable=True)
        return self._id

    def record(self, cost: RawCost, *, entry: AttachedEntry | None = None) -> None:
        """Notes the total cost so far, in the format of :meth:`commit`. Limits that a mapping omits
        keep their recorded cost, and the last ``entry`` is kept. Sends no request. After the commit
        or release, a cost can no longer be billed, and the first such call logs that.
        """
        self._discard_stale_record()
        self._record_entry(entry)
        self._recorded = _merge_costs(self._recorded, round_cost(cost))
        if self._is_settled and not self._has_logged_late_cost:
            self._has_logged_late_cost = True
            log_late_cost(self._id, self._recorded)

    async def commit(
        self, cost: RawCost | None = None, *, entry: AttachedEntry | None = None
    ) -> None:
        """Sets the real cost. If it is less than the reserved cost, the difference is refunded.
        If it is more, all of it is counted, even beyond the limit.

        Args:
            cost: 0 to 2^53-1, or a number for each limit name, such as ``{"tokens": 1800}``.
                Omitted limits have their recorded cost, or else their reserved cost. A metered
                limit that was not reserved may be named too, if only one check has it. A number
                bills only the metered limits that were reserved. If the reserved cost named limits,
                a number above 0 applies only to those.
            entry: see :meth:`AsyncClient.check`.

        Raises:
            RequestError: the reservation was released, or committed with a different cost (409
                ``reservation_settled``), ``cost`` names a limit that it cannot bill (400
                ``unknown_limit``), or the id is unknown (404 ``unknown_reservation``). An id
                becomes unknown five minutes after its settlement, so it may be billed already. In
                a block from an id, another run's earlier commit is not an error.
            TallykeepError: see :meth:`AsyncClient.charge`.
        """
        real = _merge_costs(self._recorded, None if cost is None else round_cost(cost))
        self._record_entry(entry)
        commit = Settlement(self._id, "commit", real, checks=self._checks, entry=self._entry)
        commit.ends_job_run = self._is_in_job_run
        try:
            await self._settle(commit)
        except TallykeepError as error:
            # After an outage, the commit is resent. After a 400, the reservation is still open.
            if not isinstance(error, OutageError) and error.status != 400:
                log_unsettled(commit, error)
            raise

    async def release(self) -> None:
        """Refunds everything that was reserved. Errors as for :meth:`commit`."""
        await self._settle(Settlement(self._id, "release", checks=self._checks))

    async def extend(self, ttl_ms: Duration) -> None:
        """Sets the reservation to expire ``ttl_ms`` from now: 1 to 86,400,000 (a day). An expired
        reservation cannot be extended. Raises the same errors as :meth:`commit`.
        """
        request, sent_s = _api.extend(self._id, ttl_ms), _clock.monotonic()
        if self._held is None:
            self._renewal.set_expiry(sent_s, await self._session.execute(request))

    def __deepcopy__(self, _: object) -> AsyncReservation:
        """Returns this object, because a copy could settle the reservation a second time."""
        return self

    async def __aenter__(self) -> AsyncReservation:
        if self._is_from_id:
            await self._begin_job_run()
        self._open_block(asyncio.get_running_loop())
        return self

    async def __aexit__(self, raised: type[BaseException] | None, *_: object) -> None:
        await self._finish(failed=raised is not None)

    async def _begin_job_run(self) -> None:
        sent_s = _clock.monotonic()
        left_ms = await confirm(self._session, self._id)
        self._discard_stale_record()
        self._is_in_job_run, self._is_settled = True, False
        self._renewal.stop()
        self._renewal = Renewal(partial(renew_or_readmit, self._session, self._id))
        self._renewal.set_expiry(sent_s, left_ms)

    def _discard_stale_record(self) -> None:
        if self._is_record_stale:
            self._recorded, self._entry, self._is_record_stale = None, b"", False

    def _record_entry(self, entry: AttachedEntry | None) -> None:
        if entry is not None:
            self._entry = encode_attached_entry(entry, self._session.settings.log_binding)

    def _open_block(self, loop: asyncio.AbstractEventLoop) -> None:
        self._session.open_blocks[self._interrupt] = os.getpid()
        self._keep_alive(loop)

    async def _interrupt(self) -> None:
        """Ends the block, because the client is closing. A job may still succeed later."""
        if self._is_from_id:
            self._renewal.stop()
        else:
            await self._finish(failed=True)

    def _close_block(self, *, failed: bool) -> bool:
        """Returns true if the reservation must be committed now."""
        self._session.open_blocks.pop(self._interrupt, None)
        self._renewal.stop()
        self._is_in_job_run = False
        if failed and self._is_from_id:
            self._is_record_stale = True
            return False
        return not self._is_settled

    def _keep_alive(self, loop: asyncio.AbstractEventLoop) -> None:
        """Keeps the reservation from expiring. The caller must call :meth:`_finish` later."""
        if self._session.settings.renew_reservations and not self._is_settled:
            self._renewal.start(loop)

    async def _finish(self, *, failed: bool) -> None:
        """Commits the recorded cost. Raises no error, which would replace the work's outcome."""
        if not self._close_block(failed=failed):
            return
        commit = self._build_final_commit(failed=failed)
        try:
            await self._settle(commit)
        except OutageError:
            pass  # The commit is resent in the background.
        except (RuntimeError, TallykeepError) as error:
            log_unsettled(commit, error)

    def _build_final_commit(self, *, failed: bool) -> Settlement:
        commit = Settlement(self._id, "commit", self._recorded, failed, self._checks)
        commit.ends_job_run, commit.ends_block = self._is_from_id, True
        commit.entry = self._entry
        return commit

    async def _settle(self, settlement: Settlement) -> None:
        was_settled, self._is_settled = self._is_settled, True
        renewal_loop = self._renewal.loop
        self._renewal.stop()
        try:
            if self._held is None:
                await self._session.settle(settlement)
            else:
                self._settle_locally(self._held, settlement)
        except TallykeepError as error:
            if error.status == 400 and not isinstance(error, OutageError):
                # The cost was rejected, so the end of the block must still free the reservation.
                self._is_settled = was_settled
                if renewal_loop is not None and self._interrupt in self._session.open_blocks:
                    self._renewal.start(renewal_loop)
            raise

    def _settle_locally(self, held: Held, settlement: Settlement) -> None:
        settle = partial(
            self._session.fallback.settle, held, failed=settlement.failed, attached=settlement.entry
        )
        try:
            settle(0 if settlement.action == "release" else settlement.cost)
        except RequestError as error:
            if not settlement.drop_rejected_cost(error):
                raise
            settle(settlement.cost)
            log_rejected_cost(settlement)


def _merge_costs(old: Cost | None, new: Cost | None) -> Cost | None:
    if isinstance(old, dict) and isinstance(new, dict):
        return old | new
    return old if new is None else new
