"""Tests token budgets for LiteLLM, using its mock responses instead of a model."""

from __future__ import annotations

import asyncio
import re
import shlex
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace
from typing import Any

import litellm
import pytest
from litellm.caching.caching import Cache

from tallykeep import AsyncClient, Client, Limit
from tallykeep.litellm import TokenBudget, estimate_max_tokens, identify_payer
from tallykeep_testing import ROOT
from tallykeep_testing.fake import grant, list_items
from tallykeep_testing.fixtures import Nodes, Stop, unique_name
from tallykeep_testing.installed import InstalledCluster
from tallykeep_testing.ports import dead_endpoint
from tallykeep_testing.wait import wait_for
from test_cluster import HOUR_MS
from test_renewal import count_renewals, wait_for_renewals

MESSAGES = [{"role": "user", "content": "What is the capital of France?"}]
CALL = {"model": "gpt-4o-mini", "messages": MESSAGES, "max_tokens": 100, "mock_response": "Paris"}
WITH_USAGE = {"include_usage": True}
RESERVED = estimate_max_tokens(CALL) or 0


def hourly_limits(tokens: int) -> list[Limit]:
    return [Limit(tokens, HOUR_MS, name="tokens")]


class User:
    """A user who calls a language model. ``budgets`` maps budget names to hourly token limits."""

    def __init__(self, client: Client, async_client: AsyncClient, budgets: dict[str, int]) -> None:
        self._name = unique_name()
        self._client = client
        self._limits = {type: hourly_limits(tokens) for type, tokens in budgets.items()}
        litellm.callbacks = [
            TokenBudget(async_client, type, limits=limits) for type, limits in self._limits.items()
        ]

    async def call_model(self, **arguments: Any) -> Any:
        """Calls LiteLLM's mock model as this user. ``arguments`` override those in ``CALL``."""
        return await litellm.acompletion(**{**CALL, "user": self._name, **arguments})

    def list_remaining(self) -> list[int]:
        """Returns the remaining tokens of each budget."""
        return [
            self._client.check(self._name, type, limits=limits, cost=0).remaining
            for type, limits in self._limits.items()
        ]

    async def wait_for_remaining(self, *expected: int) -> None:
        """Waits until the budgets have ``expected`` tokens left.

        Waiting is necessary, because LiteLLM reports token usage in background callbacks.
        """
        await asyncio.to_thread(
            wait_for, f"{expected} are left", lambda: self.list_remaining() == [*expected]
        )


@asynccontextmanager
async def open_user(cluster: InstalledCluster, **budgets: int) -> AsyncIterator[User]:
    options: Any = {"timeout_s": 30}
    with Client(cluster.url, **options) as client:
        async with AsyncClient(cluster.url, **options) as async_client:
            yield User(client, async_client, budgets)


def test_parallel_model_calls_never_exceed_the_token_budget_when_the_leader_is_killed(
    cluster: InstalledCluster, stop: Stop
) -> None:
    tokens = 20_000
    usage = {"prompt_tokens": 14, "completion_tokens": 86, "total_tokens": 100}
    used: list[int] = []

    async def call_until_denied(user: User) -> None:
        while True:
            try:
                response = await user.call_model(mock_response={"usage": usage})
            except litellm.BudgetExceededError:
                return
            used.append(response.usage.total_tokens)

    async def main() -> None:
        leader = cluster.leader()
        async with open_user(cluster, llm=tokens) as user:
            calls = asyncio.gather(*[call_until_denied(user) for _ in range(100)])
            await asyncio.to_thread(wait_for, "the first response", lambda: used or calls.done())
            await asyncio.to_thread(stop, leader, signal.SIGKILL)
            completed_before_kill = len(used)
            await calls
            assert len(used) > completed_before_kill, (
                "no call completed after the leader was killed"
            )
            assert sum(used) <= tokens
            # Tokens that were reserved but not used return to the budget.
            await user.wait_for_remaining(tokens - sum(used))

    asyncio.run(main())


def test_streamed_model_call_is_charged_its_actual_tokens_when_the_stream_ends(
    cluster: InstalledCluster,
) -> None:
    async def main() -> None:
        async with open_user(cluster, llm=1_000) as user:
            stream = await user.call_model(
                **{"no-log": True}, stream=True, stream_options=WITH_USAGE
            )
            assert user.list_remaining() == [1_000 - RESERVED]
            *_, last = [chunk async for chunk in stream]
            assert 0 < last.usage.total_tokens < 100
            await user.wait_for_remaining(1_000 - last.usage.total_tokens)

    asyncio.run(main())


