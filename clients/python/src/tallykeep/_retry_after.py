"""The ``Retry-After`` header (RFC 9110, 10.2.3)."""

import re
from datetime import UTC
from email.utils import parsedate_to_datetime


def retry_after_s(value: str, wall_s: float) -> float | None:
    """Parses a ``Retry-After`` header to a delay in seconds, or None if it is malformed.

    The header contains seconds or a date. ``wall_s`` is the current Unix time.
    """
    text = value.strip()
    if re.fullmatch("[0-9]{1,9}", text):
        return float(text)
    try:
        date = parsedate_to_datetime(text)
    except (ValueError, OverflowError):
        return None
    if date.tzinfo is None:
        date = date.replace(tzinfo=UTC)
    return max(0.0, date.timestamp() - wall_s)
