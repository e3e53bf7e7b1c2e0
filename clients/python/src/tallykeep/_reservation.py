"""Reservations: requests that are counted now, and whose real cost is recorded later."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

from . import _api
from ._api import Operation
from ._checks import Cost
from ._fallback import Held
from ._session import Session
from .errors import OutageError, TallykeepError

# The id of every reservation that the fallback allowed. They do not exist in the cluster.
LOCAL = "local"


class AsyncReservation:
    """Capacity that :meth:`AsyncClient.reserve` has reserved, until its real cost is known.

    As a context manager, it commits at the end of the block, or releases if the block raises,
    unless the block has already settled it.

    Failed calls are retried on every node until the client's ``timeout_s`` has elapsed. You can
    also safely repeat them for five minutes after the reservation was settled or has expired.

    A reservation that the fallback allowed is settled in this process, without I/O, and only
    through this object.
    """

    def __init__(self, session: Session, reserved: str | Held) -> None:
        """Internal. Use :meth:`AsyncClient.reserve` to create a reservation."""
        self.id = reserved if isinstance(reserved, str) else LOCAL
        self._held = Held([], None) if isinstance(reserved, str) else reserved
        self._session = session
        self._is_settled = False

    async def commit(self, cost: float | Mapping[str, float] | None = None) -> None:
        """Records the real cost. If it is less than the reserved cost, the difference is refunded.
        If it is more, all of it is counted, even beyond the limit.

        Args:
            cost: 0 to 2^53-1, or a number for each limit name, such as ``{"tokens": 1800}``.
                Omitted limits keep their reserved cost. A metered limit is billed only if it was
                reserved, if only with 0.

        Raises:
            RequestError: the reservation was released, or committed with a different cost (409
                ``reservation_settled``), its id is unknown (404 ``unknown_reservation``), or
                ``cost`` names a limit that was not reserved (400 ``unknown_limit``).
            TallykeepError: see :meth:`AsyncClient.charge`.
        """
        await self._settle(*_api.commit(self.id, cost))

    async def release(self) -> None:
        """Refunds everything that was reserved. Errors as for :meth:`commit`."""
        await self._settle(_api.release(self.id), 0)

    async def extend(self, ttl_ms: int) -> None:
        """Sets the reservation to expire ``ttl_ms`` from now: 1 to 86,400,000 (a day). An expired
        reservation cannot be extended. Raises the same errors as :meth:`commit`.
        """
        operation = _api.extend(self.id, ttl_ms)
        if self.id != LOCAL:
            await self._session.execute(operation)

    def __deepcopy__(self, _: object) -> AsyncReservation:
        """Returns this object, because a copy could settle the reservation a second time."""
        return self

    async def __aenter__(self) -> AsyncReservation:
        return self

    async def __aexit__(self, raised: type[BaseException] | None, *_: object) -> None:
        if self._is_settled:
            return
        if raised is None:
            await self.commit()
            return
        # Do not mask the block's exception.
        with suppress(TallykeepError):
            await self.release()

    async def _settle(self, call: Operation[str], cost: Cost | None) -> None:
        is_first, self._is_settled = not self._is_settled, True
        if self.id == LOCAL:
            self._session.fallback.settle(self._held, cost)
            return
        try:
            await self._session.execute(call)
        except OutageError:
            if is_first:
                self._session.reports.settle(call)
            raise
