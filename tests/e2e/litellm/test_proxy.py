"""Tests the Python client's `TokenBudget` in a real LiteLLM proxy.

Each model call must reserve its estimated LLM tokens once, and then commit or release them once."""

from __future__ import annotations

import hashlib
import json
import secrets
import ssl
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from urllib.parse import urlsplit

import httpcore2
import pytest
from websockets import ConnectionClosed
from websockets.sync.client import ClientConnection, connect

from provider import TOKENS, Json, Provider
from tallykeep_testing.client_pages import run_command
from tallykeep_testing.installed import InstalledCluster
from tallykeep_testing.wait import wait_for

# The LLM token limit of the example policy in docs/clients/litellm.md.
BUDGET = 4_000
# The maximum number of output tokens that each call requests. A call reserves this amount plus the
# tokens of its prompt, so the reservation for a short prompt falls within `RESERVED`.
OUTPUT_TOKENS_MAX = 500
RESERVED = range(OUTPUT_TOKENS_MAX + 1, OUTPUT_TOKENS_MAX + 50)
LONG = " word" * BUDGET
CHAT = "/v1/chat/completions"


def request(route: str, text: str = "hi", is_stream: bool = False) -> tuple[str, Json]:
    """Returns a request's path and body. `route` has the form "<api> <model>"."""
    api, model = route.split()
    chat = {"messages": [{"role": "user", "content": text}], "max_tokens": OUTPUT_TOKENS_MAX}
    responses = {"input": text, "max_output_tokens": OUTPUT_TOKENS_MAX}
    if api in ("generate", "/gemini"):
        method = "streamGenerateContent?alt=sse" if is_stream else "generateContent"
        return f"{api.removeprefix('generate')}/v1beta/models/{model}:{method}", {
            "contents": [{"role": "user", "parts": [{"text": text}]}],
            "generationConfig": {"maxOutputTokens": OUTPUT_TOKENS_MAX},
        }
    path, body = {
        "chat": (CHAT, chat),
        "completions": ("/v1/completions", {"prompt": text, "max_tokens": OUTPUT_TOKENS_MAX}),
        "messages": ("/v1/messages", chat),
        "responses": ("/v1/responses", responses),
        "/openai": ("/openai/v1/chat/completions", chat),
        "/anthropic": ("/anthropic/v1/messages", chat),
    }[api]
    return path, {"model": model, "stream": is_stream} | body


ROUTED = [
    *(
        f"{api} {model}"
        for api in ("chat", "messages", "responses", "generate")
        for model in ("gpt", "claude", "gemini", "own")
    ),
    "completions instruct",
    "completions gpt",
]
PASS_THROUGH = ["/openai gpt-4o-mini", "/anthropic claude-haiku-4-5", "/gemini gemini-2.5-flash"]
ENDING_EARLY = ["messages claude", "generate gemini", *PASS_THROUGH[1:]]
each_route = pytest.mark.parametrize("route", ROUTED + PASS_THROUGH)
with_and_without_streaming = pytest.mark.parametrize(
    "is_stream", [False, True], ids=["whole", "stream"]
)


