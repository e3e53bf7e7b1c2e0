"""Text that others chose, in the form in which the cluster keeps it."""

from __future__ import annotations

import hashlib
import inspect
import re

NAME_BYTES_MAX = 512
# Bytes that are kept of a text that is too long, in front of its digest.
HEAD_BYTES = 256
# Of lists in an identifier.
_DEPTH_MAX = 16
_UNFIT = re.compile("[\x00-\x1f\x7f-\x9f\ud800-\udfff]")
_HALVES = re.compile("[\ud800-\udfff]")


def name(text: str) -> str:
    r"""A name as the cluster keeps it: the identifier of a limiter, or an entry's ``type``,
    ``action``, ``userId`` and ``ip``.

    Control characters and halves of surrogate pairs are written as ``\u000a``, and then ``\`` as
    ``\\``. What has more than 512 bytes is cut, and has its digest at the end. All clients and the
    server do the same, so that they mean the same limiter. A name of this form stays as it is.
    """
    if _UNFIT.search(text):
        text = _UNFIT.sub(_escape, text.replace("\\", "\\\\"))
    data = text.encode()
    return text if len(data) <= NAME_BYTES_MAX else cut(data)


def identifier_of(value: object) -> str:
    """The name under which an identifier is counted. Outsiders may choose it: whatever they choose
    is counted, or it would be a way past the limit.

    Raises:
        TypeError: it is a mistake of the program, which would count the wrong user.
    """
    return name(value if isinstance(value, str) else _text(value, 0)) or "-"


def refuse_pending(argument: str, value: object) -> None:
    """Raises a TypeError for a value that the program has forgotten to await or to call."""
    if inspect.isawaitable(value) or callable(value):
        raise TypeError(f"{argument} must be a value, not {value.__class__.__name__}")


def _text(value: object, depth: int) -> str:
    """JSON's values are written as JavaScript does it, so that all clients share their counts."""
    refuse_pending("identifier", value)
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
            return ",".join(_text(one, depth + 1) for one in value)
        case list() | tuple() | dict():
            return "[object Object]"
    if not isinstance(value, int | float) and type(value).__str__ is object.__str__:
        # Its text may have its address in memory, which is another one for each request.
        raise TypeError(f"identifier must have a text of its own, unlike {type(value).__name__}")
    return str(value)


def cut(data: bytes) -> str:
    """The beginning of a text in UTF-8, and the digest of all of it."""
    head = data[:HEAD_BYTES].decode(errors="ignore")
    return f"{head}...sha256:{hashlib.sha256(data).hexdigest()}"


def utf8(text: str) -> bytes:
    r"""UTF-8, in which a half of a surrogate pair is written as ``\ud83d``: it has no UTF-8. In
    JSON that is its escape.
    """
    try:
        return text.encode()
    except UnicodeEncodeError:
        return _HALVES.sub(_escape, text).encode()


def _escape(character: re.Match[str]) -> str:
    return f"\\u{ord(character[0]):04x}"
