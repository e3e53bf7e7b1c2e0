"""The arguments of checks, validated and in the form of the API. No I/O."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from decimal import Decimal
from functools import lru_cache
from json.encoder import encode_basestring
from numbers import Real
from typing import Any, NamedTuple, get_args

from ._entry import to_json
from ._names import NAME_BYTES_MAX, identifier_of, name, refuse_pending, utf8
from .results import Algorithm, Check, Limit, Period

REQUESTS_MAX = 2**53 - 1
WINDOW_MS_MAX = 400 * 24 * 60 * 60 * 1000
# Of one check.
LIMITS_MAX = 8
LIMIT_NAME_BYTES_MAX = 64
# That are counted together.
CHECKS_MAX = 16
_NUMBERS: Any = (int, Real, Decimal)

Config = Sequence[Mapping[str, Any]]
"""Limits as the API has them."""
Cost = int | dict[str, int]


class Valid(NamedTuple):
    """A check that can be sent."""

    identifier: str
    type: str | None
    config: Config | None
    """None if the policy of the type applies."""
    cost: Cost | None
    """None if no limit can admit it."""
    json: bytes


def valid(
    identifier: object,
    type: str | None,
    requests: int | None,
    window_ms: int | None,
    limits: Sequence[Limit] | None,
    cost: object,
) -> Valid:
    """Validates the arguments of :meth:`AsyncClient.check`."""
    config, members = _rule(type, requests, window_ms, None if limits is None else _tuple(limits))
    identifier, cost = identifier_of(identifier), cost_of(cost)
    if config is not None and has_unknown_name(cost, config):
        cost = None
    if isinstance(cost, dict):
        members += b',"cost":%s' % to_json(cost)
    elif cost is not None and cost != 1:
        members += b',"cost":%d' % cost
    json = b'{"identifier":%s%s}' % (encode_basestring(identifier).encode(), members)
    return Valid(identifier, type, config, cost, json)


def together(checks: Sequence[Check]) -> list[Valid]:
    """Validates checks that are counted together."""
    if not isinstance(checks, Sequence) or not all(isinstance(one, Check) for one in checks):
        raise TypeError("checks must be a list of Check")
    if not 1 <= len(checks) <= CHECKS_MAX:
        raise ValueError(f"checks must have 1 to {CHECKS_MAX} checks")
    return [
        valid(one.identifier, one.type, one.requests, one.window_ms, one.limits, one.cost)
        for one in checks
    ]


def config_of(limits: Sequence[Limit]) -> Config:
    """Validates the limits of one check."""
    config = [_limit(one) for one in _tuple(limits)]
    keys = {
        one.name
        or (one.algorithm, one.window_ms, one.period, one.time_zone or "UTC", one.anchor_day or 1)
        for one in limits
    }
    if len(keys) < len(limits):
        raise ValueError("limits must have different names, or without names different windows")
    return config


def cost_of(cost: object) -> Cost | None:
    """A cost, rounded up. None if it is negative, too high or no number, or has names that no
    limits can have: outsiders may choose it, so that is no error.
    """
    if isinstance(cost, int) or not isinstance(cost, Mapping):
        return _rounded(cost)
    if not 1 <= len(cost) <= LIMITS_MAX or not all(_is_limit_name(key) for key in cost):
        return None
    each = {key: count for key in cost if (count := _rounded(cost[key])) is not None}
    return each if len(each) == len(cost) else None


def has_unknown_name(cost: Cost | None, config: Config) -> bool:
    """Whether a cost has a name that none of the limits has."""
    return isinstance(cost, dict) and not cost.keys() <= {one.get("name") for one in config}


def _is_limit_name(key: object) -> bool:
    return isinstance(key, str) and 1 <= len(utf8(key)) <= LIMIT_NAME_BYTES_MAX and name(key) == key


def _rounded(cost: Any) -> int | None:
    if isinstance(cost, bool) or not isinstance(cost, _NUMBERS):
        refuse_pending("cost", cost)
        return None
    try:
        return math.ceil(cost) if 0 <= cost <= REQUESTS_MAX else None
    except ArithmeticError:  # A Decimal that is NaN.
        return None


# A program has few of these, and many checks of each.
@lru_cache(maxsize=1024, typed=True)
def _rule(
    type: str | None, requests: int | None, window_ms: int | None, limits: tuple[Limit, ...] | None
) -> tuple[Config | None, bytes]:
    """The limits of a check, and its members ``type`` and ``config`` as JSON."""
    members = b"" if type is None else b',"type":%s' % to_json(own_name("type", type))
    if requests is not None and window_ms is not None:
        if limits is not None:
            raise ValueError("limits must not be given where requests and window_ms are")
        limits = (Limit(requests, window_ms),)
    elif requests is not None or window_ms is not None:
        raise ValueError("requests and window_ms must be given together")
    if limits is None:
        if type is None:
            raise ValueError("type must be given where requests and window_ms are not")
        return None, members
    config = config_of(limits)
    return config, members + b',"config":%s' % to_json(config if requests is None else config[0])


def _tuple(limits: Sequence[Limit]) -> tuple[Limit, ...]:
    if not isinstance(limits, Sequence) or not all(isinstance(one, Limit) for one in limits):
        raise TypeError("limits must be a list of Limit")
    if not 1 <= len(limits) <= LIMITS_MAX:
        raise ValueError(f"limits must have 1 to {LIMITS_MAX} limits")
    return tuple(limits)


def _limit(limit: Limit) -> dict[str, Any]:
    members: dict[str, Any] = {"requests": integer("requests", limit.requests, 0, REQUESTS_MAX)}
    if limit.window_ms is not None:
        members["windowMs"] = integer("window_ms", limit.window_ms, 1, WINDOW_MS_MAX)
    if limit.period is not None:
        members["period"] = one_of("period", limit.period, Period)
    if limit.time_zone is not None:
        members["timeZone"] = own_name("time_zone", limit.time_zone)
    if limit.anchor_day is not None:
        if limit.period not in ("week", "month"):
            raise ValueError("anchor_day must not be given where period is not week or month")
        last_day = 7 if limit.period == "week" else 31
        members["anchorDay"] = integer("anchor_day", limit.anchor_day, 1, last_day)
    if one_of("algorithm", limit.algorithm, Algorithm) != "fixed-window":
        members["algorithm"] = limit.algorithm
    if limit.burst is not None:
        if limit.algorithm != "token-bucket":
            raise ValueError("burst must not be given where algorithm is not token-bucket")
        members["burst"] = integer("burst", limit.burst, 1, REQUESTS_MAX)
    if limit.name is not None:
        members["name"] = own_name("name", limit.name, LIMIT_NAME_BYTES_MAX)
    if len(members.keys() & {"windowMs", "period"}) != (limit.algorithm != "concurrency"):
        raise ValueError("a limit must have window_ms or period, and one of concurrency neither")
    return members


def own_name(argument: str, value: str, bytes_max: int = NAME_BYTES_MAX) -> str:
    """Validates a name that the program chose."""
    if not isinstance(value, str):
        raise wrong_type(argument, "a string", value)
    if not 1 <= len(utf8(value)) <= bytes_max:
        raise ValueError(f"{argument} must have 1 to {bytes_max} bytes")
    return value


def integer(name: str, value: int, least: int, most: int) -> int:
    """Validates an argument."""
    if not isinstance(value, int) or isinstance(value, bool):
        raise wrong_type(name, "an integer", value)
    if not least <= value <= most:
        raise ValueError(f"{name} must be an integer from {least} to {most}")
    return value


def one_of(name: str, value: str, options: Any) -> str:
    """Validates an argument that is one of a ``Literal``."""
    if value not in get_args(options):
        raise ValueError(f"{name} must be one of {', '.join(get_args(options))}")
    return value


def wrong_type(name: str, wanted: str, value: object) -> TypeError:
    """The error of an argument."""
    return TypeError(f"{name} must be {wanted}, not {value.__class__.__name__}")
