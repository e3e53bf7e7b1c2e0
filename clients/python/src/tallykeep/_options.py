"""Rejects unknown options with a list of the known ones, which Python's own error lacks."""

import inspect
from collections.abc import Callable, Collection, Iterable
from functools import wraps
from typing import Any, TypeVar, cast

Function = TypeVar("Function", bound=Callable[..., Any])
Class = TypeVar("Class", bound=type)


def reject_unknown(kind: str, names: Iterable[str], known: Collection[str]) -> None:
    """Raises a TypeError unless all ``names`` are ``known``. ``kind`` is such as "filter"."""
    for name in names:
        if name not in known:
            raise TypeError(f"unknown {kind} {name}: use one of {', '.join(known)}")


def check_options(function: Function) -> Function:
    """Decorates a function with :func:`reject_unknown`, unless it takes any keyword or none."""
    parameters = inspect.signature(function).parameters
    known = dict.fromkeys(name for name in parameters if name != "self")
    if not known or any(one.kind is one.VAR_KEYWORD for one in parameters.values()):
        return function

    def call(*args: Any, **kwargs: Any) -> Any:
        reject_unknown("argument", kwargs, known)
        return function(*args, **kwargs)

    # Frameworks and `unittest.mock` must still recognize a coroutine function.
    async def call_async(*args: Any, **kwargs: Any) -> Any:
        return await call(*args, **kwargs)

    is_async = inspect.iscoroutinefunction(function)
    return cast(Function, wraps(function)(call_async if is_async else call))


def check_all_options(cls: Class) -> Class:
    """Applies :func:`check_options` to the constructor and the public methods of a class."""
    for name, member in list(vars(cls).items()):
        if inspect.isfunction(member) and (name == "__init__" or not name.startswith("_")):
            setattr(cls, name, check_options(member))
    return cls
