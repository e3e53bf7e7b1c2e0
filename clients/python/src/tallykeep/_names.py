"""Normalizes untrusted text to the form in which the cluster stores it."""

import hashlib
import inspect
import re
from collections import UserString
from collections.abc import Mapping, Sequence, Set

NAME_BYTES_MAX = 512
# Maximum length of the prefix that is kept when a text is truncated.
HEAD_BYTES = 256
# Maximum nesting depth of lists in an identifier.
_DEPTH_MAX = 16
_UNPRINTABLE = re.compile("[\x00-\x1f\x7f-\x9f\ud800-\udfff]")


def normalize_name(text: str) -> str:
    r"""Normalizes an identifier, or an entry's ``type``, ``action``, ``userId`` or ``ip``.

    Control characters and unpaired surrogates are escaped as ``\u000a``, in which case ``\``
    becomes ``\\``. A name over 512 bytes is truncated, and ends with its digest. All clients and
    the server apply this rule, so they agree on the limiter. A normalized name is unchanged.
    """
    if _UNPRINTABLE.search(text):
        text = _UNPRINTABLE.sub(_escape, text.replace("\\", "\\\\"))
    data = text.encode()
    return text if len(data) <= NAME_BYTES_MAX else truncate_with_digest(data)


def normalize_identifier(value: object) -> str:
    """Returns the name under which an identifier is counted. Any untrusted input is counted,
    because an error would be a way to bypass the limit.

    Raises:
        TypeError: the value indicates a programming error that would count the wrong user.
    """
    return normalize_name(_spell("identifier", value, 0)) or "-"


def require_identifier(value: object) -> str:
    """Normalizes the identifier of a billing call. An empty one would select the account ``-``."""
    if not _spell("identifier", value, 0):
        raise ValueError("identifier must not be empty or None")
    return normalize_identifier(value)


def spell_id(argument: str, value: object) -> object:
    """Spells a user id, a tenant, a filter's value or a grant's id like an identifier. None and
    containers are returned unchanged, because their spelling would lose information.

    Raises:
        TypeError: see :func:`normalize_identifier`.
    """
    return value if value is None or is_container(value) else _spell(argument, value, 0)


def is_container(value: object) -> bool:
    """Returns true if a value corresponds to an object or an array in JSON."""
    is_text = isinstance(value, str | UserString | bytes | bytearray)
    return not is_text and isinstance(value, Mapping | Sequence | Set)


def reject_unresolved(argument: str, value: object) -> None:
    """Raises a TypeError for a value that the caller forgot to await or to call."""
    if inspect.isawaitable(value) or callable(value):
        raise TypeError(f"{argument} must be a value, not {value.__class__.__name__}")


def _spell(argument: str, value: object, depth: int) -> str:
    """Converts JSON values to strings as JavaScript does, so that all clients share counters."""
    # Unlike `isinstance`, `issubclass` is false for a lazy proxy of a string.
    if depth == 0 and issubclass(type(value), str):
        # For an enum that is also a string, `str` would return the member's name. Inside a list,
        # that name is the spelling under which existing counts are stored.
        return str.__str__(value)
    reject_unresolved(argument, value)
    match value:
        case None:
            return ""
        case bool():
            return "true" if value else "false"
        case int() if value.bit_length() > 10_000:  # `str` raises for very long integers.
            return hex(value)
        case int() | float() if abs(value) < 1e21 and value == int(value):
            return str(int(value))
        case bytes() | bytearray():
            return value.decode(errors="surrogateescape")
        case list() | tuple() if depth < _DEPTH_MAX:
            return ",".join(_spell(argument, one, depth + 1) for one in value)
        case list() | tuple() | dict():
            return "[object Object]"
    if not isinstance(value, int | float) and type(value).__str__ is object.__str__:
        # The default string may contain a memory address, which differs for each request.
        raise TypeError(
            f"{argument} must define __str__, unlike {type(value).__name__}: pass an id"
        )
    return str(value)


def truncate_with_digest(data: bytes) -> str:
    """Returns a prefix of UTF-8 text, followed by the digest of the whole text."""
    head = data[:HEAD_BYTES].decode(errors="ignore")
    return f"{head}...sha256:{hashlib.sha256(data).hexdigest()}"


def to_utf8(text: str) -> bytes:
    r"""Encodes text as UTF-8. Unpaired surrogates become JSON escapes, such as ``\ud83d``."""
    return text.encode("utf-8", "backslashreplace")


def _escape(character: re.Match[str]) -> str:
    return f"\\u{ord(character[0]):04x}"
