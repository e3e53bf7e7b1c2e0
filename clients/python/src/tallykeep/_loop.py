"""The event loop on which the calls of code that blocks are made, in a thread of its own.

There is one for all clients of a process. The thread starts with the first call. For the moment of
a fork it stands still between two steps, where it holds no lock. One of OpenSSL, for instance,
would stay locked in the child for ever. The child has a loop and a thread of its own.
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

# Held by the one thread that does its own I/O, beside the loop. A fork waits for it too.
own_io = threading.Lock()
_lock = threading.RLock()
_loop: asyncio.AbstractEventLoop | None = None
_thread: threading.Thread | None = None
# Of each thread that forks, the events by which the thread of the loop goes on.
_forks = threading.local()
# How long a fork waits for the thread to stand still.
STILL_S = 1.0
# The parent's loops, in a child. Calls may have been under way on them, which would shut down their
# connections for the parent too if they were collected.
_of_parents: list[asyncio.AbstractEventLoop | None] = []
# Objects with state that a child must not inherit, such as a lock. `_begin_anew` replaces it.
_renewables: WeakSet[Any] = WeakSet()
begin_anew_after_fork = _renewables.add


class _Loop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        # Not epoll: the kernel would let a child change what its parent waits for.
        selector = getattr(selectors, "PollSelector", selectors.SelectSelector)
        super().__init__(selector())

    async def getaddrinfo(self, *args: Any, **kwargs: Any) -> Any:
        """Resolves a name, also while the interpreter ends and lets no thread do it."""
        try:
            return await super().getaddrinfo(*args, **kwargs)
        except RuntimeError:
            return socket.getaddrinfo(*args, **kwargs)


def start() -> asyncio.AbstractEventLoop:
    """The loop, which runs.

    Raises:
        RuntimeError: the interpreter ends, and lets no thread begin.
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
    """Runs a coroutine on the loop, and waits for it.

    Raises:
        RuntimeError: that would wait for ever.
    """
    if sys.is_finalizing() or threading.current_thread() is _thread:
        coroutine.close()
        raise RuntimeError(
            "tallykeep cannot be called while the interpreter ends or by a handler of its own logs"
        )
    future = asyncio.run_coroutine_threadsafe(coroutine, start())
    try:
        return future.result()
    finally:
        # Does nothing unless a signal, like that of Ctrl-C, ended the wait.
        future.cancel()


def _before_fork() -> None:
    go_on = threading.Event()
    vars(_forks).setdefault("go_on", []).append(go_on)
    with _lock:
        loop = _loop
    if loop is None or threading.current_thread() is _thread:
        return
    is_still = threading.Event()

    def stand_still() -> None:
        with own_io:
            is_still.set()
            go_on.wait()

    loop.call_soon_threadsafe(stand_still)
    is_still.wait(STILL_S)


def _after_fork_in_parent() -> None:
    _forks.go_on.pop().set()


def _after_fork_in_child() -> None:
    global own_io, _lock, _loop, _thread, _forks
    own_io, _lock, _forks = threading.Lock(), threading.RLock(), threading.local()
    _of_parents.append(_loop)
    _loop, _thread = None, None
    for renewable in _renewables:
        renewable._begin_anew()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_before_fork,
        after_in_parent=_after_fork_in_parent,
        after_in_child=_after_fork_in_child,
    )
