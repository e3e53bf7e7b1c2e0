"""Budgets of tokens for language models that are called with `LiteLLM <https://docs.litellm.ai>`_."""

from __future__ import annotations

import asyncio
import logging
import uuid
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

import litellm
from litellm.integrations.custom_logger import CustomLogger

from ._async_client import AsyncClient
from ._reservation import AsyncReservation
from ._tokens import PASS_THROUGH, Call, bad_request, hides_usage, most_tokens, used_tokens
from .errors import TallykeepError
from .results import Limit

__all__ = ["Call", "TokenBudget", "most_tokens", "payer"]

Details = dict[str, Any]
"""What LiteLLM keeps for all attempts of a request, and passes to the hooks of its log."""

_logger = logging.getLogger("tallykeep")

# How long after the end of a request the proxy may still report its usage.
_REPORT_S = 3
# Statuses of calls that somebody has given up on, while the model may have gone on.
_GIVEN_UP = (408, 499, 504)
# Calls at whose end LiteLLM runs only the hooks of its log, as for streams.
_ONLY_LOGGED = (*PASS_THROUGH, "acreate_interaction")
# Errors with which a provider says that it does nothing.
_REFUSALS = ("RateLimitError", "InternalServerError", "ServiceUnavailableError")

# The details of the latest request of this task, or of the task that started it.
_latest: ContextVar[Details | None] = ContextVar("latest", default=None)


def payer(call: Call) -> str:
    """Who pays for a call: the key that LiteLLM's proxy was asked with or, if there is no proxy,
    the argument ``user``.

    Raises:
        litellm.BadRequestError: there is neither.
    """
    # The proxy removes this name from the metadata that its callers send.
    identifier = _metadata(call, "user_api_key_hash") or call.get("user")
    if identifier is None:
        raise bad_request(call, "a call with a budget needs the argument user")
    return str(identifier)


@dataclass(eq=False)
class _Attempt:
    """One call of a model that is reserved and not yet settled."""

    reservation: AsyncReservation
    tokens: int
    task: int
    is_sent: bool = False


@dataclass
class _Request:
    """What a budget knows of a request. LiteLLM copies and prints it."""

    attempts: list[_Attempt] = field(default_factory=list)
    # Those that have begun an attempt. Attempts that run at the same time have different ones.
    tasks: list[int] = field(default_factory=list)
    hides_usage: bool = False

    def running(self) -> _Attempt | None:
        """The innermost attempt that the current task is in."""
        return next((one for one in reversed(self.attempts) if one.task == _task()), None)

    def is_translating(self) -> bool:
        """Whether LiteLLM is calling itself, to put the running attempt into another API."""
        attempt = self.running()
        return attempt is not None and not attempt.is_sent


