"""Serializes audit entries to JSON. No untrusted input can keep an entry from being logged."""

import hashlib
import json
import math
from collections.abc import Mapping
from contextlib import suppress
from datetime import date, time
from typing import Any
from urllib.parse import unquote

from ._names import is_container, normalize_name, spell_id, to_utf8, truncate_with_digest

# Maximum size of an entry's JSON. The server accepts slightly more.
ENTRY_BYTES_MAX = 1_000_000
# The size to which the server cuts the entry of a bill. It is cut here already, so that no batch of
# bills is too large.
ATTACHED_BYTES_MAX = 4096
# Maximum nesting depth that `_to_serializable` copies.
DEPTH_MAX = 100
# Fields of an entry for which `log` has arguments.
_ARGUMENTS = ("type", "action", "userId", "ip", "details")
_NAMES = ("type", "action", "userId", "ip")
_ENCODER = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"))


def serialize_entry(
    type: object,
    action: object,
    user_id: object,
    ip: object,
    details: Mapping[Any, Any] | None,
    extra_fields: Mapping[Any, Any] | None,
    tenant: object = None,
) -> bytes:
    """Returns the body of ``POST /log``. :meth:`AsyncClient.log` describes the rules."""
    whole: dict[str, Any] = {}
    for argument, value in (("type", type), ("action", action)):
        if value is None or isinstance(value, int | float) or is_container(value):
            raise TypeError(f"{argument} must be a string, not {value.__class__.__name__}")
        whole[argument] = spell_id(argument, value)
        if not whole[argument]:
            raise ValueError(f"{argument} must not be empty")
    extra = dict(extra_fields or {})
    arguments = _ARGUMENTS if tenant is None else (*_ARGUMENTS, "tenant")
    duplicate = next((key for key in extra if key in arguments), None)
    if duplicate is not None:
        raise ValueError(f"extra_fields must not have {duplicate}: log has an argument for it")
    given = {"userId": user_id, "ip": ip, "details": details, "tenant": tenant}
    whole |= {key: value for key, value in given.items() if value is not None} | extra
    return _serialize_fields(whole, ENTRY_BYTES_MAX)


def encode_attached_entry(entry: object, encoded_binding: str | None) -> bytes:
    """Returns the JSON fields with which a bill carries an entry, each after a comma. This never
    raises, because an entry must not cost a bill.
    """
    if entry is None:
        return b""
    given = entry if isinstance(entry, Mapping) else {"details": entry}
    whole = {"userId" if key == "user_id" else key: given[key] for key in given}
    whole = {key: value for key, value in whole.items() if value is not None}
    data = _serialize_fields(whole, ATTACHED_BYTES_MAX)
    if len(data) > 2 * ATTACHED_BYTES_MAX:
        # Very many short fields cannot be cut one by one.
        data = _serialize_fields({"details": data.decode()}, ATTACHED_BYTES_MAX)
    if encoded_binding is None:
        return b',"entry":%s' % data
    return b',"entry":%s,"entryBinding":%s' % (data, to_json(unquote(encoded_binding)))


def add_fields(json_object: bytes, fields: bytes) -> bytes:
    """Appends the result of :func:`encode_attached_entry` to an object that is not empty."""
    return b"%s%s}" % (json_object[:-1], fields)


def _serialize_fields(whole: dict[str, Any], bytes_max: int) -> bytes:
    for key in whole.keys() & {"userId", "ip", "tenant"}:
        # A value without a spelling must not keep the entry out of the log.
        with suppress(Exception):
            whole[key] = spell_id(key, whole[key])
    data = lossy_json(whole)
    return data if len(data) <= bytes_max else _truncate_entry(whole, len(data), bytes_max)


def lossy_json(value: object) -> bytes:
    """Serializes any value to UTF-8 JSON. Values that JSON cannot represent become strings."""
    try:
        return to_json(value)
    except (TypeError, ValueError, RecursionError):
        return to_json(_to_serializable(value, ()))


