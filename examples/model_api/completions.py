"""The product: a streamed completion, which is billed for the tokens that it uses."""

import secrets
import time
from collections.abc import AsyncIterator
from contextlib import suppress

from anyio import CancelScope
from fastapi import APIRouter, HTTPException
from fastapi.responses import StreamingResponse
from pydantic import BaseModel, Field

from tallykeep import Decision, OutageError

from . import model
from .customers import Customer
from .services import TYPE, cluster, database

# Longer than any completion takes. If this process dies, its holds end then, and bill nothing.
TTL_MS = 10 * 60 * 1000

router = APIRouter()


class Completion(BaseModel):
    prompt: str = Field(max_length=1_000_000)
    max_tokens: int = Field(default=256, ge=1, le=4096)


def explain_denial(decision: Decision) -> HTTPException:
    """Returns the error that tells the customer whether to pay or to wait."""
    if not decision.counted:
        return HTTPException(503, "Billing is unavailable.")
    if any(limit.name == "tokens" and not limit.allowed for limit in decision.limits):
        return HTTPException(402, "Buy credits, upgrade your plan, or lower max_tokens.")
    return HTTPException(429, "Too many requests.", {"Retry-After": str(decision.retry_after_s)})


@router.post("/completions")
async def complete(request: Completion, customer: Customer) -> StreamingResponse:
    """Streams the model's answer. The header `Job-Id` identifies the call for a refund."""
    prompt_tokens = model.count_tokens(request.prompt)
    estimate = {"tokens": prompt_tokens + request.max_tokens}
    decision, reservation = await cluster.reserve(customer, TYPE, cost=estimate, ttl_ms=TTL_MS)
    if reservation is None:
        raise explain_denial(decision)
    job, time_ms = f"job-{secrets.token_hex(8)}", int(time.time() * 1000)

    async def stream() -> AsyncIterator[str]:
        answer_tokens = 0
        try:
            async for token in model.generate(request.prompt, request.max_tokens):
                answer_tokens += 1
                yield token
        finally:
            # A call that fails before its first token is free.
            tokens = prompt_tokens + answer_tokens if answer_tokens else 0
            # The shield lets the commit finish if the customer has disconnected. After an
            # OutageError, the client keeps resending the commit in the background.
            with CancelScope(shield=True), suppress(OutageError):
                await reservation.commit({"tokens": tokens})
            database.execute(
                "INSERT INTO jobs (id, customer, time_ms, tokens) VALUES (?, ?, ?, ?)",
                [job, customer, time_ms, tokens],
            )

    return StreamingResponse(stream(), media_type="text/plain", headers={"Job-Id": job})
