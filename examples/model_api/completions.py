"""The product: a streamed completion, which is billed for the tokens that it uses."""

import secrets
from collections.abc import AsyncIterator

from fastapi import APIRouter, HTTPException
from fastapi.responses import StreamingResponse
from pydantic import BaseModel, Field

from tallykeep import AsyncReservation

from . import model
from .customers import Customer
from .services import TYPE, cluster, database, read_clock_ms

# The client renews a running call's hold. If this process dies, the hold ends, and bills nothing.
TTL_MS = 60_000

DENIALS = {
    "blocked": (403, "The account is suspended."),
    "insufficient_credits": (402, "Buy credits, upgrade your plan, or lower max_tokens."),
    "rate_limited": (429, "Too many requests."),
    "open_reservations": (429, "Wait for your running jobs."),
    "outage": (503, "Billing is unavailable."),
}

router = APIRouter()


class Completion(BaseModel):
    prompt: str = Field(max_length=1_000_000)
    max_tokens: int = Field(default=256, ge=1, le=4096)


async def reserve_tokens(request: Completion, customer: str, ttl_ms: int) -> AsyncReservation:
    """Reserves the maximum cost, or tells the customer to wait, to pay or to contact support."""
    estimate = {"tokens": model.count_tokens(request.prompt) + request.max_tokens}
    decision, reservation = await cluster.reserve(customer, TYPE, cost=estimate, ttl_ms=ttl_ms)
    if reservation is not None:
        return reservation
    assert decision.reason is not None
    status, message = DENIALS[decision.reason]
    wait_s = decision.retry_after_s
    raise HTTPException(status, message, {} if wait_s is None else {"Retry-After": str(wait_s)})


@router.post("/completions")
async def complete(request: Completion, customer: Customer) -> StreamingResponse:
    """Streams the model's answer. The header `Job-Id` identifies the call for a refund."""
    prompt_tokens = model.count_tokens(request.prompt)
    reservation = await reserve_tokens(request, customer, TTL_MS)
    job, time_ms = f"job-{secrets.token_hex(8)}", read_clock_ms()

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
