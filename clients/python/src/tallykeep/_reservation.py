"""Reservations: requests that are counted now, and whose real cost is recorded later."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress

from . import _api
from ._api import Settlement
from ._checks import Cost, ValidCheck
from ._fallback import Held
from ._session import Session
from .errors import OutageError, TallykeepError

# The id of every reservation that the fallback allowed. They do not exist in the cluster.
LOCAL = "local"


class AsyncReservation:
    """Capacity that :meth:`AsyncClient.reserve` has reserved, until its real cost is known.

    As a context manager, it commits at the end of the block, unless the block has settled it. If
    the block raises or is cancelled, each limit that the reserved ``cost`` names is committed with
    0, unless :meth:`record` has set its cost.

    A commit or release that has started is sent even if its task is cancelled.
    Failed calls are retried on every node until the client's ``timeout_s`` has elapsed. You can
    also safely repeat them for five minutes after the reservation was settled or has expired.

    A reservation that the fallback allowed is settled in this process, without I/O, and only
    through this object.
    """

    def __init__(
        self, session: Session, reserved: str | Held, checks: Sequence[ValidCheck] = ()
    ) -> None:
        """Internal. Use :meth:`AsyncClient.reserve` to create a reservation."""
        self.id = reserved if isinstance(reserved, str) else LOCAL
        self._held = None if isinstance(reserved, str) else reserved
        self._session = session
        self._checks = checks
        self._recorded: Cost | None = None
        self._is_settled = False

    def record(self, cost: float | Mapping[str, float]) -> None:
        """Notes the total cost so far, in the format of :meth:`commit`. Limits that a mapping omits
        keep their recorded cost. Does no I/O.
        """
        self._recorded = _merge_costs(self._recorded, _api.validate_cost(cost))

    async def commit(self, cost: float | Mapping[str, float] | None = None) -> None:
        """Sets the real cost. If it is less than the reserved cost, the difference is refunded.
        If it is more, all of it is counted, even beyond the limit.

        Args:
            cost: 0 to 2^53-1, or a number for each limit name, such as ``{"tokens": 1800}``.
                Omitted limits have their recorded cost, or else their reserved cost. A metered
                limit is billed only if it was reserved, if only with 0.

        Raises:
            RequestError: the reservation was released, or committed with a different cost (409
                ``reservation_settled``), its id is unknown (404 ``unknown_reservation``), or
                ``cost`` names a limit that was not reserved (400 ``unknown_limit``).
            TallykeepError: see :meth:`AsyncClient.charge`.
        """
        real = _merge_costs(self._recorded, None if cost is None else _api.validate_cost(cost))
        await self._settle(_api.settle(self.id, "commit", real), real)

    async def release(self) -> None:
        """Refunds everything that was reserved. Errors as for :meth:`commit`."""
        await self._settle(_api.settle(self.id, "release"), 0)

    async def extend(self, ttl_ms: int) -> None:
        """Sets the reservation to expire ``ttl_ms`` from now: 1 to 86,400,000 (a day). An expired
        reservation cannot be extended. Raises the same errors as :meth:`commit`.
        """
        request = _api.extend(self.id, ttl_ms)
        if self.id != LOCAL:
            await self._session.execute(request)

    def __deepcopy__(self, _: object) -> AsyncReservation:
        """Returns this object, because a copy could settle the reservation a second time."""
        return self

    async def __aenter__(self) -> AsyncReservation:
        self._open_block()
        return self

    async def __aexit__(self, raised: type[BaseException] | None, *_: object) -> None:
        self._session.open_blocks.pop(self, None)
        if self._is_settled:
            return
        if raised is None:
            # The commit is resent in the background, and an error would discard finished work.
            with suppress(OutageError):
                await self.commit()
            return
        named = [check.cost for check in self._checks if isinstance(check.cost, dict)]
        cost = _merge_costs({name: 0 for each in named for name in each} or None, self._recorded)
        settlement = _api.settle(self.id, "commit", cost)
        try:
            await self._settle(settlement, cost)
        except (RuntimeError, TallykeepError) as error:
            # An error would mask the block's exception, so the background reports it instead.
            if self.id != LOCAL and not isinstance(error, OutageError):
                self._session.reports.settle(settlement)

    def _open_block(self) -> None:
        self._session.open_blocks[self] = os.getpid()

    async def _settle(self, settlement: Settlement, cost: Cost | None) -> None:
        was_settled, self._is_settled = self._is_settled, True
        try:
            if self.id != LOCAL:
                await self._session.settle(settlement)
            elif self._held is not None:
                self._session.fallback.settle(self._held, cost)
        except TallykeepError as error:
            if isinstance(error, OutageError):
                self._session.reports.settle(settlement)
            elif error.status == 400:
                # The cost was rejected, so the end of the block must still free the reservation.
                self._is_settled = was_settled
            raise


def _merge_costs(old: Cost | None, new: Cost | None) -> Cost | None:
    if isinstance(old, dict) and isinstance(new, dict):
        return old | new
    return old if new is None else new
