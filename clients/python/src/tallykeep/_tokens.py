"""How many tokens a call of a language model can use, and has used, whatever the API's dialect."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import reduce
from typing import Any

import litellm

Call = Mapping[str, Any]
"""The arguments of a call, such as ``litellm.acompletion``. ``call_type`` is its name. For what
the proxy passes through, they are the request's body and its ``route``.
"""

# Where Google's API has its settings.
_SETTINGS = ("config", "generationConfig", "generation_config")
# Calls that have an answer of text, and the arguments by which each bounds it. A provider may
# ignore the bound of another call.
_CHAT = ("max_tokens", "max_completion_tokens")
_RESPONSES = ("max_output_tokens",)
_GOOGLE = tuple(
    f"{place}.{name}" for place in _SETTINGS for name in ("maxOutputTokens", "max_output_tokens")
)
_BOUNDS = {
    "acompletion": _CHAT,
    "atext_completion": ("max_tokens",),
    "anthropic_messages": ("max_tokens",),
    "aresponses": _RESPONSES,
    "acompact_responses": (),
    "agenerate_content": _GOOGLE,
    "agenerate_content_stream": _GOOGLE,
    "acreate_interaction": _GOOGLE,
}
# Call types for which LiteLLM forwards the request body to the provider unchanged.
PASS_THROUGH = ("pass_through_endpoint", "allm_passthrough_route")
# Calls that cost tokens with some models, and seconds, characters, pages or images with others.
_MEDIA = ("aimage_generation", "aimage_edit", "aspeech", "atranscription", "arerank", "aocr")
# Calls whose prompts are not in their arguments: they are in a file, or come later.
_UNBOUNDED = (
    "acreate_batch",
    "_arealtime",
    "_aresponses_websocket",
    "acreate_realtime_client_secret",
    "arealtime_calls",
)
_NO_BOUND = "a budget of tokens allows no batches and no realtime sessions"

# The same kinds among the routes that are passed through. With a `?` or a `;` in it, a route could
# be another one to the provider.
_FREE_ROUTE = re.compile(r"[\w/.:@-]*(count.?tokens|input_tokens|tokenize|moderations)", re.I)
_MEDIA_ROUTE = re.compile(r"[\w/.:@-]*/(images|audio)/\w+")
_EMBEDDING_ROUTE = re.compile(r"[\w/.:@-]*(embed|embeddings|embedContents?)", re.I)
_ROUTE_BOUNDS = {
    "/responses": _RESPONSES,
    "enerateContent": _GOOGLE,
    "/interactions": _GOOGLE,
    "/converse": ("inferenceConfig.maxTokens",),
}
_SESSION_ROUTE = re.compile(r"/realtime|/live$|BidiGenerate")

_QUESTIONS = ("messages", "prompt", "input", "contents")
_PROMPTS = (
    *_QUESTIONS,
    *("system", "instructions", "systemInstruction", "system_instruction", "suffix", "prediction"),
    *("tools", "functions", "response_format", "text", "query", "documents"),
    *("content", "requests", "texts", "config"),
)
_CHOICES = (
    *("n", "best_of"),
    *(f"{place}.{name}" for place in _SETTINGS for name in ("candidateCount", "candidate_count")),
)

_FILE_FIELDS = ("url", "image_url", "data", "file_data", "bytes")
_FILE = re.compile(r"(data:[^,]{0,200},)?[A-Za-z0-9+/=_-]{200,}")
# About what a large image costs. As text, it would be hundreds of thousands.
_FILE_TOKENS = 1_600


def most_tokens(call: Call) -> int | None:
    """The most tokens that a call can use: those of its prompt and of the longest answers. ``None``
    if it is not a call that costs tokens.

    Raises:
        litellm.BadRequestError: there is no bound.
    """
    call_type = call.get("call_type", "acompletion")
    if call_type in _UNBOUNDED:
        raise bad_request(call, _NO_BOUND)
    if _mapping(call.get("extra_body")).get("stream") and not call.get("stream"):
        # LiteLLM would fail on an answer that the provider bills.
        raise bad_request(call, "stream cannot be in extra_body")
    if call_type in _BOUNDS:
        return _prompt_tokens(call) + _answer_tokens(call, _BOUNDS[call_type])
    if call_type in PASS_THROUGH:
        return _passed_tokens(call)
    if call_type == "aembedding":
        return _prompt_tokens(call)
    return _media_tokens(call) if call_type in _MEDIA else None


def used_tokens(response: Any) -> int | None:
    """The tokens that a response reports, or ``None`` if it reports none."""
    # The last event of a stream has the response in it. So has what is passed through, as text.
    response = _field(response, "response") or response
    if isinstance(response, str):
        with suppress(ValueError):
            response = json.loads(response)
    usage = (
        _field(response, "usage")
        or _field(response, "usageMetadata")
        or _field(_field(response, "meta"), "billed_units")
    )
    # Anthropic has no total, and counts cached tokens apart.
    parts = ("input", "cache_creation_input", "cache_read_input", "output")
    total = _field(usage, "total_tokens") or _field(usage, "totalTokenCount")
    return int(total or sum(_field(usage, f"{part}_tokens") or 0 for part in parts)) or None


def hides_usage(call: Call) -> bool:
    """Whether a call keeps the provider's count from LiteLLM, which then guesses it. Streams of
    completions in OpenAI's dialect have it only if they are asked for it.
    """
    if {"stream", "stream_options"} & {*_mapping(call.get("extra_body")), *_dropped(call)}:
        return True
    is_asked = any(
        _field(one, "include_usage") is True for one in _values(call, ("stream_options",))
    )
    if is_asked or not any(_values(call, ("stream",))):
        return False
    if call["call_type"] in PASS_THROUGH:
        return bool(_values(call, ("messages", "prompt"))) and "claude" not in _model(call)
    if call["call_type"] not in ("acompletion", "atext_completion"):
        return False
    known = litellm.get_supported_openai_params(_model(call), call.get("custom_llm_provider"))
    return "stream_options" in (known or ())


def bad_request(call: Call, message: str) -> Exception:
    """The error that LiteLLM's proxy makes a 400 of."""
    error: Exception = litellm.BadRequestError(message, model=_model(call), llm_provider="")
    return error


