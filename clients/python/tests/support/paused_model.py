"""``examples/model_api``, with a model that pauses after its first token for as long as the file
``PAUSE_FILE`` exists. A test can then act while streams are open, however slow the machine is.
The model fails if the prompt is "fail".
"""

import asyncio
import os
from collections.abc import AsyncIterator

from model_api import model
from model_api.app import app

__all__ = ["app"]

generate = model.generate


def is_paused() -> bool:
    return os.path.exists(os.environ["PAUSE_FILE"])


async def generate_with_pause(prompt: str, tokens_max: int) -> AsyncIterator[str]:
    if prompt == "fail":
        raise ConnectionError("the model is down")
    async for token in generate(prompt, tokens_max):
        yield token
        while is_paused():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


model.generate = generate_with_pause
