"""Intercepts the calls for which LiteLLM runs no hook that can reject them."""

from collections.abc import Callable
from typing import Any

import litellm.utils

from ._tokens import Call


def install_guard(admit: Callable[[Call], None]) -> None:
    """Makes LiteLLM pass each blocking call to ``admit`` before it contacts a provider. An error
    from ``admit`` rejects the call.
    """
    set_up = litellm.utils.function_setup

    # A blocking call runs only logging hooks, whose errors LiteLLM ignores. A batch runs none.
    def set_up_call(*positional: Any, **arguments: Any) -> Any:
        if arguments.get("is_async_call") is False and positional:
            admit({**arguments, "call_type": positional[0]})
        return set_up(*positional, **arguments)

    litellm.utils.function_setup = set_up_call
