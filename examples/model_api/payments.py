"""The payment provider's webhook.

A provider resends an event until it gets a 2xx response, so events can be repeated, late, or out of
order. Each handler has the same result in all these cases.
"""

import asyncio
import hmac
import logging
import os
from typing import Annotated, Literal

from fastapi import APIRouter, Header, HTTPException, Request
from pydantic import BaseModel, Field, TypeAdapter, ValidationError

from tallykeep import RequestError

from .services import TYPE, cluster, database

SECRET = os.environ["WEBHOOK_SECRET"].encode()

logger = logging.getLogger(__name__)
router = APIRouter()
# With several processes, lock the customer's row in the database instead.
subscription_lock = asyncio.Lock()


class Payment(BaseModel):
    """The customer has bought credits."""

    type: Literal["payment"]
    customer: str
    payment: str
    tokens: int = Field(ge=1)


class Chargeback(BaseModel):
    """The customer's bank has reversed a payment."""

    type: Literal["chargeback"]
    customer: str
    payment: str


class Refund(BaseModel):
    """Support has agreed that the customer need not pay for a job."""

    type: Literal["refund"]
    customer: str
    job: str


class Subscription(BaseModel):
    """The new state of a subscription. The provider raises `version` with every change."""

    type: Literal["subscription"]
    customer: str
    version: int
    plan: Literal["free", "pro", "pay-as-you-go"]
    # When the subscription ends, if it was cancelled.
    end_time_ms: int | None = None


Event = Payment | Chargeback | Refund | Subscription
EVENT = TypeAdapter[Event](Annotated[Event, Field(discriminator="type")])


@router.post("/webhook", status_code=204)
async def receive_event(request: Request, signature: Annotated[str, Header()] = "") -> None:
    """Applies an event. The header `Signature` is the HMAC-SHA256 of the body, in hexadecimal."""
    body = await request.body()
    expected = hmac.digest(SECRET, body, "sha256").hex()
    if not hmac.compare_digest(signature.encode(), expected.encode()):
        raise HTTPException(401, "The signature is invalid.")
    try:
        event = EVENT.validate_json(body)
    except ValidationError as error:
        raise HTTPException(422, str(error)) from error
    if not database.execute("SELECT 1 FROM customers WHERE id = ?", [event.customer]).fetchone():
        raise HTTPException(404, "The customer is unknown.")
    try:
        match event:
            case Payment():
                await grant_credits(event)
            case Chargeback():
                await revoke_credits(event)
            case Refund():
                await refund_job(event)
            case Subscription():
                await change_subscription(event)
    except RequestError as error:
        # For example, a chargeback has overtaken its payment. It succeeds when it is resent.
        raise HTTPException(409, str(error)) from error


async def grant_credits(event: Payment) -> None:
    """Grants the credits. The cluster creates only one grant for each payment's id."""
    await cluster.grant(event.customer, TYPE, limit="tokens", id=event.payment, amount=event.tokens)


async def revoke_credits(event: Chargeback) -> None:
    """Removes what is left of the payment's credits, and reports the loss."""
    grant = await cluster.revoke_grant(event.customer, TYPE, id=event.payment)
    # `removed` covers only the latest revocation, and a repeated event reports the same amount. An
    # application that also revokes parts of grants must add up what each revocation has removed.
    if used := grant["originalAmount"] - grant["removed"]:
        logger.warning("%s has used %d tokens of %s", event.customer, used, event.payment)


async def refund_job(event: Refund) -> None:
    """Refunds a job in the period in which it was billed."""
    query = "SELECT * FROM jobs WHERE id = ? AND customer = ?"
    job = database.execute(query, [event.job, event.customer]).fetchone()
    if job is None:
        raise HTTPException(404, "The job is unknown.")
    # The idempotency key covers concurrent events and lost responses, but expires after a day.
    if job["is_refunded"]:
        return
    await cluster.refund(
        event.customer,
        TYPE,
        amount={"tokens": job["tokens"]},
        time_ms=job["time_ms"],
        idempotency_key=f"refund-{event.job}",
    )
    database.execute("UPDATE jobs SET is_refunded = TRUE WHERE id = ?", [event.job])


async def change_subscription(event: Subscription) -> None:
    """Sets the plan, and schedules or withdraws the return to the free plan."""
    async with subscription_lock:
        query = "SELECT subscription_version FROM customers WHERE id = ?"
        (version,) = database.execute(query, [event.customer]).fetchone()
        # The cluster cannot know that an event is stale: an old upgrade would undo a cancellation.
        if event.version <= version:
            return
        customer, plan = event.customer, event.plan
        if event.end_time_ms is not None:
            pending = {"plan": "free", "time": event.end_time_ms}
            await cluster.change_terms(customer, TYPE, plan=plan, pending_plan=pending)
        else:
            await cluster.change_terms(customer, TYPE, plan=plan, remove=["pendingPlan"])
        database.execute(
            "UPDATE customers SET subscription_version = ? WHERE id = ?", [event.version, customer]
        )
