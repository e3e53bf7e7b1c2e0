"""What the proxy loads: a budget, and keys that need no database."""

import os

from fastapi import Request
from litellm.proxy._types import UserAPIKeyAuth

from tallykeep import AsyncClient
from tallykeep.litellm import TokenBudget

budget = TokenBudget(AsyncClient([os.environ["TALLYKEEP_ENDPOINT"]], timeout_s=60), "llm")


async def authenticate(request: Request, api_key: str) -> UserAPIKeyAuth:
    """Accepts every key."""
    return UserAPIKeyAuth(api_key=api_key)
