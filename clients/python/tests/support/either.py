"""Gives `AsyncClient` the interface of `Client`, so that each test can run against both."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

from tallykeep import AsyncClient, AsyncReservation, Client, Export

T = TypeVar("T")


class BlockingReservation:
    """Runs the calls of an :class:`AsyncReservation` on the loop of its client."""

    def __init__(self, client: BlockingClient, reservation: AsyncReservation) -> None:
        self.record = reservation.record
        self._client = client
        self._reservation = reservation

    @property
    def id(self) -> str:
        return self._reservation.id

    def __getattr__(self, name: str) -> Any:
        call = getattr(self._reservation, name)
        return lambda *args: self._client._wait(call(*args))

    def __enter__(self) -> BlockingReservation:
        self._client._wait(self._reservation.__aenter__())
        return self

    def __exit__(self, *exception_info: Any) -> None:
        self._client._wait(self._reservation.__aexit__(*exception_info))


class Blocking:
    """Runs the coroutine methods of an object on an event loop in a background thread."""

    def __init__(self, asynchronous: Any) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever)
        self._thread.start()
        self._asynchronous = asynchronous

    def _wait(self, coroutine: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(120)

    def __getattr__(self, name: str) -> Any:
        call = getattr(self._asynchronous, name)
        return lambda *args, **kwargs: self._wait(call(*args, **kwargs))

    def end(self, last: Coroutine[Any, Any, None]) -> None:
        """Runs a final coroutine, and stops the thread."""
        self._wait(last)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()


class BlockingClient(Blocking):
    """An :class:`AsyncClient` with the blocking methods of a :class:`Client`."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(AsyncClient(*args, **kwargs))

    def set_token(self, token: str) -> None:
        self._asynchronous.set_token(token)

    def reserve(self, *args: Any, **kwargs: Any) -> Any:
        return self._reserved(self._asynchronous.reserve(*args, **kwargs))

    def reserve_all(self, *args: Any, **kwargs: Any) -> Any:
        return self._reserved(self._asynchronous.reserve_all(*args, **kwargs))

    def _reserved(self, call: Coroutine[Any, Any, Any]) -> Any:
        result = self._wait(call)
        if result.reservation is None:
            return result
        return result._replace(reservation=BlockingReservation(self, result.reservation))

    def reservation(self, id: str) -> BlockingReservation:
        return BlockingReservation(self, self._asynchronous.reservation(id))

    @contextmanager
    def export(self, *args: Any, **kwargs: Any) -> Iterator[Export]:
        context = self._asynchronous.export(*args, **kwargs)

        async def enter() -> Any:
            return await context.__aenter__()

        async def leave() -> None:
            await context.__aexit__(None, None, None)

        async def read_next(parts: Any) -> bytes | None:
            return await anext(parts, None)

        def blocking(parts: Any) -> Iterator[bytes]:
            while (part := self._wait(read_next(parts))) is not None:
                yield part

        parts = self._wait(enter())
        try:
            yield Export(blocking(parts), parts.archived_until_ms, parts.expired_until_ms)
        finally:
            self._wait(leave())

    def close(self) -> None:
        """Closes the client, and stops the thread."""
        self.end(self._asynchronous.close())


def open_client(kind: str, *args: Any, **kwargs: Any) -> Any:
    """Creates a client. ``kind`` is ``"sync"`` or ``"async"``."""
    return (Client if kind == "sync" else BlockingClient)(*args, **kwargs)
