"""Budgets for calls of LiteLLM, which answers them itself."""

from __future__ import annotations

import asyncio
import re
import shlex
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import litellm
import pytest
from litellm.caching.caching import Cache

from conftest import Stop
from support.cluster import ROOT
from support.installed import InstalledCluster
from support.ports import dead_endpoint
from support.wait import wait_for
from tallykeep import AsyncClient, Client, Limit
from tallykeep.litellm import TokenBudget, estimate_max_tokens, identify_payer
from test_cluster import HOUR_MS, some

MESSAGES = [{"role": "user", "content": "What is the capital of France?"}]
CALL = {"model": "gpt-4o-mini", "messages": MESSAGES, "max_tokens": 100, "mock_response": "Paris"}
WITH_USAGE = {"include_usage": True}
RESERVED = estimate_max_tokens(CALL) or 0


def hourly(tokens: int) -> list[Limit]:
    return [Limit(tokens, HOUR_MS, name="tokens")]


class User:
    """Somebody who asks a model, and has a budget of each type."""

    def __init__(self, client: Client, asynchronous: AsyncClient, budgets: dict[str, int]) -> None:
        self._name = some()
        self._client = client
        self._limits = {type: hourly(tokens) for type, tokens in budgets.items()}
        litellm.callbacks = [
            TokenBudget(asynchronous, type, limits=limits) for type, limits in self._limits.items()
        ]

    async def ask(self, **arguments: Any) -> Any:
        """Calls the model."""
        return await litellm.acompletion(**{**CALL, "user": self._name, **arguments})

    def left(self) -> list[int]:
        """The tokens that are left of each budget."""
        return [
            self._client.check(self._name, type, limits=limits, cost=0).remaining
            for type, limits in self._limits.items()
        ]

    async def comes_to(self, *left: int) -> None:
        """Waits for what LiteLLM does in the background."""
        await asyncio.to_thread(wait_for, f"{left} are left", lambda: self.left() == [*left])


@asynccontextmanager
async def user(cluster: InstalledCluster, **budgets: int) -> AsyncIterator[User]:
    patient: Any = {"timeout_s": 30}
    with Client(cluster.url, **patient) as client:
        async with AsyncClient(cluster.url, **patient) as asynchronous:
            yield User(client, asynchronous, budgets)


def test_parallel_calls_never_overspend_while_the_leader_dies(
    cluster: InstalledCluster, stop: Stop
) -> None:
    tokens = 20_000
    usage = {"prompt_tokens": 14, "completion_tokens": 86, "total_tokens": 100}
    used: list[int] = []

    async def ask_until_refused(user: User) -> None:
        while True:
            try:
                answer = await user.ask(mock_response={"usage": usage})
            except litellm.BudgetExceededError:
                return
            used.append(answer.usage.total_tokens)

    async def main() -> None:
        leader = cluster.leader()
        async with user(cluster, llm=tokens) as one:
            asking = asyncio.gather(*[ask_until_refused(one) for _ in range(100)])
            await asyncio.to_thread(wait_for, "an answer", lambda: used or asking.done())
            await asyncio.to_thread(stop, leader, signal.SIGKILL)
            answered = len(used)
            await asking
            assert len(used) > answered, "the leader died too late to show anything"
            assert sum(used) <= tokens
            # What was reserved and not used is there again.
            await one.comes_to(tokens - sum(used))

    asyncio.run(main())


def test_a_stream_is_settled_at_its_end(cluster: InstalledCluster) -> None:
    async def main() -> None:
        async with user(cluster, llm=1_000) as one:
            stream = await one.ask(**{"no-log": True}, stream=True, stream_options=WITH_USAGE)
            assert one.left() == [1_000 - RESERVED]
            *_, last = [chunk async for chunk in stream]
            assert 0 < last.usage.total_tokens < 100
            await one.comes_to(1_000 - last.usage.total_tokens)

    asyncio.run(main())


def test_a_stream_that_nobody_reads_stays_counted(cluster: InstalledCluster) -> None:
    async def main() -> None:
        async with user(cluster, llm=1_000) as one:
            for _ in range(3):
                await one.ask(stream=True)
            assert one.left() == [1_000 - 3 * RESERVED]

    asyncio.run(main())


