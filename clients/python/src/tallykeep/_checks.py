"""Validates the arguments of checks, and converts them to the API's format. Does no I/O."""

import logging
import math
import reprlib
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import lru_cache
from json.encoder import encode_basestring
from numbers import Real
from typing import Any, NamedTuple, TypeVar, get_args
from zoneinfo import ZoneInfo

from ._entry import encode_attached_entry, to_json
from ._names import NAME_BYTES_MAX, normalize_identifier, normalize_name, reject_unresolved, to_utf8
from ._throttled_log import ThrottledLog
from .results import Algorithm, Amount, Check, Duration, Limit, Period

REQUESTS_MAX = 2**53 - 1
WINDOW_MS_MAX = 400 * 24 * 60 * 60 * 1000
# Maximum number of limits in one check.
LIMITS_MAX = 8
LIMIT_NAME_BYTES_MAX = 64
# Maximum number of checks in an atomic batch.
CHECKS_MAX = 16
_NUMBERS: Any = (int, Real, Decimal)
_EPOCH = datetime.fromtimestamp(0, UTC)
_MILLISECOND = timedelta(milliseconds=1)

# These denials would otherwise look like ordinary rate limiting.
_invalid_costs = ThrottledLog(logging.getLogger("tallykeep"), "checks that can never be allowed")

T = TypeVar("T")
Config = Sequence[Mapping[str, Any]]
"""A list of limits in the API's JSON format."""
Cost = int | dict[str, int]


class ValidCheck(NamedTuple):
    """A validated check, ready to be sent."""

    identifier: str
    type: str | None
    config: Config | None
    """The limits to apply, or None if the policy of the type applies."""
    cost: Cost | None
    """The rounded cost, or None if no limit can allow it."""
    json: bytes
    problem: str | None = None
    """Why no limit can allow the cost, if ``cost`` is None."""
    entry: bytes = b""
    """The part of ``json`` that carries an audit entry."""


class _InvalidCostError(ValueError):
    """No limit can allow a cost. A check is then denied, because the cost may be untrusted."""


def validate_check(
    identifier: object,
    type: str | None,
    requests: Amount | None,
    window_ms: Duration | None,
    limits: Sequence[Limit] | None,
    cost: object,
    *,
    is_strict: bool = False,
    entry: object = None,
    log_binding: str | None = None,
) -> ValidCheck:
    """Validates the arguments of :meth:`AsyncClient.check`. ``is_strict`` is for a plain check,
    which the cluster would otherwise count as the Durable Objects guide does.
    """
    frozen = None if limits is None else _to_tuple("limits", limits, Limit, LIMITS_MAX)
    config, fields = _encode_limits(type, requests, window_ms, frozen)
    identifier = normalize_identifier(identifier)
    try:
        cost = round_cost(cost)
    except _InvalidCostError as error:
        return ValidCheck(identifier, type, config, None, b"", str(error))
    if config is not None and (problem := explain_unknown_name(cost, config)):
        return ValidCheck(identifier, type, config, None, b"", problem)
    if isinstance(cost, dict):
        fields += b',"cost":%s' % to_json(cost)
    elif cost != 1:
        fields += b',"cost":%d' % cost
    if is_strict and config is not None:
        fields += b',"strict":true'
    attached = b"" if entry is None else encode_attached_entry(entry, log_binding)
    json = b'{"identifier":%s%s%s}' % (encode_basestring(identifier).encode(), fields, attached)
    return ValidCheck(identifier, type, config, cost, json, None, attached)


def validate_checks(checks: Sequence[Check], log_binding: str | None) -> list[ValidCheck]:
    """Validates the checks of an atomic batch."""
    return [
        validate_check(
            one.identifier,
            one.type,
            one.requests,
            one.window_ms,
            one.limits,
            one.cost,
            entry=one.entry,
            log_binding=log_binding,
        )
        for one in _to_tuple("checks", checks, Check, CHECKS_MAX)
    ]


def validate_limits(limits: Sequence[Limit]) -> Config:
    """Validates the limits of one check."""
    config = [_limit_fields(one) for one in _to_tuple("limits", limits, Limit, LIMITS_MAX)]
    if len({one.get("name") or identify_window(one) for one in config}) < len(limits):
        raise ValueError("limits must have different names, or without names different windows")
    return config


def identify_window(limit: Mapping[str, Any]) -> tuple[object, ...]:
    """Returns what distinguishes the counts of limits with the same name."""
    start = limit.get("timeZone") or "UTC", limit.get("anchorDay") or 1, limit.get("anchorTime")
    algorithm = limit.get("algorithm") or "fixed-window"
    return algorithm, limit.get("windowMs"), limit.get("period"), start


