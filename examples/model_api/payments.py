"""The payment provider's webhook.

A provider resends an event until it gets a 2xx response, so events can be repeated, late, or out of
order. Each handler has the same result in all these cases. None lifts a block, although the token
could: a customer who was suspended for abuse must not be able to pay their way back in.
"""

import asyncio
import hmac
import logging
import os
from typing import Annotated, Any, Literal

from fastapi import APIRouter, Header, HTTPException, Request
from pydantic import AfterValidator, BaseModel, Field, TypeAdapter, ValidationError

from tallykeep import RequestError

from .services import TYPE, cluster, database, read_clock_ms

SECRET = os.environ["WEBHOOK_SECRET"].encode()

logger = logging.getLogger(__name__)
router = APIRouter()
# With several processes, lock the customer's row in the database instead.
subscription_lock = asyncio.Lock()

# Periods begin on whole seconds. A plan that ended a moment later would get another allowance.
PeriodTimeMs = Annotated[int, AfterValidator(lambda time_ms: time_ms // 1000 * 1000)]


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
    """The new state of a subscription. `version` grows with each change for the customer."""

    type: Literal["subscription"]
    customer: str
    version: int
    plan: Literal["free", "pro", "pay-as-you-go"]
    # When the first paid month began. Renewals, upgrades and withdrawn cancellations keep this
    # time. Another one begins a new paid month, which replaces the current one.
    start_time_ms: PeriodTimeMs
    # The end of the last paid month. A subscription without an end renews until it is cancelled.
    end_time_ms: PeriodTimeMs | None = None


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
    if used := grant["used"]:
        logger.warning("%s has used %d tokens of %s", event.customer, used, event.payment)


async def refund_job(event: Refund) -> None:
    """Refunds a job in the period in which it was billed."""
    query = "SELECT * FROM jobs WHERE id = ? AND customer = ? AND reservation IS NULL"
    job = database.execute(query, [event.job, event.customer]).fetchone()
    if job is None:
        raise HTTPException(404, "The job is unknown, or is not billed yet.")
    # The idempotency key covers concurrent events and lost responses, but expires after a day.
    if job["is_refunded"]:
        return
    refund = await cluster.refund(
        event.customer,
        TYPE,
        amount={"tokens": job["tokens"]},
        time_ms=job["time_ms"],
        idempotency_key=f"refund-{event.job}",
    )
    if unrefunded := refund.get("metered", {}).get("tokens", {}).get("unrefunded"):
        logger.warning("%s still pays for %d tokens of %s", event.customer, unrefunded, event.job)
    database.execute("UPDATE jobs SET is_refunded = TRUE WHERE id = ?", [event.job])


async def change_subscription(event: Subscription) -> None:
    """Applies the event, unless a later one has arrived."""
    # The time before a future start would be a period of its own, with a whole allowance.
    if event.start_time_ms > read_clock_ms():
        raise HTTPException(409, "The subscription has not begun.")
    async with subscription_lock:
        # The cluster cannot know that an event is stale. The version is stored first, because a
        # change whose response is lost must not be undone by an older event either.
        update = database.execute(
            "UPDATE customers SET subscription_version = ?"
            " WHERE id = ? AND subscription_version <= ?",
            [event.version, event.customer, event.version],
        )
        if update.rowcount > 0:
            await set_terms(event)


async def set_terms(event: Subscription) -> None:
    """Sets the plan, its billing month and its end. Repeating this changes nothing."""
    end_ms = event.end_time_ms
    if event.plan == "free" or (end_ms is not None and end_ms <= read_clock_ms()):
        # The billing month stays, because moving it would give an allowance that nobody paid for.
        await cluster.change_terms(event.customer, TYPE, plan="free", remove=["pendingPlan"])
        return
    ending: dict[str, Any] = {"remove": ["pendingPlan"]}
    if end_ms is not None:
        ending = {"pending_plan": {"plan": "free", "time": end_ms}}
    await cluster.change_terms(
        event.customer,
        TYPE,
        plan=event.plan,
        billing_period={"anchorTime": event.start_time_ms},
        confirm=True,
        **ending,
    )
