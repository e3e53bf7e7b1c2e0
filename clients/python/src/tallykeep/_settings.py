"""What a client is made with, and its bounds."""

import re
import ssl
from collections.abc import Sequence
from typing import NamedTuple
from urllib.parse import quote, urlsplit

from ._checks import Config, own_name, wrong_type

TIMEOUT_S_MAX = 600.0


class Settings(NamedTuple):
    """The arguments of a client, after they were validated."""

    endpoints: tuple[str, ...]
    token: str | None
    timeout_s: float
    fallback: str
    fallback_limits: Config | None
    limiter_binding: str | None
    log_binding: str | None
    ssl_context: ssl.SSLContext | None


def endpoints(urls: Sequence[str]) -> tuple[str, ...]:
    """Without a slash at the end."""
    if isinstance(urls, str) or not isinstance(urls, Sequence):
        raise TypeError("endpoints must be a list of URLs")
    if not urls:
        raise ValueError("endpoints must have at least one URL")
    clean = tuple(_endpoint(text) for text in urls)
    if len(set(clean)) < len(clean):
        raise ValueError("endpoints must not have the same URL twice")
    return clean


def token(text: str | None) -> str | None:
    if not isinstance(text, str | None):
        raise wrong_type("token", "a string", text)
    if text is not None and not re.fullmatch("[\x21-\x7e]+", text):
        raise ValueError("token must have visible ASCII characters alone, and at least one")
    return text


def binding(argument: str, name: str | None) -> str | None:
    """Percent-encoded."""
    return None if name is None else quote(own_name(argument, name), safe="")


def timeout_s(value: float) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise wrong_type("timeout_s", "a number of seconds", value)
    # NaN is in no range.
    if not 0.001 <= value <= TIMEOUT_S_MAX:
        raise ValueError(f"timeout_s must be a number of seconds from 0.001 to {TIMEOUT_S_MAX:g}")
    return float(value)


def _endpoint(text: str) -> str:
    if not isinstance(text, str):
        raise TypeError(f"endpoints must have strings, not {text.__class__.__name__}")
    try:
        url = urlsplit(text)
        # Reading the port checks it.
        is_url = url.scheme in ("http", "https") and bool(url.hostname) and url.port != 0
    except ValueError:
        is_url = False
    if not is_url or not re.fullmatch("[\x21-\x7e]+", text):
        raise ValueError(f"endpoints must have URLs like http://127.0.0.1:7001, not {text!r}")
    if "@" in url.netloc or "?" in text or "#" in text:
        raise ValueError("endpoints must have no user, query or fragment; token is for a secret")
    return f"{url.scheme}://{url.netloc.lower()}{url.path.rstrip('/')}"