def round_cost(cost: object) -> Cost:
    """Rounds a cost up.

    Raises:
        ValueError: it is negative, too high, not a number, or has invalid limit names.
    """
    if isinstance(cost, int) or not isinstance(cost, Mapping):
        return _round_up(cost, None)
    if not 1 <= len(cost) <= LIMITS_MAX or not all(_is_limit_name(key) for key in cost):
        rule = f"cost must have 1 to {LIMITS_MAX} limit names as keys, as in {{'tokens': 100}}"
        raise _InvalidCostError(f"{rule}, not {_describe(cost)}")
    return {key: _round_up(cost[key], key) for key in cost}


def explain_unknown_name(cost: Cost | None, config: Config) -> str | None:
    """Returns a description of the mistake if the cost names a limit that is not in ``config``."""
    if not isinstance(cost, dict):
        return None
    known = [one["name"] for one in config if one.get("name")]
    if not (unknown := [name for name in cost if name not in known]):
        return None
    advice = f"use one of {known}" if known else "pass a number, or give the limit that name"
    return f"cost names the unknown limit {unknown[0]!r}: {advice}"


def log_invalid_cost(checks: Sequence[ValidCheck], reason: object) -> None:
    """Logs why checks are denied that no amount of waiting would allow. The log is throttled."""
    types = ", ".join(dict.fromkeys(repr(check.type) for check in checks))
    _invalid_costs.add(f"type {types}: {reason}")


def _describe(value: object) -> str:
    """Returns a short text without control characters for an untrusted value."""
    try:
        return normalize_name(reprlib.repr(value))
    except ValueError:  # Python refuses to print very long integers.
        return f"a very long {value.__class__.__name__}"


def _is_limit_name(key: object) -> bool:
    is_name = isinstance(key, str) and normalize_name(key) == key
    return is_name and 1 <= len(to_utf8(str(key))) <= LIMIT_NAME_BYTES_MAX


def _round_up(cost: Any, name: str | None) -> int:
    if _is_in_range(cost):
        rounded: int = math.ceil(cost)
        return rounded
    reject_unresolved("cost", cost)
    subject = "cost" if name is None else f"the cost of the limit {name!r}"
    rule = f"{subject} must be a number from 0 to {REQUESTS_MAX}"
    raise _InvalidCostError(f"{rule}, not {_describe(cost)}")


def _is_in_range(value: Any) -> bool:
    """Returns true for a number from 0 to ``REQUESTS_MAX``. A bool is not a number."""
    if isinstance(value, bool) or not isinstance(value, _NUMBERS):
        return False
    try:
        return bool(0 <= value <= REQUESTS_MAX)
    except ArithmeticError:  # A Decimal that is NaN.
        return False


# Cached, because a program has few distinct limits, and makes many checks with each.
@lru_cache(maxsize=1024, typed=True)
def _encode_limits(
    type: str | None,
    requests: Amount | None,
    window_ms: Duration | None,
    limits: tuple[Limit, ...] | None,
) -> tuple[Config | None, bytes]:
    """Returns a check's validated limits, and its ``type`` and ``config`` fields as JSON."""
    fields = b"" if type is None else b',"type":%s' % to_json(validate_name("type", type))
    if requests is not None and window_ms is not None:
        if limits is not None:
            raise ValueError("limits cannot be combined with requests and window_ms")
        limits = (Limit(requests, window_ms),)
    elif requests is not None or window_ms is not None:
        raise ValueError("requests and window_ms must be given together")
    if limits is None:
        if type is None:
            raise ValueError("type must be given, unless you pass limits or requests and window_ms")
        return None, fields
    config = validate_limits(limits)
    return config, fields + b',"config":%s' % to_json(config if requests is None else config[0])


def _to_tuple(name: str, items: Sequence[T], kind: type[T], count_max: int) -> tuple[T, ...]:
    if not isinstance(items, Sequence) or not all(isinstance(one, kind) for one in items):
        raise TypeError(f"{name} must be a list of {kind.__name__}, as in [{kind.__name__}(...)]")
    if not 1 <= len(items) <= count_max:
        raise ValueError(f"{name} must have 1 to {count_max} {name}")
    return tuple(items)


