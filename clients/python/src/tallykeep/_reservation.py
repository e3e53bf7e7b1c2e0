"""Requests that are counted now, and whose real cost is set later."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

from . import _api
from ._checks import Cost
from ._counts import Held
from ._session import Session
from .errors import TallykeepError

# The id of all reservations that the fallback has admitted. The cluster does not know them.
LOCAL = "local"


class AsyncReservation:
    """Requests that :meth:`AsyncClient.reserve` has counted, until their real cost is known.

    As a context manager, it commits at the end of the block, and releases if the block raises;
    unless the block has done one of the two.

    Calls that fail are repeated until the client's ``timeout_s`` is over, on every node. To repeat
    them yourself is safe too, for five minutes after the reservation was settled or has expired.

    One that the fallback has admitted is settled in the count of the process, without I/O, and
    only by this object.
    """

    def __init__(self, session: Session, made: str | list[Held]) -> None:
        """Not to be called: see :meth:`AsyncClient.reserve`."""
        self.id, self._held = (made, []) if isinstance(made, str) else (LOCAL, made)
        self._session = session
        self._is_settled = False

    async def commit(self, cost: float | Mapping[str, float] | None = None) -> None:
        """Sets what the requests have really cost. What was reserved too much is given back. What
        was reserved too little is counted, also beyond the limit.

        Args:
            cost: 0 to 2^53-1, or a number for each limit name, such as ``{"tokens": 1800}``. What
                is not in it has cost what was reserved.

        Raises:
            RequestError: the reservation was released, or committed with another cost (409
                ``reservation_settled``); or there is none with this id (404
                ``unknown_reservation``).
            TallykeepError: as of :meth:`AsyncClient.charge`.
        """
        await self._settle(*_api.commit(self.id, cost))

    async def release(self) -> None:
        """Gives back all that was reserved. Errors as of :meth:`commit`."""
        await self._settle(_api.release(self.id), 0)

    async def extend(self, ttl_ms: int) -> None:
        """Has the reservation expire ``ttl_ms`` from now on: 1 to 86,400,000 (a day). Errors as of
        :meth:`commit`; one that has expired cannot be extended.
        """
        operation = _api.extend(self.id, ttl_ms)
        if self.id != LOCAL:
            await self._session.perform(operation)

    def __deepcopy__(self, _: object) -> AsyncReservation:
        """A copy could settle it a second time."""
        return self

    async def __aenter__(self) -> AsyncReservation:
        return self

    async def __aexit__(self, raised: type[BaseException] | None, *_: object) -> None:
        if self._is_settled:
            return
        if raised is None:
            await self.commit()
            return
        # The caller is to see what the block has raised. The reservation expires by itself.
        with suppress(TallykeepError):
            await self.release()

    async def _settle(self, operation: _api.Operation[str], cost: Cost | None) -> None:
        self._is_settled = True
        if self.id == LOCAL:
            self._session.fallback.settle(self._held, cost)
        else:
            await self._session.perform(operation)