class Caller:
    """A client of the proxy with a unique API key, and therefore a separate budget."""

    def __init__(self, proxy: str, node: InstalledCluster, pool: httpcore2.ConnectionPool) -> None:
        self._proxy = proxy
        self._node = node
        self._pool = pool
        self._key = f"sk-{secrets.token_hex(8)}"
        self.identifier = hashlib.sha256(self._key.encode()).hexdigest()

    def begin(
        self, path: str, body: Json | None, headers: Mapping[str, str] | None = None
    ) -> HTTPConnection:
        """Sends a POST, or a GET if `body` is None."""
        connection = HTTPConnection(self._proxy, timeout=120)
        own = {"Authorization": f"Bearer {self._key}", "x-goog-api-key": self._key}
        own["Content-Type"] = "application/json"
        method, text = ("GET", None) if body is None else ("POST", json.dumps(body))
        connection.request(method, path, text, {**own, **(headers or {})})
        return connection

    def post(self, path: str, body: Json, headers: Mapping[str, str] | None = None) -> int:
        connection = self.begin(path, body, headers)
        response = connection.getresponse()
        print(response.status, response.read()[-500:])
        connection.close()
        return response.status

    def connect(self, path: str) -> ClientConnection:
        headers = {"Authorization": f"Bearer {self._key}"}
        return connect(f"ws://{self._proxy}{path}", additional_headers=headers, proxy=None)

    def read_counts(self) -> dict[str, int]:
        """Returns a map from each limit's name to the amount that this caller has used."""
        peek = {"identifier": self.identifier, "type": "llm", "cost": 0}
        token = urlsplit(self._node.url).username
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        url, body = f"{self._node.endpoints[0]}/check", json.dumps(peek).encode()
        response = self._pool.request("POST", url, headers=headers, content=body)
        limits = json.loads(response.content)["limits"]
        return {limit["name"]: limit["limit"] - limit["remaining"] for limit in limits}

    def read_usage(self) -> tuple[int, int]:
        """Returns this caller's current usage as (LLM tokens, concurrency slots)."""
        counts = self.read_counts()
        return counts["tokens"], counts["slots"]

    def wait_for_settlement(self) -> int:
        """Waits until no reservation is open, and returns the total number of tokens charged."""
        wait_for("no slot is held", lambda: self.read_usage()[1] == 0, timeout_s=60)
        return self.read_usage()[0]


@pytest.fixture
def caller(proxy: str, node: InstalledCluster, provider: Provider) -> Iterator[Caller]:
    provider.calls.clear()
    with httpcore2.ConnectionPool(ssl.create_default_context(cafile=node.ca)) as pool:
        yield Caller(proxy, node, pool)


def test_documented_command_lists_the_rate_limiter_of_a_proxy_api_key(
    caller: Caller, node: InstalledCluster
) -> None:
    assert caller.post(*request("chat gpt")) == 200
    # Match only a prefix of the identifier, because the command's table truncates long names.
    assert f"llm:{caller.identifier[:32]}" in run_command(node, "--name-prefix llm:")


@each_route
@with_and_without_streaming
@pytest.mark.parametrize("extra", [{}, {"no-log": True}], ids=["logged", "no-log"])
def test_model_call_is_charged_the_token_usage_that_the_provider_returns(
    caller: Caller, route: str, is_stream: bool, extra: Json
) -> None:
    path, body = request(route, is_stream=is_stream)
    assert caller.post(path, body | extra) == 200
    # A stream on the `/openai` route reports no token usage, so its whole reservation is charged.
    assert caller.wait_for_settlement() in (
        RESERVED if route.startswith("/openai") and is_stream else [TOKENS]
    )
    assert caller.read_counts()["calls"] == 1


@each_route
def test_prompt_over_budget_is_rejected_before_reaching_the_model(
    caller: Caller, provider: Provider, route: str
) -> None:
    assert caller.post(*request(route, LONG)) == 422
    assert (provider.calls, caller.read_usage()) == ([], (0, 0))


@each_route
@with_and_without_streaming
def test_failed_model_call_counts_as_a_request_but_costs_no_tokens(
    caller: Caller, provider: Provider, route: str, is_stream: bool
) -> None:
    caller.post(*request(route, "refuse", is_stream))
    assert (len(provider.calls), caller.wait_for_settlement(), caller.read_counts()["calls"]) == (
        1,
        0,
        1,
    )


@each_route
def test_broken_stream_is_charged_and_frees_its_concurrency_slot(
    caller: Caller, route: str
) -> None:
    caller.post(*request(route, "break", is_stream=True))
    # On the `ENDING_EARLY` routes, LiteLLM treats a broken stream as complete, so the caller pays
    # only for the tokens used. On all other routes, the caller pays for all reserved tokens.
    assert caller.wait_for_settlement() in (range(1, TOKENS) if route in ENDING_EARLY else RESERVED)