class TokenBudget(CustomLogger):
    """Before a call, reserves the most tokens that it can use. After it, commits those that it has
    used. Put it into ``litellm.callbacks``.

    A request can make several attempts: retries, fallbacks, or several models at once. Each may
    cost something, so each has its own reservation. Whichever hook first learns of its end settles
    it. If none does, the end of the proxy's request does, or else ``ttl_ms``.
    """

    # Or a caller of the proxy could switch off the hooks at the end of a stream, with "no-log".
    runs_on_no_log_requests = True
    # Also of a stream that fails and has a fallback.
    logs_every_failed_attempt = True

    def __init__(
        self,
        client: AsyncClient,
        type: str,
        *,
        limits: Sequence[Limit] | None = None,
        identifier: Callable[[Call], str] = payer,
        tokens: Callable[[Call], int | None] = most_tokens,
        ttl_ms: int = 600_000,
    ) -> None:
        """Does no I/O.

        Args:
            client: reserves and commits. In an outage, its ``fallback`` decides.
            type: this and ``limits`` as of :meth:`tallykeep.AsyncClient.reserve`. All limits count
                tokens, except those of ``"concurrency"``.
            limits: see ``type``.
            identifier: says who pays for a call.
            tokens: says how many tokens a call can use at most, or ``None`` to let it pass.
            ttl_ms: how long a call can take: 1 to 86,400,000 (a day). After that, or if the program
                dies, what is reserved stays counted.
        """
        super().__init__()
        # LiteLLM takes two objects for the same one if no public attribute tells them apart.
        self.id = uuid.uuid4().hex
        self._key = f"tallykeep_{self.id}"
        self._client = client
        self._type = type
        self._limits = limits
        self._identifier = identifier
        self._tokens = tokens
        self._ttl_ms = ttl_ms
        # The event loop holds its tasks only weakly.
        self._closing: set[asyncio.Task[None]] = set()

    async def async_pre_call_hook(
        self, user_api_key_dict: Any, cache: Any, data: Call, call_type: str
    ) -> None:
        """The proxy has a request. Reserves if it passes it through, which has no other hook."""
        details, task = _details(data), asyncio.current_task()
        _latest.set(details)
        request = self._request(details)
        if task is not None:
            task.add_done_callback(lambda _: self._close(request))
        if call_type == "pass_through_endpoint":
            # The whole body is the caller's, also what looks like LiteLLM's own arguments.
            key = {"user_api_key_hash": user_api_key_dict.api_key}
            own: dict[str, Any] = {"metadata": key, "litellm_metadata": key, "model_info": None}
            own |= {"route": user_api_key_dict.request_route, "call_type": call_type}
            call = {**data, **own}
            request.hides_usage = hides_usage(call)
            await self._reserve(request, call)

    async def async_pre_call_deployment_hook(self, kwargs: Call, call_type: Any) -> None:
        """An attempt begins. Reserves.

        Raises:
            litellm.BudgetExceededError: fewer tokens are left. LiteLLM's router does not take it
                for a failure of the model.
            litellm.BadRequestError: as of :func:`most_tokens` and :func:`payer`.
            TallykeepError: as of :meth:`tallykeep.AsyncClient.reserve`.
        """
        log, before = kwargs["litellm_logging_obj"], _latest.get() or {}
        details = log.model_call_details
        # Only for a call of Google's API does the translation get details of its own.
        is_google = "generate_content" in str(before.get("call_type"))
        if is_google and self._request(before).is_translating():
            details[self._key] = self._request(before)
        request = self._request(details)
        call = {**kwargs, "call_type": call_type.value if call_type else log.call_type}
        # Only callers of the proxy have a reason to make LiteLLM guess.
        if _metadata(call, "user_api_key_hash") and hides_usage(call):
            request.hides_usage = True
        if request.is_translating():
            return
        if _follows_refused_stream(kwargs, details):
            await self._settle(request, request.running(), 0)
        _latest.set(details)
        await self._reserve(request, call)

    def log_pre_api_call(self, model: str, messages: Any, kwargs: Details) -> None:
        """The request goes to the provider."""
        for attempt in self._request(kwargs).attempts:
            attempt.is_sent = True

    async def async_post_call_success_deployment_hook(
        self, request_data: Call, response: Any, call_type: Any
    ) -> None:
        """An attempt has its whole answer. Commits."""
        request = self._request(_details(request_data))
        await self._settle(request, request.running(), used_tokens(response))

    async def async_post_call_failure_deployment_hook(
        self,
        request_data: Call,
        exception: Exception,
        call_type: Any,
        fallback_depth: int | None = None,
    ) -> None:
        """An attempt has failed. Gives the tokens back, unless the model may have used them."""
        request = self._request(_details(request_data))
        if attempt := request.running():
            await self._settle(request, attempt, _used_by_failure(attempt, exception))

    async def async_log_success_event(
        self, kwargs: Details, response_obj: Any, start_time: Any, end_time: Any
    ) -> None:
        """A request has its answer. Commits if LiteLLM runs no hook at the attempt's end."""
        request = self._request(kwargs)
        last = request.attempts[-1] if request.attempts else None
        if kwargs.get("cache_hit"):
            await self._settle(request, last, 0)
        elif kwargs.get("stream") or kwargs.get("call_type") in _ONLY_LOGGED:
            used = None if _is_abandoned(kwargs) else used_tokens(response_obj)
            await self._settle(request, last, used)

    async def async_log_failure_event(
        self, kwargs: Details, response_obj: Any, start_time: Any, end_time: Any
    ) -> None:
        """A stream has broken, or something has refused the call, such as another budget."""
        await self._fail(kwargs, kwargs.get("exception"))

    async def async_post_call_failure_hook(
        self,
        request_data: Call,
        original_exception: Exception,
        user_api_key_dict: Any,
        traceback_str: str | None = None,
    ) -> None:
        """A request of the proxy has failed, such as one that it has passed through."""
        await self._fail(_latest.get() or {}, original_exception)

    def _request(self, details: Details | None) -> _Request:
        # It lives as long as the details, under a name that no caller can guess. The id of a call
        # would not do: callers of the proxy can choose it.
        return _Request() if details is None else details.setdefault(self._key, _Request())

    async def _reserve(self, request: _Request, call: Call) -> None:
        request.tasks.append(_task())
        tokens = self._tokens(call)
        if tokens is None:
            return
        decision, reservation = await self._client.reserve(
            self._identifier(call),
            self._type,
            limits=self._limits,
            cost=tokens,
            ttl_ms=self._ttl_ms,
            on_expiry="charge",
        )
        if reservation is None and decision.retry_after_s is None:
            message = f"the call can use {tokens} tokens, which is more than its whole budget"
            raise litellm.BudgetExceededError(tokens, 0, message)
        if reservation is None:
            message = f"the call can use {tokens} tokens: try again in {decision.retry_after_s} s"
            raise litellm.BudgetExceededError(tokens, decision.remaining, message)
        request.attempts.append(_Attempt(reservation, tokens, _task()))

    async def _fail(self, details: Details, error: object) -> None:
        request = self._request(details)
        attempt = request.running()
        # Of several models at once, one that fails must not give back the tokens of another.
        if attempt is None and request.attempts and len(set(request.tasks)) == 1:
            attempt = request.attempts[0]
        if attempt is not None:
            has_begun = details.get("completion_start_time")
            used = None if has_begun else _used_by_failure(attempt, error)
            await self._settle(request, attempt, used)

    async def _settle(self, request: _Request, attempt: _Attempt | None, used: int | None) -> None:
        """Commits an attempt. If ``used`` is not known, the tokens stay counted as reserved."""
        if attempt is None:
            return
        request.attempts.remove(attempt)
        if used and request.hides_usage:
            used = max(used, attempt.tokens)
        try:
            await attempt.reservation.commit(used)
        except TallykeepError as error:
            _logger.warning("%d tokens stay counted as reserved: %s", attempt.tokens, error)

    def _close(self, request: _Request) -> None:
        """Settles what no hook has by the end of the proxy's request."""

        async def close() -> None:
            await asyncio.sleep(_REPORT_S)
            while request.attempts:
                await self._settle(request, request.attempts[0], None)

        if request.attempts:
            task = asyncio.create_task(close())
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)


