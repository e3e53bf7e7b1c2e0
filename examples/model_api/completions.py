"""The product: a streamed completion, which is billed for the tokens that it uses."""

import secrets
import time
from collections.abc import AsyncIterator

from fastapi import APIRouter, HTTPException
from fastapi.responses import StreamingResponse
from pydantic import BaseModel, Field

from tallykeep import Decision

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
    """Returns the error that tells the customer whether to wait, to pay or to contact support."""
    wait_s = decision.retry_after_s
    headers = {} if wait_s is None else {"Retry-After": str(wait_s)}
    if not decision.counted and wait_s is not None:
        return HTTPException(503, "Billing is unavailable.", headers)
    tokens = next((limit for limit in decision.limits if limit.name == "tokens"), None)
    # If running calls only hold the tokens, the wait is a second, and there is no need to pay.
    if tokens and not tokens.allowed and tokens.retry_after_s != 1:
        return HTTPException(402, "Buy credits, upgrade your plan, or lower max_tokens.", headers)
    # The decision for a blocked customer lists no limits.
    if tokens is None or wait_s is None:
        return HTTPException(403, "The account is suspended.", headers)
    return HTTPException(429, "Too many requests.", headers)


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
        # A call that ends before its first token is free, but still counts as a request.
        tokens = 0
        reservation.record({"tokens": 0})
        try:
            async with reservation:
                async for token in model.generate(request.prompt, request.max_tokens):
                    tokens = max(tokens, prompt_tokens) + 1
                    reservation.record({"tokens": tokens})
                    yield token
        finally:
            database.execute(
                "INSERT INTO jobs (id, customer, time_ms, tokens) VALUES (?, ?, ?, ?)",
                [job, customer, time_ms, tokens],
            )

    return StreamingResponse(stream(), media_type="text/plain", headers={"Job-Id": job})
