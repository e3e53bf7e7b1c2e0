"""Token budgets for language models that are called with `LiteLLM <https://docs.litellm.ai>`_."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

import litellm
from litellm.integrations.custom_logger import CustomLogger

from ._async_client import AsyncClient
from ._litellm_guards import install_guard
from ._options import check_options
from ._reservation import AsyncReservation
from ._tokens import (
    PASS_THROUGH,
    Call,
    bad_request,
    estimate_max_tokens,
    hides_usage,
    uncountable,
    used_tokens,
)
from .results import Duration, Limit

__all__ = ["Call", "TokenBudget", "estimate_max_tokens", "identify_payer"]

Details = dict[str, Any]
"""The state that LiteLLM keeps across all attempts of a request, and passes to logging hooks."""

# How long after the end of a request the proxy may still report its usage.
_REPORT_S = 3
# Statuses of calls that were abandoned, although the model may have continued.
_ABANDONED_STATUSES = (408, 499, 504)
# Call types for which LiteLLM runs only the logging hooks at the end, as for streams.
_ONLY_LOGGED = (*PASS_THROUGH, "acreate_interaction", "acreate", "aimage_variation")
# Errors that mean that the provider rejected the call without processing it.
_REJECTIONS = ("RateLimitError", "InternalServerError", "ServiceUnavailableError")

# The details of the latest request of this task, or of the task that started it.
_latest: ContextVar[Details | None] = ContextVar("latest", default=None)


def identify_payer(call: Call) -> str:
    """Returns who pays for a call: the hash of the API key that was sent to LiteLLM's proxy or,
    without a proxy, the ``user`` argument.

    Raises:
        litellm.BadRequestError: the call has neither.
    """
    # The proxy removes this name from the metadata that its callers send.
    identifier = _metadata_value(call, "user_api_key_hash") or call.get("user")
    if identifier is None:
        raise bad_request(call, "a call with a budget needs the argument user")
    return str(identifier)


@dataclass(eq=False)
class _Attempt:
    """One call of a model, with a reservation that is not yet settled."""

    reservation: AsyncReservation
    tokens: int
    task: int
    is_sent: bool = False


@dataclass
class _RequestState:
    """A budget's state for one request. LiteLLM copies and prints this object."""

    attempts: list[_Attempt] = field(default_factory=list)
    # The ids of the tasks that have started an attempt. Concurrent attempts have different tasks.
    tasks: list[int] = field(default_factory=list)
    hides_usage: bool = False
    # Whether a task of the proxy is serving the request, and will settle what remains at its end.
    is_watched: bool = False

    def current_attempt(self) -> _Attempt | None:
        """Returns the innermost attempt of the current task, if any."""
        return next((one for one in reversed(self.attempts) if one.task == _task_id()), None)

    def is_translating(self) -> bool:
        """Returns true if LiteLLM is calling itself to translate the attempt to another API."""
        attempt = self.current_attempt()
        return attempt is not None and not attempt.is_sent