@each_route
def test_disconnecting_from_a_stream_frees_its_concurrency_slot(
    caller: Caller, provider: Provider, route: str
) -> None:
    provider.stop_streams.clear()
    connection = caller.begin(*request(route, "endless", is_stream=True))
    with connection.getresponse() as response:
        assert response.read(1)
        reserved, slots = caller.read_usage()
    connection.close()
    assert (reserved in RESERVED, slots) == (True, 1)
    if route in ("responses gpt", "responses own"):
        provider.stop_streams.set()  # LiteLLM keeps reading after a disconnect.
    # On the `/anthropic` and `/gemini` routes, the caller pays only for the tokens used before the
    # disconnect. On all other routes, the caller pays for all reserved tokens.
    assert caller.wait_for_settlement() in (
        range(1, BUDGET) if route in PASS_THROUGH[1:] else [reserved]
    )
    assert caller.read_counts()["calls"] == 1


@pytest.mark.parametrize(
    ("route", "extra"),
    [
        ("chat gpt", {"n": 10}),
        ("chat gpt", {"max_tokens": "5000"}),
        ("chat gpt", {"max_tokens": 10**30}),
        ("chat gpt", {"max_tokens": -1}),
        ("chat gpt", {"max_tokens": None, "max_output_tokens": 1}),
        ("chat gpt", {"additional_drop_params": ["max_tokens"]}),
        ("chat gpt", {"extra_body": {"max_tokens": 5000}}),
        ("chat gpt", {"extra_body": {"max_tokens": None}}),
        ("chat gpt", {"extra_body": {"n": 10}}),
        ("chat gpt", {"extra_body": {"messages": [{"role": "user", "content": LONG}]}}),
        ("chat gpt", {"functions": [{"name": "f", "description": LONG}]}),
        ("responses gpt", {"max_output_tokens": None, "max_tokens": 1}),
        ("chat gpt", {"max_tokens": None, "config": {"max_tokens": 1}, "data": {"max_tokens": 1}}),
        ("generate gemini", {"generationConfig": {}, "maxOutputTokens": 1}),
        ("/openai gpt-4o-mini", {"max_tokens": None, "extra_body": {"max_tokens": 1}}),
        ("responses gpt", {"instructions": LONG}),
        ("messages claude", {"system": [{"type": "text", "text": LONG}]}),
        ("completions instruct", {"prompt": [1] * BUDGET}),
        ("completions instruct", {"prompt": [[1]] * 10}),
        ("completions instruct", {"prompt": ["hi"] * 10}),
        ("completions instruct", {"best_of": 10}),
        ("completions instruct", {"suffix": LONG}),
        ("generate gemini", {"generationConfig": {"maxOutputTokens": 500, "candidateCount": 8}}),
    ],
    ids=lambda value: str(value)[:50],
)
def test_request_that_could_exceed_the_token_budget_through_any_argument_gets_422(
    caller: Caller, provider: Provider, route: str, extra: Json
) -> None:
    path, body = request(route)
    assert caller.post(path, body | extra) == 422
    assert provider.calls == []


@pytest.mark.parametrize(
    "extra",
    [
        {"stream": True, "extra_body": {"stream_options": {"include_usage": False}}},
        {"stream": True, "additional_drop_params": ["stream_options"]},
        {"stream": True, "model": "gpt,gpt", "fastest_response": True},
    ],
    ids=str,
)
def test_call_is_charged_its_reserved_tokens_if_the_provider_returns_no_usage(
    caller: Caller, extra: Json
) -> None:
    path, body = request("chat gpt")
    assert caller.post(path, body | extra) == 200
    assert caller.wait_for_settlement() > OUTPUT_TOKENS_MAX


@pytest.mark.parametrize("route", ROUTED)
def test_stream_is_charged_even_if_the_caller_disables_usage_reporting(
    caller: Caller, route: str
) -> None:
    path, body = request(route, is_stream=True)
    assert caller.post(path, body | {"stream_options": {"include_usage": False}}) == 200
    assert caller.wait_for_settlement() in (TOKENS, *RESERVED)


@pytest.mark.parametrize("route", ["chat gpt", "responses gpt", "messages claude", *PASS_THROUGH])
@pytest.mark.parametrize("field", ["metadata", "litellm_metadata"])
def test_forged_metadata_cannot_charge_another_api_key(
    caller: Caller, route: str, field: str
) -> None:
    path, body = request(route)
    for forged in ({"user_api_key_hash": "other"}, {"tag": "x"}):
        assert caller.post(path, body | {field: forged, "user": "other"}) == 200
    assert caller.wait_for_settlement() == 2 * TOKENS