def test_a_response_from_litellms_cache_costs_nothing(
    cluster: InstalledCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with user(cluster, llm=1_000) as one:
            used = (await one.ask(caching=True)).usage.total_tokens
            await one.comes_to(1_000 - used)
            await one.ask(caching=True)
            await one.comes_to(1_000 - used)

    monkeypatch.setattr(litellm, "cache", Cache())
    asyncio.run(main())


def test_a_call_that_fails_costs_nothing_unless_nobody_knows(cluster: InstalledCluster) -> None:
    async def main() -> None:
        async with user(cluster, llm=1_000) as one:
            with pytest.raises(litellm.InternalServerError):
                await one.ask(mock_response="litellm.InternalServerError")
            assert one.left() == [1_000]
            with pytest.raises(litellm.Timeout):
                await one.ask(mock_timeout=True, timeout=0.001)
            assert one.left() == [1_000 - RESERVED]

    asyncio.run(main())


def test_what_one_budget_denies_costs_the_other_nothing(cluster: InstalledCluster) -> None:
    async def main() -> None:
        async with user(cluster, month=1_000, day=200) as one:
            used = (await one.ask()).usage.total_tokens
            await one.comes_to(1_000 - used, 200 - used)
            with pytest.raises(litellm.BudgetExceededError, match=r"try again in \d+ s"):
                await one.ask(max_tokens=180)
            with pytest.raises(litellm.BudgetExceededError, match="waiting will not help"):
                await one.ask(max_tokens=200)
            await one.comes_to(1_000 - used, 200 - used)

    asyncio.run(main())


def test_calls_with_one_id_are_counted_apart(cluster: InstalledCluster) -> None:
    async def main() -> None:
        async with user(cluster, llm=1_000) as one:
            answers = await asyncio.gather(*[one.ask(litellm_call_id="same") for _ in range(4)])
            assert one.left() == [1_000 - sum(answer.usage.total_tokens for answer in answers)]

    asyncio.run(main())


def test_in_an_outage_the_process_keeps_the_budget() -> None:
    async def main() -> None:
        async with AsyncClient([dead_endpoint()]) as client:
            litellm.callbacks = [TokenBudget(client, "llm", limits=hourly(1_000))]
            used = 0
            with suppress(litellm.BudgetExceededError):
                while used <= 1_000:
                    used += (await litellm.acompletion(**CALL, user="u")).usage.total_tokens
            assert 1_000 - RESERVED < used <= 1_000

    asyncio.run(main())


def test_the_plan_of_the_guide_counts_calls_and_bills_tokens(cluster: InstalledCluster) -> None:
    type, name = some(), some()
    setup = (ROOT / "examples/model_api/setup.sh").read_text()
    for command in re.findall(r"^tallykeep (.*) >", setup, re.MULTILINE):
        # A minute could end during the test.
        cluster.run(*shlex.split(command.replace("models", type).replace("/1m", "/1h")))
    url = cluster.create_token("check", "billing", options=["--connection-string"])

    async def ask(**arguments: Any) -> Any:
        return await litellm.acompletion(**{**CALL, "user": name, **arguments})

    async def count(client: AsyncClient) -> tuple[int, int]:
        """Returns the counted calls, and the billed tokens."""
        calls, _ = (await client.check(name, type, cost=0)).limits
        periods = (await client.query_usage(name, type))["periods"]
        return calls.limit - calls.remaining, sum(period["total"] for period in periods)

    async def main() -> None:
        async with AsyncClient(url, timeout_s=30) as client:
            litellm.callbacks = [TokenBudget(client, type)]
            # Without a plan, the customer has no allowance in any period.
            with pytest.raises(litellm.BudgetExceededError, match="waiting will not help"):
                await ask()
            await client.change_terms(name, type, plan="free")
            assert RESERVED > 60
            used = (await ask()).usage.total_tokens
            assert await count(client) == (1, used)

            with pytest.raises(litellm.InternalServerError):
                await ask(mock_response="litellm.InternalServerError")
            assert await count(client) == (2, used)
            with pytest.raises(litellm.Timeout):
                await ask(mock_timeout=True, timeout=0.001)
            assert await count(client) == (3, used + RESERVED)

            # An abandoned stream holds its tokens, which is all that denies the next call.
            await anext(await ask(stream=True, max_tokens=500))
            with pytest.raises(litellm.BudgetExceededError, match="try again in 1 s"):
                await ask(max_tokens=500)
            assert await count(client) == (4, used + RESERVED)

            await client.charge(name, type, cost={"minute": 60})
            with pytest.raises(litellm.BudgetExceededError, match=r"try again in 3\d\d\d s"):
                await ask()
            cluster.run("terms", "block", type, name)
            with pytest.raises(litellm.BudgetExceededError, match="waiting will not help"):
                await ask()

    asyncio.run(main())


def test_only_the_named_limits_count_tokens(cluster: InstalledCluster) -> None:
    name = some()
    limits = [Limit(1_000, HOUR_MS, name=one) for one in ("short", "long", "calls")]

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


def test_who_pays() -> None:
    assert identify_payer({"user": "u"}) == "u"
    # A user of the proxy cannot choose another payer.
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
    ("more", "tokens"),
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
def test_the_maximum_tokens_of_a_call(more: dict[str, Any], tokens: int) -> None:
    assert estimate_max_tokens({**CALL, **more}) in range(tokens, tokens + 40)


def test_calls_that_cost_no_tokens_and_calls_without_a_bound() -> None:
    assert estimate_max_tokens({"call_type": "aget_responses", "model": "gpt-4o-mini"}) is None
    assert estimate_max_tokens({"call_type": "aimage_generation", "model": "dall-e-3"}) is None
    assert estimate_max_tokens({"call_type": "pass_through_endpoint", "name": "a file"}) is None
    with pytest.raises(litellm.BadRequestError, match="set max_tokens"):
        estimate_max_tokens({"model": "hosted_vllm/own", "messages": MESSAGES})
    with pytest.raises(litellm.BadRequestError, match="not allow batches"):
        estimate_max_tokens({"call_type": "acreate_batch"})
