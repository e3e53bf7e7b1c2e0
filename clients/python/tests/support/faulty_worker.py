"""Runs the worker of ``examples/model_api`` with failures that tests can control.

The Nth word of a prompt controls the job's Nth attempt: "fail" raises an error, and "crash" ends
the process. Each attempt appends its prompt to the file ``ATTEMPTS_FILE``. With the argument
``--crash-after-commit``, the process ends as soon as the cluster has applied a commit.
"""

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from model_api import model, worker

from tallykeep import AsyncReservation

generate, commit = model.generate, AsyncReservation.commit


def generate_or_fail(prompt: str, tokens_max: int) -> AsyncIterator[str]:
    path = Path(os.environ["ATTEMPTS_FILE"])
    with path.open("a") as file:
        print(prompt, file=file)
    word = prompt.split()[path.read_text().splitlines().count(prompt) - 1]
    if word == "crash":
        os._exit(9)
    if word == "fail":
        raise ConnectionError("the model is down")
    return generate(prompt, tokens_max)


async def commit_and_crash(self: AsyncReservation, cost: Any = None) -> None:
    await commit(self, cost)
    os._exit(9)


if "--crash-after-commit" in sys.argv:
    AsyncReservation.commit = commit_and_crash  # type: ignore[method-assign]
model.generate = generate_or_fail
worker.PAUSE_S = 0.02
asyncio.run(worker.run_jobs())
