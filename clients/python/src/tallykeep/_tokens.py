"""Computes the maximum and the actual token usage of a language model call, for any provider."""

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import reduce
from typing import Any

import litellm

Call = Mapping[str, Any]
"""The arguments of a call, such as ``litellm.acompletion``. ``call_type`` is the function's name.
For a pass-through request of the proxy, they are the request's body and its ``route``.
"""

# The fields in which Google's API accepts generation settings.
_SETTINGS = ("config", "generationConfig", "generation_config")
# Call types that generate text, and the arguments that limit the output of each. A provider may
# ignore an argument that belongs to another call type.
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
# Call types that are billed in tokens by some models, and in seconds, characters, pages or images
# by others.
_MEDIA = re.compile(
    r"a?(image_(generation|edit|variation)|video_(generation|remix|edit|extension)"
    r"|speech|transcription|rerank|ocr)"
)
# Call types that spend no tokens. A RAG `query` makes a completion, which is counted by itself. All
# types that this file does not name are rejected, so that a new one cannot bypass the budget.
_FREE = re.compile(
    r"a?((get|list|retrieve|delete|cancel|update)(_\w+)?|(file|vector_store)_\w+"
    r"|video_(status|content|list|get_character|create_character)"
    r"|create_(file|container|sandbox|skill|agent|eval)|upload_container_file|(async_)?endpoint_func"
    r"|moderation|search|query|run_code|code_interpreter_tool|call_mcp_tool)"
)
# LiteLLM's functions that create an interaction, an agent, a vector store and a file in one all
# have the call type `create`. These arguments identify the free ones.
_FREE_CREATIONS = ("name", "vector_store_id", "file_ids")

# The same categories, for pass-through routes. A route that contains `?` or `;` never matches,
# because the provider could interpret it as a different route.
_FREE_ROUTE = re.compile(r"[\w/.:@-]*(count.?tokens|input_tokens|tokenize|moderations)", re.I)
_MEDIA_ROUTE = re.compile(r"[\w/.:@-]*/(images|audio)/\w+")
_EMBEDDING_ROUTE = re.compile(r"[\w/.:@-]*(embed|embeddings|embedContents?)", re.I)
_ROUTE_BOUNDS = {
    "/responses": _RESPONSES,
    "enerateContent": _GOOGLE,
    "/interactions": _GOOGLE,
    "/converse": ("inferenceConfig.maxTokens",),
}
_SESSION_ROUTE = re.compile(r"/realtime|/live\b|BidiGenerate")
# Routes that store what they receive, and services that do not bill tokens. LiteLLM replaces some
# ids with a placeholder, such as `{thread_id}`.
_STORAGE_ROUTE = re.compile(
    r"[\w/.:@{}-]*/(files|uploads(/[\w{}-]+/complete)?|threads(/[\w{}-]+/messages)?|skills"
    r"|(assistants|evals|vector_stores|conversations)(/[\w{}-]+)?|containers|file_batches|items"
    r"|search|cancel)"
)
_SERVICE_ROUTE = re.compile(
    r"/((eu\.)?assemblyai(?!.*/lemur)|azure_speech|comprehendmedical|deepgram|langfuse|milvus"
    r"|opensearch|transcribe)(/[\w:@-][\w.:@-]*)*/?"
)
# Fields that start a job, whose prompts are elsewhere and whose usage is not in the response.
_JOBS = ("input_file_id", "batch", "assistant_id", "data_source", "training_file")
# Fields that LiteLLM and `TokenBudget` add to the body of a pass-through request.
_ADDED_FIELD = re.compile(
    r"_?litellm_\w+|proxy_server_request|metadata|model_info|route|call_type|websocket"
)

