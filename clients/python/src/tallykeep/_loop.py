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

T = TypeVar("T")

# Held by the one thread that may do I/O directly, outside the loop. A fork waits for this lock too.
direct_io = threading.Lock()
_lock = threading.RLock()
_loop: asyncio.AbstractEventLoop | None = None
_thread: threading.Thread | None = None
# For each forking thread, the events that resume the loop's thread.
_forks = threading.local()
# Maximum time that a fork waits for the loop's thread to pause.
PAUSE_TIMEOUT_S = 1.0
# In a child, the loops inherited from its ancestors. They must not be garbage-collected, because
# calls in progress on them would then shut down connections that the parent still uses.
_inherited_loops: list[asyncio.AbstractEventLoop | None] = []
# Objects with state that a child must not inherit, such as a lock. `_reset_state` replaces it.
_resettables: WeakSet[Any] = WeakSet()
reset_after_fork = _resettables.add


class _Loop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        # Avoid epoll, whose interest list a child would share with its parent.
        selector = getattr(selectors, "PollSelector", selectors.SelectSelector)
        super().__init__(selector())

    async def getaddrinfo(self, *args: Any, **kwargs: Any) -> Any:
        """Resolves a host name, even during interpreter shutdown, when no thread can start."""
        try:
            return await super().getaddrinfo(*args, **kwargs)
        except RuntimeError:
            return socket.getaddrinfo(*args, **kwargs)


def start() -> asyncio.AbstractEventLoop:
    """Returns the background loop, and starts it if needed.

    Raises:
        RuntimeError: the interpreter is shutting down, so no thread can start.
    """
    global _loop, _thread
    with _lock:
        if _loop is None:
            loop = _Loop()
            thread = threading.Thread(target=loop.run_forever, name="tallykeep", daemon=True)
            thread.start()
            _loop, _thread = loop, thread
        return _loop


def run(coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine on the loop, and waits for its result.

    Raises:
        RuntimeError: the call would deadlock.
    """
    if sys.is_finalizing() or threading.current_thread() is _thread:
        coroutine.close()
        raise RuntimeError(
            "tallykeep cannot be called during interpreter shutdown or by its own log handlers"
        )
    future = asyncio.run_coroutine_threadsafe(coroutine, start())
    try:
        return future.result()
    finally:
        # This has no effect unless a signal, such as Ctrl-C, interrupted the wait.
        future.cancel()


def _before_fork() -> None:
    resume = threading.Event()
    vars(_forks).setdefault("resume", []).append(resume)
    with _lock:
        loop = _loop
    if loop is None or threading.current_thread() is _thread:
        return
    is_paused = threading.Event()

    def pause() -> None:
        with direct_io:
            is_paused.set()
            resume.wait()

    loop.call_soon_threadsafe(pause)
    is_paused.wait(PAUSE_TIMEOUT_S)


def _after_fork_in_parent() -> None:
    _forks.resume.pop().set()


def _after_fork_in_child() -> None:
    global direct_io, _lock, _loop, _thread, _forks
    direct_io, _lock, _forks = threading.Lock(), threading.RLock(), threading.local()
    _inherited_loops.append(_loop)
    _loop, _thread = None, None
    for resettable in _resettables:
        resettable._reset_state()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_before_fork,
        after_in_parent=_after_fork_in_parent,
        after_in_child=_after_fork_in_child,
    )