@with_and_without_streaming
def test_calls_with_the_same_call_id_are_charged_separately(
    caller: Caller, is_stream: bool
) -> None:
    path, body = request("chat gpt", is_stream=is_stream)
    same = (path, body | {"litellm_call_id": "same"}, {"x-litellm-call-id": "same"})
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(lambda _: caller.post(*same), range(4))) == [200] * 4
    assert caller.wait_for_settlement() == 4 * TOKENS


@pytest.mark.parametrize(
    "route", ["chat gpt", "messages gpt", "responses claude", "completions instruct"]
)
@pytest.mark.parametrize("extra", [{}, {"num_retries": 2}, {"max_retries": 2}], ids=str)
def test_each_timed_out_model_attempt_is_charged(
    caller: Caller, provider: Provider, route: str, extra: Json
) -> None:
    path, body = request(route, "hang")
    assert caller.post(path, body | {"timeout": 1} | extra) == 408
    attempts = caller.wait_for_settlement() // OUTPUT_TOKENS_MAX
    assert 1 <= attempts <= 3
    # The provider may count fewer calls than `attempts`, because an attempt can time out before it
    # arrives.
    assert len(provider.calls) <= attempts


@with_and_without_streaming
@pytest.mark.parametrize(
    "route", ["chat down", "messages down", "responses down", "chat gemini-down"]
)
def test_model_fallback_charges_only_the_model_that_responds(
    caller: Caller, route: str, is_stream: bool
) -> None:
    path, body = request(route, is_stream=is_stream)
    assert caller.post(path, body | {"fallbacks": ["claude"], "num_retries": 1}) == 200
    assert caller.wait_for_settlement() == TOKENS


@with_and_without_streaming
def test_model_call_with_a_file_search_or_mcp_tool_is_charged_only_once(
    caller: Caller, is_stream: bool
) -> None:
    path, body = request("responses claude", is_stream=is_stream)
    search = {"type": "file_search", "vector_store_ids": ["v"]}
    mcp = {"type": "mcp", "server_url": "litellm_proxy", "require_approval": "never"}
    for tool in (search, mcp):
        assert caller.post(path, body | {"tools": [tool]}) == 200
    assert caller.post(CHAT, request("chat gpt", is_stream=is_stream)[1] | {"tools": [mcp]}) == 200
    assert caller.wait_for_settlement() == 3 * TOKENS


def test_call_to_several_models_is_charged_for_each_model(caller: Caller) -> None:
    assert caller.post(*request("chat gpt,claude,gpt")) == 200
    assert caller.wait_for_settlement() == 3 * TOKENS


@with_and_without_streaming
@pytest.mark.parametrize("failing", ["down", "gpt"], ids=["model fails", "budget denies"])
def test_call_to_two_models_is_charged_for_the_successful_model_if_the_other_fails(
    caller: Caller, failing: str, is_stream: bool
) -> None:
    path, body = request(f"chat {failing},described", "slow", is_stream)
    body["max_tokens"] = None if failing == "gpt" else OUTPUT_TOKENS_MAX
    caller.post(path, body | {"fastest_response": is_stream})
    assert caller.wait_for_settlement() >= TOKENS


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/embeddings", {"model": "embed", "input": "hi"}),
        ("/v1/embeddings", {"model": "embed", "input": [[1, 2], [3]]}),
        ("/v1/embeddings", {"model": "own-embed", "input": ["hi", "ho"]}),
        ("/openai/v1/embeddings", {"model": "text-embedding-3-small", "input": "hi"}),
        ("/v1/images/generations", {"model": "gpt-image", "prompt": "hi"}),
        (
            "/v1beta/interactions",
            {"model": "gemini", "input": "hi", "generation_config": {"max_output_tokens": 9}},
        ),
        (CHAT, request("chat described")[1] | {"max_tokens": None}),
    ],
    ids=str,
)
def test_non_chat_calls_such_as_embeddings_are_charged_their_token_usage(
    caller: Caller, path: str, body: Json
) -> None:
    assert caller.post(path, body) == 200
    assert caller.wait_for_settlement() == TOKENS