_INPUTS = ("messages", "prompt", "input", "contents")
_PROMPTS = (
    *_INPUTS,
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
# The approximate cost of a large image. Counted as text, it would be hundreds of thousands.
_FILE_TOKENS = 1_600


def estimate_max_tokens(call: Call) -> int | None:
    """Returns the maximum number of tokens that a call can use, for its prompt and its longest
    possible outputs. Returns ``None`` if the call costs no tokens.

    Raises:
        litellm.BadRequestError: the call's usage has no upper bound, or its type is unknown.
    """
    call_type = call.get("call_type", "acompletion")
    if call_type in ("create", "acreate"):
        if call.get("input") is not None:
            call_type = "acreate_interaction"
        elif _get_values(call, _FREE_CREATIONS):
            return None
    if _as_mapping(call.get("extra_body")).get("stream") and not call.get("stream"):
        # LiteLLM would fail to parse a response that the provider still bills.
        raise bad_request(call, "stream cannot be in extra_body")
    if call_type in _BOUNDS:
        return _prompt_tokens(call) + _output_tokens(call, _BOUNDS[call_type])
    if call_type in PASS_THROUGH:
        return _pass_through_tokens(call)
    if call_type == "aembedding":
        return _prompt_tokens(call)
    if _MEDIA.fullmatch(call_type):
        return _media_tokens(call)
    if _FREE.fullmatch(call_type):
        return None
    raise uncountable(call, call_type)


def used_tokens(response: Any) -> int | None:
    """Returns the token usage that a response reports, or ``None`` if it reports none."""
    # The last event of a stream wraps the response. A pass-through result wraps it as text.
    response = _field(response, "response") or response
    if isinstance(response, str):
        with suppress(ValueError):
            response = json.loads(response)
    usage = (
        _field(response, "usage")
        or _field(response, "usageMetadata")
        or _field(_field(response, "meta"), "billed_units")
    )
    # Anthropic reports no total, and counts cached tokens separately.
    parts = ("input", "cache_creation_input", "cache_read_input", "output")
    total = _field(usage, "total_tokens") or _field(usage, "totalTokenCount")
    return int(total or sum(_field(usage, f"{part}_tokens") or 0 for part in parts)) or None


def hides_usage(call: Call) -> bool:
    """Returns true if a call hides the provider's usage from LiteLLM, which then estimates it.
    OpenAI-style completion streams include the usage only on request.
    """
    if {"stream", "stream_options"} & {*_as_mapping(call.get("extra_body")), *_get_dropped(call)}:
        return True
    is_asked = any(
        _field(one, "include_usage") is True for one in _get_values(call, ("stream_options",))
    )
    if is_asked or not any(_get_values(call, ("stream",))):
        return False
    if call["call_type"] in PASS_THROUGH:
        return bool(_get_values(call, ("messages", "prompt"))) and "claude" not in _model_name(call)
    if call["call_type"] not in ("acompletion", "atext_completion"):
        return False
    known = litellm.get_supported_openai_params(_model_name(call), call.get("custom_llm_provider"))
    return "stream_options" in (known or ())


def bad_request(call: Call, message: str) -> Exception:
    """Creates the error that LiteLLM's proxy returns as a 400."""
    error: Exception = litellm.BadRequestError(message, model=_model_name(call), llm_provider="")
    return error


def uncountable(call: Call, name: str) -> Exception:
    """Creates the error for a call type or route whose usage has no known bound."""
    kinds = "blocking calls, batches, runs, fine-tuning or realtime sessions"
    return bad_request(call, f"a token budget cannot count {name}: it does not allow {kinds}")


def _pass_through_tokens(call: Call) -> int | None:
    route = str(call.get("route") or call.get("endpoint"))
    has_body = _has_body(call)
    if in_route := re.search(r"/models/([^/:]+):", route):
        call = {**call, "model": in_route[1]}
    if _FREE_ROUTE.fullmatch(route) or _SERVICE_ROUTE.fullmatch(route):
        return None
    if _SESSION_ROUTE.search(route) or call.get("websocket") or _get_values(call, _JOBS):
        raise uncountable(call, route)
    if _MEDIA_ROUTE.fullmatch(route):
        return _media_tokens(call)
    if _EMBEDDING_ROUTE.fullmatch(route):
        return _prompt_tokens(call)
    if _get_values(call, _INPUTS) and not _get_values(call, ("requests",)):
        bounds = next((of for part, of in _ROUTE_BOUNDS.items() if part in route), _CHAT)
        return _prompt_tokens(call) + _output_tokens(call, bounds)
    # Mistral's `/conversations` generates text from `inputs`, whereas OpenAI's only stores items.
    if not has_body or (_STORAGE_ROUTE.fullmatch(route) and not _get_values(call, ("inputs",))):
        return None
    raise uncountable(call, route)


def _has_body(call: Call) -> bool:
    """Returns false for a read, a deletion or an upload."""
    if call["call_type"] == "allm_passthrough_route":
        return any(call.get(name) for name in ("data", "json", "content"))
    if _field(call.get("proxy_server_request"), "method") in ("GET", "HEAD", "DELETE"):
        return False
    # LiteLLM does not parse the body of an upload.
    return not all(_ADDED_FIELD.fullmatch(name) for name in call)


def _media_tokens(call: Call) -> int | None:
    prices = [name for name, price in _model_info(call).items() if price and "cost_per" in name]
    if not any(name.endswith("_token") for name in prices):
        # A model without a price may report tokens. LiteLLM no longer lists the price of DALL-E.
        return None if prices or "dall-e" in _model_name(call) else 1
    return max(1, _prompt_tokens(call) + (_max_output_tokens(call) or 0) * _count_choices(call))


def _prompt_tokens(call: Call) -> int:
    pieces = list(_prompt_pieces(_get_values(call, _PROMPTS)))
    text = "\n".join(piece for piece in pieces if isinstance(piece, str))
    others = sum(piece for piece in pieces if isinstance(piece, int))
    return int(litellm.token_counter(_model_name(call), text=text)) + others


def _prompt_pieces(value: Any, field: Any = None) -> Iterator[str | int]:
    """Yields the strings in a prompt, and a token count for each other value."""
    if isinstance(value, str):
        yield _FILE_TOKENS if field in _FILE_FIELDS and _FILE.fullmatch(value) else value
    elif isinstance(value, Mapping):
        for name, item in value.items():
            yield str(name)
            yield from _prompt_pieces(item, name)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _prompt_pieces(item)
    elif hasattr(value, "model_fields_set"):  # A message from an earlier response.
        yield from _prompt_pieces(dict(value))
    else:  # Such as a number, in a prompt that is an array of tokens.
        yield 1


def _output_tokens(call: Call, bounds: tuple[str, ...]) -> int:
    asked = [_parse_count(value) for value in _get_values(call, bounds)]
    # In `extra_body`, a null overrides the argument. Some servers treat 0 and -1 as unlimited.
    extra = _as_mapping(call.get("extra_body"))
    is_lifted = any(extra.get(name, 1) is None or name in _get_dropped(call) for name in bounds)
    longest = max(asked) if asked and min(asked) > 0 and not is_lifted else _max_output_tokens(call)
    if longest is None:
        name = bounds[0] if bounds else "max_output_tokens in the model's model_info"
        raise bad_request(call, f"the model's longest response is not known: set {name}")
    # Each prompt in a list gets its own outputs.
    lists = [value for value in _get_values(call, ("prompt",)) if isinstance(value, list)]
    prompts = [sum(not isinstance(one, int) for one in value) for value in lists]
    return longest * _count_choices(call) * max([1, *prompts])


def _count_choices(call: Call) -> int:
    return max([1, *map(_parse_count, _get_values(call, _CHOICES))])


def _max_output_tokens(call: Call) -> int | None:
    return _parse_count(_model_info(call).get("max_output_tokens")) or None


def _model_info(call: Call) -> Mapping[str, Any]:
    """Returns the model's properties from LiteLLM's model list, or else from the router's entry."""
    model = _model_name(call)
    listed = litellm.model_cost.get(model) or litellm.model_cost.get(model.partition("/")[2])
    configured = _as_mapping(call.get("model_info")).items()
    return {**{name: value for name, value in configured if value}, **(listed or {})}


def _model_name(call: Call) -> str:
    return str(call.get("model") or "")


def _get_values(call: Call, paths: tuple[str, ...]) -> list[Any]:
    """Returns the values at paths such as ``config.tools``, from every body that is sent."""
    if call.get("call_type") == "pass_through_endpoint":
        bodies = [call]
    elif call.get("call_type") == "allm_passthrough_route":
        bodies = [_as_mapping(call.get("data")), _as_mapping(call.get("json"))]
    else:
        bodies = [call, _as_mapping(call.get("extra_body"))]
    values = (reduce(_field, path.split("."), body) for body in bodies for path in paths)
    return [value for value in values if value is not None]


def _get_dropped(call: Call) -> list[str]:
    names = call.get("additional_drop_params")
    return [str(name) for name in names] if isinstance(names, list) else []


def _parse_count(value: Any) -> int:
    """Parses a number as a lenient server would, such as ``"500"``. Returns 0 if it is invalid."""
    try:
        return max(0, int(float(value)))
    except (TypeError, ValueError, OverflowError):
        return 0


def _as_mapping(value: Any) -> Mapping[str, Any]:
    return value if isinstance(value, Mapping) else {}


def _field(value: Any, name: str) -> Any:
    return value.get(name) if isinstance(value, Mapping) else getattr(value, name, None)
