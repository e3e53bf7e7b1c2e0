"""Tests that a program cannot reach a provider past its `TokenBudget`, whichever call it uses."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Iterator
from operator import attrgetter

import litellm
import pytest

from provider import TOKENS, Json, Provider
from tallykeep import AsyncClient, Client
from tallykeep.litellm import TokenBudget
from tallykeep_testing.wait import wait_for

CHAT = {"messages": [{"role": "user", "content": "hi"}], "max_tokens": 9}
GPT, CLAUDE, GEMINI = "gpt-4o-mini", "anthropic/claude-haiku-4-5", "gemini/gemini-2.5-flash"
CONTENTS = {"contents": [{"role": "user", "parts": [{"text": "hi"}]}]}
INTERACTION = {"model": GEMINI, "input": "hi", "generation_config": {"max_output_tokens": 9}}
PIXEL = "data:image/png;base64,AA=="


@pytest.fixture
def common(url: str, provider: Provider, monkeypatch: pytest.MonkeyPatch) -> Iterator[Json]:
    """Installs a budget, and yields the arguments that send a new user's call to the provider."""
    client = AsyncClient(url, timeout_s=60)
    monkeypatch.setattr(litellm, "callbacks", [TokenBudget(client, "llm")])
    provider.calls.clear()
    base = f"http://127.0.0.1:{provider.server_port}"
    yield {"api_base": base, "api_key": "none", "user": secrets.token_hex(8)}
    asyncio.run(client.close())


@pytest.mark.parametrize(
    ("function", "arguments"),
    [
        *(("completion", CHAT | {"model": model}) for model in (GPT, CLAUDE, GEMINI)),
        *(("completion", CHAT | {"model": one, "stream": True}) for one in (GPT, CLAUDE, GEMINI)),
        ("completion", CHAT | {"model": GPT, "fallbacks": [CLAUDE]}),
        ("ocr", {"model": "mistral/own", "document": {"type": "image_url", "image_url": PIXEL}}),
        ("text_completion", {"model": "gpt-3.5-turbo-instruct", "prompt": "hi"}),
        ("responses", {"model": GPT, "input": "hi"}),
        ("responses", {"model": CLAUDE, "input": "hi"}),
        ("anthropic.messages.create", CHAT | {"model": GPT}),
        ("google_genai.generate_content", CONTENTS | {"model": GEMINI}),
        ("interactions.create", INTERACTION),
        ("embedding", {"model": "text-embedding-3-small", "input": "hi"}),
        ("image_generation", {"model": "gpt-image-1", "prompt": "hi"}),
        ("speech", {"model": "gpt-4o-mini-tts", "input": "hi", "voice": "alloy"}),
        ("transcription", {"model": "gpt-4o-transcribe", "file": ("a.wav", b"RIFF")}),
        (
            "create_batch",
            {"completion_window": "24h", "endpoint": "/v1/responses", "input_file_id": "f"},
        ),
        ("create_fine_tuning_job", {"model": GPT, "training_file": "f"}),
    ],
    ids=lambda value: str(value)[-40:],
)
def test_blocking_call_that_spends_tokens_never_reaches_the_provider(
    common: Json, provider: Provider, function: str, arguments: Json
) -> None:
    with pytest.raises(litellm.BadRequestError, match="blocking calls"):
        attrgetter(function)(litellm)(**arguments, **common)
    assert provider.calls == []


def test_blocking_call_that_spends_no_tokens_passes(common: Json, provider: Provider) -> None:
    litellm.image_generation(model="openai/dall-e-3", prompt="hi", **common)
    litellm.moderation(model="omni-moderation-latest", input="hi", **common)
    assert len(provider.calls) == 2


def test_fine_tuning_is_rejected(common: Json, provider: Provider) -> None:
    with pytest.raises(litellm.BadRequestError, match="cannot count"):
        asyncio.run(litellm.acreate_fine_tuning_job(model=GPT, training_file="f", **common))
    assert provider.calls == []


def test_interaction_is_charged_its_token_usage(common: Json, url: str) -> None:
    async def main(client: Client) -> None:
        def is_charged() -> bool:
            tokens = client.check(common["user"], "llm", cost=0).limits[0]
            return tokens.limit - tokens.remaining == TOKENS

        await litellm.interactions.acreate(**INTERACTION, **common)
        await asyncio.to_thread(wait_for, "the usage is charged", is_charged)

    with Client(url, timeout_s=60) as client:
        asyncio.run(main(client))
