"""Sign-up, API keys, and what customers can read about their own accounts."""

import hashlib
import secrets
import time
from typing import Annotated, Any

from fastapi import APIRouter, Depends, HTTPException
from fastapi.security import HTTPAuthorizationCredentials, HTTPBearer
from pydantic import BaseModel, Field

from .services import TYPE, cluster, database

router = APIRouter()


def hash_key(key: str) -> bytes:
    """Returns what the database stores instead of an API key."""
    return hashlib.sha256(key.encode()).digest()


async def authenticate(
    bearer: Annotated[HTTPAuthorizationCredentials, Depends(HTTPBearer())],
) -> str:
    """Returns the id of the customer whose API key the request contains."""
    query = "SELECT id FROM customers WHERE key_hash = ?"
    row = database.execute(query, [hash_key(bearer.credentials)]).fetchone()
    if row is None:
        raise HTTPException(401, "The API key is invalid.", {"WWW-Authenticate": "Bearer"})
    return str(row["id"])


Customer = Annotated[str, Depends(authenticate)]


class SignUp(BaseModel):
    # A real service verifies the address, because every sign-up gets a free allowance.
    email: str = Field(max_length=254)


@router.post("/customers", status_code=201)
async def sign_up(request: SignUp) -> dict[str, str]:
    """Creates a customer on the free plan, whose billing month begins now."""
    # The identifier is not the address, which would then be in every entry of the usage log.
    customer, key = f"customer-{secrets.token_hex(8)}", secrets.token_urlsafe()
    period = {"anchorTime": int(time.time()) * 1000}
    await cluster.change_terms(customer, TYPE, plan="free", billing_period=period)
    database.execute(
        "INSERT INTO customers (id, email, key_hash) VALUES (?, ?, ?)",
        [customer, request.email, hash_key(key)],
    )
    return {"id": customer, "key": key}


@router.get("/account")
async def show_account(customer: Customer) -> dict[str, Any]:
    """Returns the plan, the tokens that can be spent, and those that unfinished jobs hold."""
    terms = await cluster.get_terms(customer, TYPE)
    decision = await cluster.check(customer, TYPE, cost=0)
    if not decision.counted:
        raise HTTPException(503, "Billing is unavailable.")
    (tokens,) = (limit for limit in decision.limits if limit.name == "tokens")
    return {
        "plan": terms["plan"],
        "pending_plan": terms["pendingPlan"],
        "remaining": tokens.remaining,
        "credits": tokens.balance,
        "held": tokens.held,
    }


@router.get("/statements")
async def list_statements(customer: Customer, cursor: str | None = None) -> dict[str, Any]:
    """Returns a page of billing periods, newest first."""
    return await cluster.query_usage(customer, TYPE, cursor=cursor)


@router.get("/history")
async def list_history(customer: Customer, cursor: str | None = None) -> dict[str, Any]:
    """Returns a page of the customer's entries in the usage log, newest first."""
    page = await cluster.query(type=TYPE, user_id=customer, cursor=cursor)
    events = [
        {"time_ms": entry.timestamp_ms, "action": entry.action, "details": entry.details}
        for entry in page.entries
    ]
    return {"events": events, "cursor": page.cursor}
