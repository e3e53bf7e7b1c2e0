"""Through LiteLLM's real proxy, a call that costs tokens is reserved once and settled once."""

from __future__ import annotations

import hashlib
import json
import secrets
import ssl
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from urllib.parse import urlsplit

import httpcore2
import pytest
from websockets import ConnectionClosed
from websockets.sync.client import ClientConnection, connect

from provider import TOKENS, Json, Provider
from support.installed import InstalledCluster
from support.readme import run_command
from support.wait import wait_for

# As in the README's policy.
BUDGET = 4_000
# The bound of each answer. With a short prompt, a call reserves a little more.
LONGEST = 500
RESERVED = range(LONGEST + 1, LONGEST + 50)
LONG = " word" * BUDGET
CHAT = "/v1/chat/completions"


def request(route: str, text: str = "hi", is_stream: bool = False) -> tuple[str, Json]:
    """The path and the body for a route, such as `messages gpt`."""
    api, model = route.split()
    chat = {"messages": [{"role": "user", "content": text}], "max_tokens": LONGEST}
    responses = {"input": text, "max_output_tokens": LONGEST}
    if api in ("generate", "/gemini"):
        method = "streamGenerateContent?alt=sse" if is_stream else "generateContent"
        return f"{api.removeprefix('generate')}/v1beta/models/{model}:{method}", {
            "contents": [{"role": "user", "parts": [{"text": text}]}],
            "generationConfig": {"maxOutputTokens": LONGEST},
        }
    path, body = {
        "chat": (CHAT, chat),
        "completions": ("/v1/completions", {"prompt": text, "max_tokens": LONGEST}),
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
PASSED = ["/openai gpt-4o-mini", "/anthropic claude-haiku-4-5", "/gemini gemini-2.5-flash"]
ENDING_EARLY = ["messages claude", "generate gemini", *PASSED[1:]]
each_route = pytest.mark.parametrize("route", ROUTED + PASSED)
whole_and_stream = pytest.mark.parametrize("is_stream", [False, True], ids=["whole", "stream"])


class Caller:
    """Has a key of its own."""

    def __init__(self, proxy: str, node: InstalledCluster, pool: httpcore2.ConnectionPool) -> None:
        self._proxy = proxy
        self._node = node
        self._pool = pool
        self._key = f"sk-{secrets.token_hex(8)}"
        self.identifier = hashlib.sha256(self._key.encode()).hexdigest()

    def begin(
        self, path: str, body: Json, headers: Mapping[str, str] | None = None
    ) -> HTTPConnection:
        connection = HTTPConnection(self._proxy, timeout=120)
        own = {"Authorization": f"Bearer {self._key}", "x-goog-api-key": self._key}
        own["Content-Type"] = "application/json"
        connection.request("POST", path, json.dumps(body), {**own, **(headers or {})})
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
        """Returns the count of each limit, by name."""
        look = {"identifier": self.identifier, "type": "llm", "cost": 0}
        token = urlsplit(self._node.url).username
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        url, body = f"{self._node.endpoints[0]}/check", json.dumps(look).encode()
        response = self._pool.request("POST", url, headers=headers, content=body)
        limits = json.loads(response.content)["limits"]
        return {limit["name"]: limit["limit"] - limit["remaining"] for limit in limits}

    def counted(self) -> tuple[int, int]:
        """Tokens and slots."""
        counts = self.read_counts()
        return counts["tokens"], counts["slots"]

    def settled(self) -> int:
        """The tokens that are counted once no reservation is left."""
        wait_for("no slot is held", lambda: self.counted()[1] == 0, timeout_s=60)
        return self.counted()[0]


@pytest.fixture
def caller(proxy: str, node: InstalledCluster, provider: Provider) -> Iterator[Caller]:
    provider.calls.clear()
    with httpcore2.ConnectionPool(ssl.create_default_context(cafile=node.ca)) as pool:
        yield Caller(proxy, node, pool)


def test_the_command_in_the_readme_shows_a_call(caller: Caller, node: InstalledCluster) -> None:
    assert caller.post(*request("chat gpt")) == 200
    # The table shortens long names.
    assert f"llm:{caller.identifier[:32]}" in run_command(node, "--name-prefix llm:")


@each_route
@whole_and_stream
@pytest.mark.parametrize("more", [{}, {"no-log": True}], ids=["logged", "no-log"])
def test_a_response_counts_what_it_has_used(
    caller: Caller, route: str, is_stream: bool, more: Json
) -> None:
    path, body = request(route, is_stream=is_stream)
    assert caller.post(path, body | more) == 200
    # Such a stream has no usage in it.
    assert caller.settled() in (RESERVED if route.startswith("/openai") and is_stream else [TOKENS])
    assert caller.read_counts()["calls"] == 1


@each_route
def test_a_prompt_beyond_the_budget_reaches_no_model(
    caller: Caller, provider: Provider, route: str
) -> None:
    assert caller.post(*request(route, LONG)) == 422
    assert (provider.calls, caller.counted()) == ([], (0, 0))


@each_route
@whole_and_stream
def test_an_error_of_the_model_costs_a_call_and_no_tokens(
    caller: Caller, provider: Provider, route: str, is_stream: bool
) -> None:
    caller.post(*request(route, "refuse", is_stream))
    assert (len(provider.calls), caller.settled(), caller.read_counts()["calls"]) == (1, 0, 1)


@each_route
def test_a_broken_stream_stays_counted_and_frees_its_slot(caller: Caller, route: str) -> None:
    caller.post(*request(route, "break", is_stream=True))
    # Some streams that end early are whole to LiteLLM, which reports what they had.
    assert caller.settled() in (range(1, TOKENS) if route in ENDING_EARLY else RESERVED)


@each_route
def test_a_caller_who_leaves_a_stream_frees_its_slot(
    caller: Caller, provider: Provider, route: str
) -> None:
    provider.has_enough.clear()
    connection = caller.begin(*request(route, "endless", is_stream=True))
    with connection.getresponse() as response:
        assert response.read(1)
        reserved, slots = caller.counted()
    connection.close()
    assert (reserved in RESERVED, slots) == (True, 1)
    if route in ("responses gpt", "responses own"):
        provider.has_enough.set()  # LiteLLM reads these to their end.
    # Of what it passes through, LiteLLM does not say that it was left. It reports what had come.
    assert caller.settled() in (range(1, BUDGET) if route in PASSED[1:] else [reserved])
    assert caller.read_counts()["calls"] == 1


@pytest.mark.parametrize(
    ("route", "more"),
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
def test_no_argument_hides_tokens(
    caller: Caller, provider: Provider, route: str, more: Json
) -> None:
    path, body = request(route)
    assert caller.post(path, body | more) == 422
    assert provider.calls == []


@pytest.mark.parametrize(
    "more",
    [
        {"stream": True, "extra_body": {"stream_options": {"include_usage": False}}},
        {"stream": True, "additional_drop_params": ["stream_options"]},
        {"stream": True, "model": "gpt,gpt", "fastest_response": True},
    ],
    ids=str,
)
def test_a_call_that_hides_its_usage_pays_what_was_reserved(caller: Caller, more: Json) -> None:
    path, body = request("chat gpt")
    assert caller.post(path, body | more) == 200
    assert caller.settled() > LONGEST


@pytest.mark.parametrize("route", ROUTED)
def test_a_caller_cannot_do_without_the_usage(caller: Caller, route: str) -> None:
    path, body = request(route, is_stream=True)
    assert caller.post(path, body | {"stream_options": {"include_usage": False}}) == 200
    assert caller.settled() in (TOKENS, *RESERVED)


@pytest.mark.parametrize("route", ["chat gpt", "responses gpt", "messages claude", *PASSED])
@pytest.mark.parametrize("field", ["metadata", "litellm_metadata"])
def test_nobody_can_name_another_payer(caller: Caller, route: str, field: str) -> None:
    path, body = request(route)
    for forged in ({"user_api_key_hash": "other"}, {"tag": "x"}):
        assert caller.post(path, body | {field: forged, "user": "other"}) == 200
    assert caller.settled() == 2 * TOKENS


@whole_and_stream
def test_calls_with_one_id_are_counted_apart(caller: Caller, is_stream: bool) -> None:
    path, body = request("chat gpt", is_stream=is_stream)
    same = (path, body | {"litellm_call_id": "same"}, {"x-litellm-call-id": "same"})
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(lambda _: caller.post(*same), range(4))) == [200] * 4
    assert caller.settled() == 4 * TOKENS


@pytest.mark.parametrize(
    "route", ["chat gpt", "messages gpt", "responses claude", "completions instruct"]
)
@pytest.mark.parametrize("more", [{}, {"num_retries": 2}, {"max_retries": 2}], ids=str)
def test_each_attempt_that_times_out_stays_counted(
    caller: Caller, provider: Provider, route: str, more: Json
) -> None:
    path, body = request(route, "hang")
    assert caller.post(path, body | {"timeout": 1} | more) == 408
    attempts = caller.settled() // LONGEST
    assert 1 <= attempts <= 3
    # On a slow machine, an attempt can time out before it has arrived.
    assert len(provider.calls) <= attempts


@whole_and_stream
@pytest.mark.parametrize(
    "route", ["chat down", "messages down", "responses down", "chat gemini-down"]
)
def test_only_the_fallback_that_responds_costs(caller: Caller, route: str, is_stream: bool) -> None:
    path, body = request(route, is_stream=is_stream)
    assert caller.post(path, body | {"fallbacks": ["claude"], "num_retries": 1}) == 200
    assert caller.settled() == TOKENS


@whole_and_stream
def test_a_tool_that_litellm_runs_does_not_count_twice(caller: Caller, is_stream: bool) -> None:
    path, body = request("responses claude", is_stream=is_stream)
    search = {"type": "file_search", "vector_store_ids": ["v"]}
    mcp = {"type": "mcp", "server_url": "litellm_proxy", "require_approval": "never"}
    for tool in (search, mcp):
        assert caller.post(path, body | {"tools": [tool]}) == 200
    assert caller.post(CHAT, request("chat gpt", is_stream=is_stream)[1] | {"tools": [mcp]}) == 200
    assert caller.settled() == 3 * TOKENS


def test_several_models_at_once_cost_each(caller: Caller) -> None:
    assert caller.post(*request("chat gpt,claude,gpt")) == 200
    assert caller.settled() == 3 * TOKENS


@whole_and_stream
@pytest.mark.parametrize("failing", ["down", "gpt"], ids=["model fails", "budget refuses"])
def test_a_model_that_fails_frees_no_other(caller: Caller, failing: str, is_stream: bool) -> None:
    path, body = request(f"chat {failing},described", "slow", is_stream)
    body["max_tokens"] = None if failing == "gpt" else LONGEST
    caller.post(path, body | {"fastest_response": is_stream})
    assert caller.settled() >= TOKENS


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
def test_further_routes_count_what_they_have_used(caller: Caller, path: str, body: Json) -> None:
    assert caller.post(path, body) == 200
    assert caller.settled() == TOKENS


@pytest.mark.parametrize("path", ["/v1/realtime", "/v1/responses"])
def test_a_websocket_is_rejected(caller: Caller, path: str) -> None:
    with caller.connect(f"{path}?model=gpt") as socket, pytest.raises(ConnectionClosed):
        socket.send(json.dumps({"type": "response.create", "model": "gpt", "input": "hi"}))
        assert "or realtime sessions" in str(socket.recv(60))
        socket.recv(60)


def test_a_response_in_the_background_stays_counted(caller: Caller) -> None:
    path, body = request("responses gpt")
    assert caller.post(path, body | {"background": True}) == 200
    assert caller.settled() in RESERVED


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
    ],
)
def test_what_has_no_bound_is_a_bad_request(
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
    ],
    ids=lambda value: str(value)[:30],
)
def test_other_routes_pass(caller: Caller, path: str, body: Json) -> None:
    assert caller.post(path, body) == 200
    assert caller.counted() == (0, 0)