def _task() -> int:
    return id(asyncio.current_task())


def _details(call: Call) -> Details | None:
    return getattr(call.get("litellm_logging_obj"), "model_call_details", None)


def _used_by_failure(attempt: _Attempt, error: object) -> int | None:
    status = getattr(error, "status_code", None)
    is_lost = status is None or isinstance(error, litellm.APIConnectionError)
    return None if status in _GIVEN_UP or (is_lost and attempt.is_sent) else 0


def _is_abandoned(details: Details) -> bool:
    """Whether the caller has left a stream. The usage is then a guess from what was sent to it."""
    return bool(_metadata(details.get("litellm_params") or {}, "client_disconnected"))


def _follows_refused_stream(call: Call, details: Details) -> bool:
    """Whether the attempt before was a stream that the provider refused. The router opens some
    streams itself, such as Gemini's, and runs no hook if that fails.
    """
    previous = _metadata(call, "previous_models")
    before = previous[-1] if isinstance(previous, list | tuple) else None
    is_refused = isinstance(before, Mapping) and before.get("exception_type") in _REFUSALS
    return is_refused and bool(details.get("stream")) and not details.get("completion_start_time")


def _metadata(call: Call, name: str) -> Any:
    # Which of the two the proxy and the router write to depends on the route.
    places = (call.get("litellm_metadata"), call.get("metadata"))
    return next((one[name] for one in places if isinstance(one, Mapping) and one.get(name)), None)