class TokenBudget(CustomLogger):
    """Reserves the maximum number of tokens before a call, and commits the actual number after it.
    Add an instance to ``litellm.callbacks``.

    A request can make several attempts: retries, fallbacks, or several models at once. Each may use
    tokens, so each has its own reservation. The first hook that sees an attempt end settles it.
    Otherwise it is settled when the proxy's request ends, or else after ``ttl_ms``.
    """

    # Otherwise a caller of the proxy could disable the hooks at the end of a stream with "no-log".
    runs_on_no_log_requests = True
    # Also run the failure hook for a stream that fails and has a fallback.
    logs_every_failed_attempt = True

    @check_options
    def __init__(
        self,
        client: AsyncClient,
        type: str,
        *,
        limits: Sequence[Limit] | None = None,
        token_limits: Sequence[str] = ("tokens",),
        identifier: Callable[[Call], str] = identify_payer,
        tokens: Callable[[Call], int | None] = estimate_max_tokens,
        ttl_ms: Duration = 600_000,
    ) -> None:
        """Creates a budget. Does no I/O.

        Args:
            client: reserves and commits. During an outage, its ``fallback`` decides.
            type: see :meth:`tallykeep.AsyncClient.reserve`.
            limits: as for ``reserve``.
            token_limits: the names of the limits that count tokens. Other limits count calls, even
                failed ones, unless they are metered.
            identifier: returns who pays for a call.
            tokens: returns a call's maximum number of tokens, or ``None`` to not count the call.
                A blocking call is allowed only if it returns ``None``.
            ttl_ms: how long a reservation lasts: 1 to 86,400,000 (a day). After that, the reserved
                tokens stay counted. The proxy renews it while the request runs. Elsewhere, it must
                exceed the longest call, because LiteLLM does not report an abandoned call.
        """
        super().__init__()
        if limits is not None and not {*token_limits} <= {limit.name for limit in limits}:
            raise ValueError(f"limits must contain a limit for each name in {token_limits!r}")
        # LiteLLM treats two callbacks as duplicates unless a public attribute distinguishes them.
        self.id = secrets.token_hex(16)
        self._key = f"tallykeep_{self.id}"
        self._client = client
        self._type = type
        self._limits = limits
        self._token_limits = token_limits
        self._identifier = identifier
        self._tokens = tokens
        self._ttl_ms = ttl_ms
        # The event loop keeps only weak references to its tasks.
        self._closing: set[asyncio.Task[None]] = set()

    async def async_pre_call_hook(
        self, user_api_key_dict: Any, cache: Any, data: Call, call_type: str
    ) -> None:
        """Starts tracking a proxy request. Reserves for pass-through, which has no later hook."""
        details, task = _call_details(data), asyncio.current_task()
        _latest.set(details)
        request = self._request_state(details)
        if task is not None:
            request.is_watched = True
            task.add_done_callback(lambda _: self._settle_remaining(request))
        if call_type == "pass_through_endpoint":
            # The caller controls the whole body, including what looks like LiteLLM's arguments.
            key = {"user_api_key_hash": user_api_key_dict.api_key}
            own: dict[str, Any] = {"metadata": key, "litellm_metadata": key, "model_info": None}
            own |= {"route": user_api_key_dict.request_route, "call_type": call_type}
            # LiteLLM creates the details of a WebSocket only after this hook.
            call = {**data, **own, "websocket": details is None}
            request.hides_usage = hides_usage(call)
            await self._reserve(request, call)

    async def async_pre_call_deployment_hook(self, kwargs: Call, call_type: Any) -> None:
        """Reserves tokens at the start of an attempt.

        Raises:
            litellm.BudgetExceededError: a limit denies the call. LiteLLM's router does not treat
                this as a failure of the model.
            litellm.BadRequestError: see :func:`estimate_max_tokens` and :func:`identify_payer`.
            TallykeepError: see :meth:`tallykeep.AsyncClient.reserve`.
        """
        if call_type in ("completion", "responses"):
            return  # `_require_free` has already admitted this blocking call.
        log, before = kwargs["litellm_logging_obj"], _latest.get() or {}
        details = log.model_call_details
        # A translated call gets its own details only if the original call uses Google's API.
        is_google = "generate_content" in str(before.get("call_type"))
        if is_google and self._request_state(before).is_translating():
            details[self._key] = self._request_state(before)
        request = self._request_state(details)
        call = {**kwargs, "call_type": call_type.value if call_type else log.call_type}
        # Only callers of the proxy have a motive to hide their usage.
        if _metadata_value(call, "user_api_key_hash") and hides_usage(call):
            request.hides_usage = True
        if request.is_translating():
            return
        if _follows_rejected_stream(kwargs, details):
            await self._settle(request, request.current_attempt(), 0)
        _latest.set(details)
        await self._reserve(request, call)

    def log_pre_api_call(self, model: str, messages: Any, kwargs: Details) -> None:
        """Marks the request's attempts as sent to the provider."""
        for attempt in self._request_state(kwargs).attempts:
            attempt.is_sent = True

    async def async_post_call_success_deployment_hook(
        self, request_data: Call, response: Any, call_type: Any
    ) -> None:
        """Commits the used tokens when an attempt has received its complete response."""
        request = self._request_state(_call_details(request_data))
        await self._settle(request, request.current_attempt(), used_tokens(response))

    async def async_post_call_failure_deployment_hook(
        self,
        request_data: Call,
        exception: Exception,
        call_type: Any,
        fallback_depth: int | None = None,
    ) -> None:
        """Refunds the tokens of a failed attempt, unless the model may have used them."""
        request = self._request_state(_call_details(request_data))
        if attempt := request.current_attempt():
            await self._settle(request, attempt, _usage_after_failure(attempt, exception))

    async def async_log_success_event(
        self, kwargs: Details, response_obj: Any, start_time: Any, end_time: Any
    ) -> None:
        """Commits a successful request if LiteLLM runs no hook at the end of its attempt."""
        request = self._request_state(kwargs)
        last = request.attempts[-1] if request.attempts else None
        if kwargs.get("cache_hit"):
            await self._settle(request, last, 0)
        elif kwargs.get("stream") or kwargs.get("call_type") in _ONLY_LOGGED:
            used = None if _is_abandoned(kwargs) else used_tokens(response_obj)
            await self._settle(request, last, used)

    async def async_log_failure_event(
        self, kwargs: Details, response_obj: Any, start_time: Any, end_time: Any
    ) -> None:
        """Settles an attempt whose stream broke, or that another callback rejected."""
        await self._settle_failure(kwargs, kwargs.get("exception"))

    async def async_post_call_failure_hook(
        self,
        request_data: Call,
        original_exception: Exception,
        user_api_key_dict: Any,
        traceback_str: str | None = None,
    ) -> None:
        """Settles a failed request of the proxy, such as a pass-through request."""
        await self._settle_failure(_latest.get() or {}, original_exception)

    def _request_state(self, details: Details | None) -> _RequestState:
        # The state lives as long as the details, under a key that no caller can guess. The call id
        # would be unsafe as a key, because callers of the proxy can choose it.
        return (
            _RequestState() if details is None else details.setdefault(self._key, _RequestState())
        )

    async def _reserve(self, request: _RequestState, call: Call) -> None:
        request.tasks.append(_task_id())
        tokens = self._tokens(call)
        if tokens is None:
            return
        cost = dict.fromkeys(self._token_limits, tokens)
        decision, reservation = await self._client.reserve(
            self._identifier(call),
            self._type,
            limits=self._limits,
            cost=cost,
            ttl_ms=self._ttl_ms,
            on_expiry="charge",
        )
        if reservation is None:
            wait_s = decision.retry_after_s
            advice = "waiting will not help" if wait_s is None else f"try again in {wait_s} s"
            if wait_s is None and not decision.counted:
                advice += ", because the cost is too high, or token_limits names an unknown limit"
            message = f"the limits deny a call that can cost {cost}: {advice}"
            raise litellm.BudgetExceededError(tokens, decision.remaining, message)
        request.attempts.append(_Attempt(reservation, tokens, _task_id()))
        if request.is_watched:
            reservation._keep_alive(asyncio.get_running_loop())

    async def _settle_failure(self, details: Details, error: object) -> None:
        request = self._request_state(details)
        attempt = request.current_attempt()
        # If several models run at once, one that fails must not refund the tokens of another.
        if attempt is None and request.attempts and len(set(request.tasks)) == 1:
            attempt = request.attempts[0]
        if attempt is not None:
            has_begun = details.get("completion_start_time")
            used = None if has_begun else _usage_after_failure(attempt, error)
            await self._settle(request, attempt, used)

    async def _settle(
        self, request: _RequestState, attempt: _Attempt | None, used: int | None
    ) -> None:
        """Commits an attempt. If ``used`` is None, the reserved tokens stay counted."""
        if attempt is None:
            return
        request.attempts.remove(attempt)
        if used and request.hides_usage:
            used = max(used, attempt.tokens)
        try:
            if used is not None:
                attempt.reservation.record(dict.fromkeys(self._token_limits, used))
        finally:
            # The renewals must end even if the provider has reported an invalid number.
            await attempt.reservation._finish(failed=False)

    def _settle_remaining(self, request: _RequestState) -> None:
        """Settles the attempts that no hook has settled by the end of the proxy's request."""

        async def close() -> None:
            await asyncio.sleep(_REPORT_S)
            while request.attempts:
                await self._settle(request, request.attempts[0], None)

        request.is_watched = False
        if request.attempts:
            task = asyncio.create_task(close())
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)


