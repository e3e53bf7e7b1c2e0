"""The background event loop that runs the calls of the blocking clients.

All clients of a process share one loop, whose thread starts with the first call. During a fork, the
thread pauses between two callbacks, where it holds no lock. Otherwise a lock, such as one of
OpenSSL's, would stay locked in the child forever. The child gets its own loop and thread.
"""

from __future__ import annotations

import asyncio
import os
import selectors
import socket
import sys
import threading
from collections.abc import Coroutine
from typing import Any, TypeVar
from weakref import WeakSet

from . import _clock

T = TypeVar("T")

_lock = threading.RLock()
_loop: _Loop | None = None
_thread: threading.Thread | None = None
# Maximum time that a fork waits for the loop's thread to pause.
PAUSE_TIMEOUT_S = 1.0
# In a child, the loops inherited from its ancestors. They must not be garbage-collected, because
# calls in progress on them would then shut down connections that the parent still uses.
_inherited_loops: list[asyncio.AbstractEventLoop | None] = []
# Objects with state that a child must not inherit, such as a lock. `_reset_state` replaces it.
_resettables: WeakSet[Any] = WeakSet()
reset_after_fork = _resettables.add


class DeadlockError(RuntimeError):
    """The caller cannot wait for the loop, so its call was not started."""


class SteadyTask(asyncio.Task[None]):
    """A task that ignores ``cancel``, so that ``asyncio.run`` waits for it before it returns."""

    def cancel(self, msg: object = None) -> bool:
        return False


class _Loop(asyncio.SelectorEventLoop):
    """The loop creates its own lock and hooks, because gevent may patch after the import."""

    def __init__(self) -> None:
        # Avoid epoll, whose interest list a child would share with its parent.
        selector = getattr(selectors, "PollSelector", selectors.SelectSelector)
        super().__init__(selector())
        # Held by the one thread that may do I/O outside the loop. A fork waits for this lock too.
        self.direct_io = threading.Lock()
        # For each forking thread, the events that resume the loop's thread.
        self._forks = threading.local()
        # Later hooks run first. This one switches greenlets, so it must run before that of gevent.
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(before=self._pause, after_in_parent=self._resume)

    def time(self) -> float:
        return _clock.monotonic()

    def _pause(self) -> None:
        if self is not _loop or threading.current_thread() is _thread:
            return
        is_paused, resume = threading.Event(), threading.Event()
        vars(self._forks).setdefault("resume", []).append(resume)

        def pause() -> None:
            with self.direct_io:
                is_paused.set()
                resume.wait()

        self.call_soon_threadsafe(pause)
        is_paused.wait(PAUSE_TIMEOUT_S)

    def _resume(self) -> None:
        if events := vars(self._forks).get("resume"):
            events.pop().set()

    def run_forever(self) -> None:
        greenlet = sys.modules.get("greenlet")
        if greenlet is not None and greenlet.getcurrent().parent is not None:
            self._hide_from_other_greenlets(greenlet)
        super().run_forever()

    def _hide_from_other_greenlets(self, greenlet: Any) -> None:
        """Under gevent, the loop's thread is a greenlet, and shares asyncio's thread state with the
        application. Django, for one, refuses to work in a thread that has a running loop. So each
        switch from or to this greenlet also swaps the running loop.
        """
        own, inactive = greenlet.getcurrent(), None

        def swap() -> None:
            nonlocal inactive
            active = asyncio._get_running_loop()
            asyncio._set_running_loop(inactive)
            inactive = active

        def on_switch(event: str, greenlets: tuple[object, object]) -> None:
            if own in greenlets:
                swap()
            if previous is not None:
                previous(event, greenlets)

        swap()
        previous = greenlet.settrace(on_switch)
        self.call_soon(sys.set_asyncgen_hooks, *sys.get_asyncgen_hooks())

    async def getaddrinfo(self, *args: Any, **kwargs: Any) -> Any:
        """Resolves a host name, even during interpreter shutdown, when no thread can start."""
        try:
            return await super().getaddrinfo(*args, **kwargs)
        except RuntimeError:
            return socket.getaddrinfo(*args, **kwargs)


def start() -> _Loop:
    """Returns the background loop, and starts it if needed.

    Raises:
        RuntimeError: the interpreter is shutting down, so no thread can start.
    """
    global _loop, _thread
    with _lock:
        if _loop is None:
            # Assign first: under gevent, other greenlets can get here while the thread starts.
            _loop = _Loop()
            _thread = threading.Thread(target=_loop.run_forever, name="tallykeep", daemon=True)
            try:
                _thread.start()
            except RuntimeError:
                _loop = None
                raise
        return _loop


def run(coroutine: Coroutine[Any, Any, T], *, is_cancellable: bool = True) -> T:
    """Runs a coroutine on the loop, and waits for its result. If a signal or gevent interrupts the
    wait, the coroutine is cancelled, unless ``is_cancellable`` is false.

    Raises:
        DeadlockError: the call would deadlock.
    """
    if sys.is_finalizing() or threading.current_thread() is _thread:
        coroutine.close()
        raise DeadlockError(
            "tallykeep cannot be called during interpreter shutdown or by its own log handlers"
        )
    future = asyncio.run_coroutine_threadsafe(coroutine, start())
    try:
        return future.result()
    finally:
        if is_cancellable:
            future.cancel()


def can_block() -> bool:
    """Returns false if the caller runs on an event loop: that of asyncio, or gevent's hub."""
    hub = sys.modules.get("gevent.hub")
    is_in_hub = hub is not None and isinstance(hub.getcurrent(), hub.Hub)
    return asyncio._get_running_loop() is None and not is_in_hub


def _after_fork_in_child() -> None:
    global _lock, _loop, _thread
    _lock = threading.RLock()
    _inherited_loops.append(_loop)
    _loop, _thread = None, None
    for resettable in _resettables:
        resettable._reset_state()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)
