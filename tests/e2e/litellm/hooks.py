"""Authenticates the proxy's API keys without a database."""

from fastapi import Request
from litellm.proxy._types import UserAPIKeyAuth


async def authenticate(request: Request, api_key: str) -> UserAPIKeyAuth:
    """Accepts every key."""
    return UserAPIKeyAuth(api_key=api_key)