def _limit_fields(limit: Limit) -> dict[str, Any]:
    fields: dict[str, Any] = {"requests": validate_int("requests", limit.requests, 0, REQUESTS_MAX)}
    if limit.window_ms is not None:
        fields["windowMs"] = validate_duration("window_ms", limit.window_ms, 1, WINDOW_MS_MAX)
    if limit.period is not None:
        fields["period"] = validate_choice("period", limit.period, Period)
    if limit.time_zone is not None:
        zone = limit.time_zone
        name = zone.key if isinstance(zone, ZoneInfo) else zone
        fields["timeZone"] = validate_name("time_zone", name)
    if limit.anchor_day is not None:
        if limit.period not in ("week", "month"):
            raise ValueError("anchor_day requires the period week or month")
        last_day = 7 if limit.period == "week" else 31
        fields["anchorDay"] = validate_int("anchor_day", limit.anchor_day, 1, last_day)
    if limit.anchor_time_ms is not None:
        fields["anchorTime"] = validate_anchor_time("anchor_time_ms", limit.anchor_time_ms)
    if validate_choice("algorithm", limit.algorithm, Algorithm) != "fixed-window":
        fields["algorithm"] = limit.algorithm
    if limit.burst is not None:
        if limit.algorithm != "token-bucket":
            raise ValueError("burst requires the algorithm token-bucket")
        fields["burst"] = validate_int("burst", limit.burst, 1, REQUESTS_MAX)
    if limit.name is not None:
        fields["name"] = validate_name("name", limit.name, LIMIT_NAME_BYTES_MAX)
    if limit.soft:
        fields["soft"] = limit.soft
    if len(fields.keys() & {"windowMs", "period"}) != (limit.algorithm != "concurrency"):
        raise ValueError("a limit must have window_ms or period, unless it limits concurrency")
    return fields


def validate_name(argument: str, value: object, bytes_max: int = NAME_BYTES_MAX) -> str:
    """Validates a name that the application chose, as opposed to untrusted input."""
    if not isinstance(value, str):
        raise type_error(argument, "a string", value)
    if not 1 <= len(to_utf8(value)) <= bytes_max:
        raise ValueError(f"{argument} must have 1 to {bytes_max} bytes")
    # In a URL, an enum that is also a string would otherwise become the member's name.
    return str.__str__(value)


def validate_int(name: str, value: object, low: int, high: int) -> int:
    """Validates that the argument ``name`` is an integer within inclusive bounds."""
    value = convert_whole_decimal(value)
    if isinstance(value, Decimal):
        raise ValueError(f"{name} must be an integer from {low} to {high}, not {value}")
    if not isinstance(value, int) or isinstance(value, bool):
        raise type_error(name, "an integer", value)
    if not low <= value <= high:
        raise ValueError(f"{name} must be an integer from {low} to {high}")
    return value


def convert_whole_decimal(value: object) -> object:
    """Converts a Decimal without a fraction to an int. Returns any other value unchanged."""
    if isinstance(value, Decimal) and _is_in_range(value) and value == int(value):
        return int(value)
    return value


def validate_duration(name: str, value: object, low_ms: int, high_ms: int) -> int:
    """Converts a ``Duration`` to milliseconds, and validates it against inclusive bounds."""
    if isinstance(value, timedelta):
        value = -(-value // _MILLISECOND)
        if not low_ms <= value <= high_ms:
            raise ValueError(f"{name} must be from {low_ms} ms to {high_ms * _MILLISECOND}")
    return validate_int(name, value, low_ms, high_ms)


def validate_time(name: str, value: Any) -> int:
    """Converts a ``Time`` to milliseconds. The cluster rejects those that look like seconds."""
    expected = "a datetime with a time zone, or milliseconds since the Unix epoch"
    if isinstance(value, datetime):
        if value.utcoffset() is None:
            raise ValueError(f"{name} must have a time zone, as in datetime.now(timezone.utc)")
        value = (value - _EPOCH) // _MILLISECOND
    if isinstance(value, bool) or not isinstance(value, _NUMBERS):
        raise type_error(name, expected, value)
    if not _is_in_range(value):
        raise ValueError(f"{name} must be {expected}, from 1970 on, not {_describe(value)}")
    return int(value)


def validate_anchor_time(name: str, value: object) -> int:
    """Like :func:`validate_time`, but rounds down to the second, at which periods begin."""
    return validate_time(name, value) // 1000 * 1000


def validate_choice(name: str, value: str, options: Any) -> str:
    """Validates that the argument ``name`` is a value of the ``Literal`` type ``options``."""
    if value not in get_args(options):
        raise ValueError(f"{name} must be one of {', '.join(get_args(options))}")
    return value


def type_error(name: str, expected: str, value: object) -> TypeError:
    """Creates the error for an argument of the wrong type."""
    return TypeError(f"{name} must be {expected}, not {value.__class__.__name__}")
