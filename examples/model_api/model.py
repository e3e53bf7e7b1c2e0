"""A stand-in for a language model. A token is a word, and the answer is always the same."""

import asyncio
from collections.abc import AsyncIterator

ANSWER = "This is a stand-in for the answer of a model."


def count_tokens(text: str) -> int:
    """Returns the number of tokens in a text."""
    return len(text.split())


async def generate(prompt: str, tokens_max: int) -> AsyncIterator[str]:
    """Yields the tokens of the answer."""
    for word in ANSWER.split()[:tokens_max]:
        await asyncio.sleep(0.01)
        yield f"{word} "