def test_unread_stream_keeps_its_tokens_reserved(cluster: InstalledCluster) -> None:
    async def main() -> None:
        async with open_user(cluster, llm=1_000) as user:
            for _ in range(3):
                await user.call_model(stream=True)
            assert user.list_remaining() == [1_000 - 3 * RESERVED]

    asyncio.run(main())


def test_reservation_is_renewed_only_for_a_running_request_of_the_proxy(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tallykeep.litellm._REPORT_S", 0)
    (node,) = nodes(grant)

    async def serve(budget: TokenBudget) -> None:
        log = SimpleNamespace(model_call_details={}, call_type="acompletion")
        call = {**CALL, "user": "proxied", "litellm_logging_obj": log}
        await budget.async_pre_call_hook(None, None, call, "acompletion")
        await budget.async_pre_call_deployment_hook(call, None)
        await asyncio.to_thread(wait_for_renewals, node, "proxied", 2)

    async def main() -> None:
        async with AsyncClient([node.endpoint], timeout_s=60) as client:
            litellm.callbacks = [budget := TokenBudget(client, "llm", ttl_ms=200)]
            await litellm.acompletion(**CALL, user="abandoned", stream=True)
            await asyncio.create_task(serve(budget))
            await asyncio.to_thread(wait_for, "a commit", lambda: list_items(node, "settlements"))

    asyncio.run(main())
    assert list_items(node, "settlements") == [{"reservation": "proxied", "action": "commit"}]
    assert count_renewals(node, "abandoned") == 0


def test_response_from_the_litellm_cache_uses_no_tokens_of_the_budget(
    cluster: InstalledCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with open_user(cluster, llm=1_000) as user:
            used = (await user.call_model(caching=True)).usage.total_tokens
            await user.wait_for_remaining(1_000 - used)
            await user.call_model(caching=True)
            await user.wait_for_remaining(1_000 - used)

    monkeypatch.setattr(litellm, "cache", Cache())
    asyncio.run(main())


def test_failed_model_call_is_free_but_a_timeout_costs_the_reserved_tokens(
    cluster: InstalledCluster,
) -> None:
    async def main() -> None:
        async with open_user(cluster, llm=1_000) as user:
            with pytest.raises(litellm.InternalServerError):
                await user.call_model(mock_response="litellm.InternalServerError")
            assert user.list_remaining() == [1_000]
            with pytest.raises(litellm.Timeout):
                await user.call_model(mock_timeout=True, timeout=0.001)
            assert user.list_remaining() == [1_000 - RESERVED]

    asyncio.run(main())


def test_call_denied_by_one_budget_is_not_charged_to_the_other(cluster: InstalledCluster) -> None:
    async def main() -> None:
        async with open_user(cluster, month=1_000, day=200) as user:
            used = (await user.call_model()).usage.total_tokens
            await user.wait_for_remaining(1_000 - used, 200 - used)
            with pytest.raises(litellm.BudgetExceededError, match=r"try again in \d+ s"):
                await user.call_model(max_tokens=180)
            with pytest.raises(litellm.BudgetExceededError, match="waiting will not help"):
                await user.call_model(max_tokens=200)
            await user.wait_for_remaining(1_000 - used, 200 - used)

    asyncio.run(main())


def test_model_calls_with_the_same_call_id_are_counted_separately(
    cluster: InstalledCluster,
) -> None:
    async def main() -> None:
        async with open_user(cluster, llm=1_000) as user:
            responses = await asyncio.gather(
                *[user.call_model(litellm_call_id="same") for _ in range(4)]
            )
            assert user.list_remaining() == [
                1_000 - sum(response.usage.total_tokens for response in responses)
            ]

    asyncio.run(main())


def test_token_budget_is_enforced_locally_during_an_outage() -> None:
    async def main() -> None:
        async with AsyncClient([dead_endpoint()]) as client:
            litellm.callbacks = [TokenBudget(client, "llm", limits=hourly_limits(1_000))]
            used = 0
            with suppress(litellm.BudgetExceededError):
                while used <= 1_000:
                    used += (await litellm.acompletion(**CALL, user="u")).usage.total_tokens
            assert 1_000 - RESERVED < used <= 1_000

    asyncio.run(main())


def test_policy_from_the_model_api_example_rate_limits_litellm_calls_and_bills_their_tokens(
    cluster: InstalledCluster,
) -> None:
    type, name = unique_name(), unique_name()
    setup = (ROOT / "examples/model_api/setup.sh").read_text()
    for command in re.findall(r"^tallykeep (.*) >", setup, re.MULTILINE):
        # Lengthen per-minute limits to an hour, so that no window resets during the test.
        cluster.run(*shlex.split(command.replace("models", type).replace("/1m", "/1h")))
    url = cluster.create_token("check", "billing", options=["--connection-string"])

    async def call_model(**arguments: Any) -> Any:
        return await litellm.acompletion(**{**CALL, "user": name, **arguments})

    async def count(client: AsyncClient) -> tuple[int, int]:
        """Returns how many calls the rate limit has counted, and how many tokens were billed."""
        calls, _ = (await client.check(name, type, cost=0)).limits
        periods = (await client.query_usage(name, type))["periods"]
        return calls.limit - calls.remaining, sum(period["total"] for period in periods)

    async def main() -> None:
        async with AsyncClient(url, timeout_s=30) as client:
            litellm.callbacks = [TokenBudget(client, type)]
            # A customer without a plan gets 0 tokens per month, so the denial is permanent.
            with pytest.raises(litellm.BudgetExceededError, match="waiting will not help"):
                await call_model()
            await client.change_terms(name, type, plan="free")
            assert RESERVED > 60
            used = (await call_model()).usage.total_tokens
            assert await count(client) == (1, used)

            with pytest.raises(litellm.InternalServerError):
                await call_model(mock_response="litellm.InternalServerError")
            assert await count(client) == (2, used)
            with pytest.raises(litellm.Timeout):
                await call_model(mock_timeout=True, timeout=0.001)
            assert await count(client) == (3, used + RESERVED)

            # An abandoned stream keeps its tokens reserved, so the next call is denied temporarily.
            await anext(await call_model(stream=True, max_tokens=500))
            with pytest.raises(litellm.BudgetExceededError, match="try again in 1 s"):
                await call_model(max_tokens=500)
            assert await count(client) == (4, used + RESERVED)

            await client.charge(name, type, cost={"minute": 60})
            with pytest.raises(litellm.BudgetExceededError, match=r"try again in 3\d\d\d s"):
                await call_model()
            cluster.run("terms", "block", type, name)
            with pytest.raises(litellm.BudgetExceededError, match="waiting will not help"):
                await call_model()

    asyncio.run(main())


def test_model_tokens_are_counted_only_against_limits_listed_in_token_limits(
    cluster: InstalledCluster,
) -> None:
    name = unique_name()
    limits = [Limit(1_000, HOUR_MS, name=limit_name) for limit_name in ("short", "long", "calls")]

    async def main() -> None:
        async with AsyncClient(cluster.url, timeout_s=30) as client:
            with pytest.raises(ValueError, match="tokens"):
                TokenBudget(client, "llm", limits=limits)
            budget = TokenBudget(client, "llm", limits=limits, token_limits=["short", "long"])
            litellm.callbacks = [budget]
            used = (await litellm.acompletion(**CALL, user=name)).usage.total_tokens
            decision = await client.check(name, "llm", limits=limits, cost=0)
            assert [1_000 - limit.remaining for limit in decision.limits] == [used, used, 1]

    asyncio.run(main())


def test_model_call_is_billed_to_the_api_key_if_present_and_otherwise_to_the_user() -> None:
    assert identify_payer({"user": "u"}) == "u"
    # The API key takes precedence, so that a caller cannot bill someone else by setting `user`.
    assert identify_payer({"user": "u", "metadata": {"user_api_key_hash": "k"}}) == "k"
    assert identify_payer({"user": "u", "litellm_metadata": {"user_api_key_hash": "k"}}) == "k"
    both = {"litellm_metadata": {"a": 1}, "metadata": {"user_api_key_hash": "k"}}
    assert identify_payer(both) == "k"
    with pytest.raises(litellm.BadRequestError, match="needs the argument user"):
        identify_payer(CALL)


WORDS = " word" * 1_000
IMAGE = {"type": "image_url", "image_url": {"url": "data:image/png;base64," + "iV0+" * 50_000}}
TEXT = {"call_type": "atext_completion", "messages": None}


@pytest.mark.parametrize(
    ("arguments", "tokens"),
    [
        ({}, 100),
        ({"n": 3}, 300),
        ({"system": WORDS}, 1_100),
        ({"messages": [litellm.Message(WORDS)]}, 1_100),
        ({"messages": [{"role": "user", "content": [IMAGE]}]}, 1_700),
        ({"extra_body": {"max_tokens": "500", "n": 2, "messages": [WORDS]}}, 2_000),
        ({"max_tokens": None}, 16_384),
        ({"max_tokens": -1}, 16_384),
        ({"extra_body": {"max_tokens": None}}, 16_384),
        ({"additional_drop_params": ["max_tokens"]}, 16_384),
        ({"call_type": "aresponses"}, 16_384),
        ({"model": "own", "max_tokens": None, "model_info": {"max_output_tokens": 700}}, 700),
        ({**TEXT, "prompt": [7] * 1_000}, 1_100),
        ({**TEXT, "prompt": ["a", [7], "b"], "best_of": 2}, 600),
        ({"call_type": "aembedding", "model": "own", "input": [WORDS]}, 1_000),
        ({"call_type": "pass_through_endpoint"}, 100),
    ],
)
def test_token_estimate_is_at_least_the_prompt_tokens_plus_the_maximum_output_tokens(
    arguments: dict[str, Any], tokens: int
) -> None:
    assert estimate_max_tokens({**CALL, **arguments}) in range(tokens, tokens + 40)


PASSED: dict[str, Any] = {"call_type": "pass_through_endpoint", "route": "/openai/v1/invented"}


@pytest.mark.parametrize(
    "call",
    [
        {"call_type": "aget_responses", "model": "gpt-4o-mini"},
        {"call_type": "afile_content"},
        {"call_type": "list_batches"},
        {"call_type": "acreate", "vector_store_id": "v", "file_id": "f"},
        {"call_type": "aimage_generation", "model": "dall-e-3"},
        {"call_type": "atranscription", "model": "whisper-1"},
        {"call_type": "pass_through_endpoint", "route": "/openai/v1/files"},
        {"call_type": "pass_through_endpoint", "route": "/langfuse/api/ingestion", "batch": []},
        {"call_type": "allm_passthrough_route", "endpoint": "v1/models"},
        PASSED | {"proxy_server_request": {"method": "GET"}, "added_by_a_later_version": 1},
        PASSED | {"proxy_server_request": {"method": "POST"}},
    ],
    ids=str,
)
def test_token_estimate_is_none_for_a_free_call(call: dict[str, Any]) -> None:
    assert estimate_max_tokens(call) is None


@pytest.mark.parametrize(
    "call",
    [
        {"call_type": "acreate_batch"},
        {"call_type": "acreate_run"},
        {"call_type": "acreate_fine_tuning_job"},
        {"call_type": "acreate_realtime_translation_client_secret"},
        {"call_type": "acreate"},
        {"call_type": "ainvented_later"},
        PASSED | {"proxy_server_request": {"method": "POST"}, "question": "hi"},
        {"call_type": "pass_through_endpoint", "route": "/cohere/v1/chat", "message": "hi"},
        {"call_type": "pass_through_endpoint", "route": "/openai/files/../runs", "thread": {}},
        {"call_type": "pass_through_endpoint", "route": "/mistral/conversations", "inputs": "hi"},
        {"call_type": "pass_through_endpoint", "route": "/assemblyai/lemur/v3", "questions": ["a"]},
        {"call_type": "pass_through_endpoint", "route": "/milvus/../openai/x", "thread": {}},
        {"call_type": "pass_through_endpoint", "route": "/openai/v1/responses", "websocket": True},
        {"call_type": "allm_passthrough_route", "endpoint": "invoke", "json": {"inputText": "hi"}},
        {"call_type": "allm_passthrough_route", "endpoint": "invoke", "content": b"{}"},
    ],
    ids=str,
)
def test_token_estimate_rejects_a_call_whose_usage_is_unbounded_or_unknown(
    call: dict[str, Any],
) -> None:
    with pytest.raises(litellm.BadRequestError, match="cannot count"):
        estimate_max_tokens(call)


def test_token_estimate_counts_a_media_model_whose_price_is_unknown() -> None:
    assert estimate_max_tokens({"call_type": "atranscription", "model": "own"}) == 1


def test_token_estimate_raises_if_output_size_is_unknown() -> None:
    with pytest.raises(litellm.BadRequestError, match="set max_tokens"):
        estimate_max_tokens({"model": "hosted_vllm/own", "messages": MESSAGES})