@pytest.mark.parametrize("path", ["/v1/realtime", "/v1/responses"])
def test_token_budget_rejects_websocket_sessions(caller: Caller, path: str) -> None:
    with caller.connect(f"{path}?model=gpt") as socket, pytest.raises(ConnectionClosed):
        socket.send(json.dumps({"type": "response.create", "model": "gpt", "input": "hi"}))
        assert "or realtime sessions" in str(socket.recv(60))
        socket.recv(60)


@pytest.mark.parametrize("path", ["/openai/v1/models", "/openai/v1/threads/t/runs"])
def test_reading_a_pass_through_route_is_free(caller: Caller, path: str) -> None:
    with closing(caller.begin(path, None)) as connection:
        assert connection.getresponse().status == 200
    assert caller.read_counts() == {"tokens": 0, "calls": 0, "slots": 0}


def test_openai_background_mode_call_is_charged_its_reserved_tokens(caller: Caller) -> None:
    path, body = request("responses gpt")
    assert caller.post(path, body | {"background": True}) == 200
    assert caller.wait_for_settlement() in RESERVED


@pytest.mark.parametrize(
    ("path", "body"),
    [
        (CHAT, request("chat own")[1] | {"max_tokens": None}),
        (
            CHAT,
            request("chat own")[1] | {"max_tokens": None, "model_info": {"max_output_tokens": 1}},
        ),
        (CHAT, request("chat gpt")[1] | {"extra_body": {"stream": True}}),
        ("/openai/v1/batches", {"input_file_id": "f"}),
        ("/anthropic/v1/messages/batches", {"requests": [{"params": request("chat gpt")[1]}]}),
        ("/v1/batches", {"input_file_id": "f", "endpoint": CHAT, "completion_window": "24h"}),
        ("/v1/evals/e/runs", {"model": "gpt", "data_source": {"type": "completions"}}),
        ("/v1/realtime/transcription_sessions", {"model": "gpt"}),
        ("/openai/v1/threads/t/runs", {"assistant_id": "a"}),
        ("/openai/v1/threads/t/runs/r/submit_tool_outputs", {"tool_outputs": []}),
        ("/openai/v1/evals/e/runs", {"data_source": {"type": "completions"}}),
        ("/openai/v1/fine_tuning/jobs", {"model": "gpt-4o-mini", "training_file": "f"}),
        ("/openai/v1/responses", {"model": "gpt-4o-mini", "conversation": "c"}),
        ("/openai/v1/invented", {"question": "hi"}),
        ("/gemini/v1beta/models/gemini-embedding-001:asyncBatchEmbedContent", {"batch": {}}),
    ],
)
def test_request_with_unbounded_token_usage_is_rejected(
    caller: Caller, provider: Provider, path: str, body: Json
) -> None:
    assert caller.post(path, body) == 400
    assert provider.calls == []


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/images/generations", {"model": "dall-e", "prompt": LONG}),
        ("/v1/moderations", {"model": "moderation", "input": LONG}),
        ("/openai/v1/images/generations", {"model": "dall-e-3", "prompt": LONG}),
        ("/openai/v1/moderations", {"input": LONG}),
        ("/v1/messages/count_tokens", request("messages gpt", LONG)[1]),
        ("/anthropic/v1/messages/count_tokens", request("messages claude-haiku-4-5", LONG)[1]),
        ("/utils/token_counter", {"model": "gpt", "prompt": LONG}),
        ("/openai/v1/vector_stores", {"name": "manuals"}),
        ("/openai/v1/threads/t/messages", {"role": "user", "content": LONG}),
        ("/openai/v1/threads/t/runs/r/cancel", {}),
        ("/v1/vector_stores", {"name": "manuals"}),
    ],
    ids=lambda value: str(value)[:30],
)
def test_routes_without_token_usage_are_allowed_and_not_charged(
    caller: Caller, path: str, body: Json
) -> None:
    assert caller.post(path, body) == 200
    assert caller.read_usage() == (0, 0)