def _passed_tokens(call: Call) -> int | None:
    route = str(call.get("route") or call.get("endpoint"))
    if in_route := re.search(r"/models/([^/:]+):", route):
        call = {**call, "model": in_route[1]}
    if _FREE_ROUTE.fullmatch(route):
        return None
    if _MEDIA_ROUTE.fullmatch(route):
        return _media_tokens(call)
    if _EMBEDDING_ROUTE.fullmatch(route):
        return _prompt_tokens(call)
    if _SESSION_ROUTE.search(route) or _values(call, ("input_file_id", "requests", "batch")):
        raise bad_request(call, _NO_BOUND)
    if not _values(call, _QUESTIONS):
        return None
    bounds = next((of for part, of in _ROUTE_BOUNDS.items() if part in route), _CHAT)
    return _prompt_tokens(call) + _answer_tokens(call, bounds)


def _media_tokens(call: Call) -> int | None:
    prices = [name for name, price in _model_info(call).items() if price]
    if not any(re.search("cost_per.*_token$", name) for name in prices):
        return None
    return max(1, _prompt_tokens(call) + (_longest_answer(call) or 0) * _choices(call))


def _prompt_tokens(call: Call) -> int:
    pieces = list(_pieces(_values(call, _PROMPTS)))
    text = "\n".join(piece for piece in pieces if isinstance(piece, str))
    others = sum(piece for piece in pieces if isinstance(piece, int))
    return int(litellm.token_counter(_model(call), text=text)) + others


def _pieces(value: Any, field: Any = None) -> Iterator[str | int]:
    """The texts in a prompt, and the number of tokens of everything else."""
    if isinstance(value, str):
        yield _FILE_TOKENS if field in _FILE_FIELDS and _FILE.fullmatch(value) else value
    elif isinstance(value, Mapping):
        for name, member in value.items():
            yield str(name)
            yield from _pieces(member, name)
    elif isinstance(value, list | tuple):
        for member in value:
            yield from _pieces(member)
    elif hasattr(value, "model_fields_set"):  # A message of an earlier answer.
        yield from _pieces(dict(value))
    else:  # Such as a number, in a prompt that is an array of tokens.
        yield 1


def _answer_tokens(call: Call, bounds: tuple[str, ...]) -> int:
    asked = [_count(value) for value in _values(call, bounds)]
    # In `extra_body`, a null replaces the argument. To some servers, 0 and -1 mean "no bound".
    extra = _mapping(call.get("extra_body"))
    is_lifted = any(extra.get(name, 1) is None or name in _dropped(call) for name in bounds)
    longest = max(asked) if asked and min(asked) > 0 and not is_lifted else _longest_answer(call)
    if longest is None:
        name = bounds[0] if bounds else "max_output_tokens in the model's model_info"
        raise bad_request(call, f"the model's longest answer is not known: set {name}")
    # Each of a list of prompts gets its own answers.
    lists = [value for value in _values(call, ("prompt",)) if isinstance(value, list)]
    prompts = [sum(not isinstance(one, int) for one in value) for value in lists]
    return longest * _choices(call) * max([1, *prompts])


def _choices(call: Call) -> int:
    return max([1, *map(_count, _values(call, _CHOICES))])


def _longest_answer(call: Call) -> int | None:
    return _count(_model_info(call).get("max_output_tokens")) or None


def _model_info(call: Call) -> Mapping[str, Any]:
    """What LiteLLM's list of models says, or else the model's entry in the router."""
    model = _model(call)
    listed = litellm.model_cost.get(model) or litellm.model_cost.get(model.partition("/")[2])
    configured = _mapping(call.get("model_info")).items()
    return {**{name: value for name, value in configured if value}, **(listed or {})}


def _model(call: Call) -> str:
    return str(call.get("model") or "")


def _values(call: Call, paths: tuple[str, ...]) -> list[Any]:
    """The values at paths such as ``config.tools``, in all places from which they are sent."""
    if call.get("call_type") == "pass_through_endpoint":
        bodies = [call]
    elif call.get("call_type") == "allm_passthrough_route":
        bodies = [_mapping(call.get("data")), _mapping(call.get("json"))]
    else:
        bodies = [call, _mapping(call.get("extra_body"))]
    values = (reduce(_field, path.split("."), body) for body in bodies for path in paths)
    return [value for value in values if value is not None]


def _dropped(call: Call) -> list[str]:
    names = call.get("additional_drop_params")
    return [str(name) for name in names] if isinstance(names, list) else []


def _count(value: Any) -> int:
    """What a lenient server makes of a number, such as ``"500"``; 0 if it is none."""
    try:
        return max(0, int(float(value)))
    except (TypeError, ValueError, OverflowError):
        return 0


def _mapping(value: Any) -> Mapping[str, Any]:
    return value if isinstance(value, Mapping) else {}


def _field(value: Any, name: str) -> Any:
    return value.get(name) if isinstance(value, Mapping) else getattr(value, name, None)