def _require_free(call: Call) -> None:
    """Rejects a call for which no budget can reserve, unless it costs no tokens."""
    for callback in litellm.callbacks:
        if isinstance(callback, TokenBudget) and callback._tokens(call) is not None:
            raise uncountable(call, call["call_type"])


install_guard(_require_free)


def _task_id() -> int:
    return id(asyncio.current_task())


def _call_details(call: Call) -> Details | None:
    return getattr(call.get("litellm_logging_obj"), "model_call_details", None)


def _usage_after_failure(attempt: _Attempt, error: object) -> int | None:
    status = getattr(error, "status_code", None)
    is_lost = status is None or isinstance(error, litellm.APIConnectionError)
    return None if status in _ABANDONED_STATUSES or (is_lost and attempt.is_sent) else 0


def _is_abandoned(details: Details) -> bool:
    """Returns true if the caller disconnected from a stream. The usage is then only an estimate."""
    return bool(_metadata_value(details.get("litellm_params") or {}, "client_disconnected"))


def _follows_rejected_stream(call: Call, details: Details) -> bool:
    """Returns true if the previous attempt was a stream that the provider rejected. The router
    opens some streams itself, such as Gemini's, and runs no hook if that fails.
    """
    previous = _metadata_value(call, "previous_models")
    before = previous[-1] if isinstance(previous, list | tuple) else None
    is_rejected = isinstance(before, Mapping) and before.get("exception_type") in _REJECTIONS
    return is_rejected and bool(details.get("stream")) and not details.get("completion_start_time")


def _metadata_value(call: Call, name: str) -> Any:
    # The route determines which of these two fields the proxy and the router write to.
    places = (call.get("litellm_metadata"), call.get("metadata"))
    return next((one[name] for one in places if isinstance(one, Mapping) and one.get(name)), None)
