"""Intercepts the calls for which LiteLLM runs no hook that can reject them."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import litellm.utils

from ._tokens import Call


def install_guards(admit: Callable[[Call], None]) -> None:
    """Makes LiteLLM pass each blocking call, and each run of an assistant, to ``admit`` before it
    contacts a provider. An error from ``admit`` rejects the call.
    """
    set_up = litellm.utils.function_setup

    # A blocking call runs only logging hooks, whose errors LiteLLM ignores. A batch runs none.
    def set_up_call(*positional: Any, **arguments: Any) -> Any:
        if arguments.get("is_async_call") is False and positional:
            admit({**arguments, "call_type": positional[0]})
        return set_up(*positional, **arguments)

    litellm.utils.function_setup = set_up_call

    # Assistants run no hooks, not even in the proxy. A version without them needs no guard.
    with suppress(ImportError):
        from litellm.assistants.main import azure_assistants_api, openai_assistants_api

        _guard_runs(azure_assistants_api, admit)
        _guard_runs(openai_assistants_api, admit)


def _guard_runs(api: Any, admit: Callable[[Call], None]) -> None:
    run = api.run_thread

    def run_thread(**arguments: Any) -> Any:
        admit({**arguments, "call_type": "run_thread"})
        return run(**arguments)

    api.run_thread = run_thread