def to_json(value: object) -> bytes:
    """Serializes a value to UTF-8 JSON.

    Raises:
        ValueError: for NaN, the infinities and cycles, which JSON cannot represent.
        TypeError: for a type that JSON cannot represent.
    """
    return to_utf8(_ENCODER.encode(value))


def _to_serializable(value: Any, ancestors: tuple[int, ...]) -> Any:
    """Returns a deep copy in which strings replace values that JSON cannot represent. ``ancestors``
    contains the ids of the enclosing containers.
    """
    if not is_container(value):
        return _to_scalar(value)
    if id(value) in ancestors:
        return "[the object that this is in]"
    if len(ancestors) == DEPTH_MAX:
        return "[nested too deep]"
    inside = (*ancestors, id(value))
    if isinstance(value, Mapping):
        return {_to_scalar(key): _to_serializable(one, inside) for key, one in value.items()}
    return [_to_serializable(one, inside) for one in value]


def _to_scalar(value: Any) -> Any:
    """Returns a value that JSON can represent, also as a key."""
    # Unlike `isinstance`, `issubclass` is false for a lazy proxy, which the encoder rejects.
    kind = type(value)
    if value is None or issubclass(kind, bool | str):
        return value
    if issubclass(kind, float):
        if math.isfinite(value):
            return value
        return "NaN" if math.isnan(value) else "Infinity" if value > 0 else "-Infinity"
    if issubclass(kind, int):
        # Python limits the number of decimal digits that it prints, but not of hexadecimal digits.
        return value if value.bit_length() < 10_000 else hex(value)
    try:
        if isinstance(value, date | time):
            return value.isoformat()
        # `str` would omit the class of an exception, and may warn about bytes.
        return repr(value) if isinstance(value, BaseException | bytes | bytearray) else str(value)
    except Exception:
        return f"[a {kind.__name__}]"


def _truncate_entry(whole: dict[str, Any], size_bytes: int, bytes_max: int) -> bytes:
    """Serializes an oversized entry, truncating its largest values in place until it fits."""
    parents = [("", whole)]
    if isinstance(whole.get("details"), Mapping):
        whole["details"] = dict(whole["details"])
        parents.append(("/details", whole["details"]))
    values = [
        (len(lossy_json(value)), f"{path}/{_pointer_token(key)}", parent, key)
        for path, parent in parents
        for key, value in parent.items()
        if parent is not whole or key != "details"
    ]
    altered = []
    for value_bytes, path, parent, key in sorted(values, key=lambda one: one[0], reverse=True):
        if size_bytes <= bytes_max:
            break
        short, record = _truncate(parent[key], path, is_name=parent is whole and key in _NAMES)
        saved_bytes = value_bytes - len(lossy_json(short)) - len(lossy_json(record)) - 1
        if saved_bytes <= 0:
            break
        parent[key] = short
        altered.append(record)
        size_bytes -= saved_bytes
    if size_bytes > bytes_max - len(b',"altered":[]') and "details" in whole:
        # `details` has too many fields, or its keys are too long.
        short, record = _truncate(whole["details"], "/details", is_name=False)
        whole["details"] = {"value": short}
        altered = [one for one in altered if not one["path"].startswith("/details/")] + [record]
    return lossy_json({**whole, "altered": altered})


def _truncate(value: Any, path: str, *, is_name: bool) -> tuple[str, dict[str, Any]]:
    """Returns a truncated string to replace a value, and the matching item of ``altered``."""
    data = to_utf8(value) if isinstance(value, str) else lossy_json(value)
    short = (
        normalize_name(value) if is_name and isinstance(value, str) else truncate_with_digest(data)
    )
    digest = hashlib.sha256(data).hexdigest()
    return short, {"path": path, "how": "cut", "bytes": len(data), "sha256": digest}


def _pointer_token(key: object) -> str:
    """Escapes a key for use in a JSON Pointer (RFC 6901)."""
    return str(_to_scalar(key)).replace("~", "~0").replace("/", "~1")
