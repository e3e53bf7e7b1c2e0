"""The calls of the API: what each sends, and what its answer means. No I/O."""

from __future__ import annotations

import json
import re
import uuid
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Generic, Literal, TypeVar, get_args
from urllib.parse import quote, urlencode

from ._call import QUOTA_CODES, Answer, Request, problem
from ._entry import any_json, to_json
from ._names import NAME_BYTES_MAX, name, utf8
from .errors import ProtocolError, RequestError, ServerError, TallykeepError
from .results import (
    Algorithm,
    Check,
    Decision,
    Entry,
    Limit,
    LimitDecision,
    OnExpiry,
    Page,
    Period,
)

REQUESTS_MAX = 2**53 - 1
WINDOW_MS_MAX = 400 * 24 * 60 * 60 * 1000
# Of one check.
LIMITS_MAX = 8
LIMIT_NAME_BYTES_MAX = 64
# That are counted together.
CHECKS_MAX = 16
TTL_MS_MAX = 24 * 60 * 60 * 1000
# Python's own bound on the digits of an int that is read from text.
_INT_DIGITS_MAX = 4300

# Answers to a batch for which one item may be the reason.
ONE_IS_BAD = (400, 413)

Order = Literal["desc", "asc"]
Format = Literal["json", "csv", "ndjson"]
Result = TypeVar("Result")


@dataclass(frozen=True)
class Operation(Generic[Result]):
    """A request, and how its answer is read."""

    request: Request
    read: Callable[[Answer], Result]


def check_json(check: Check) -> bytes:
    """The body that ``POST /check`` and ``POST /charge`` take.

    Raises:
        TypeError: names an argument of the wrong type.
        ValueError: names an argument that is out of bounds.
    """
    return to_json(_check(check))


def _check(check: Check) -> dict[str, Any]:
    body = _limiter(check.identifier, check.type)
    requests, window_ms, limits = check.requests, check.window_ms, check.limits
    if requests is not None and window_ms is not None:
        if limits is not None:
            raise ValueError("limits must not be given where requests and window_ms are")
        body["config"] = _limit(Limit(requests, window_ms))
    elif requests is not None or window_ms is not None:
        raise ValueError("requests and window_ms must be given together")
    elif limits is not None:
        body["config"] = _limits(limits)
    elif check.type is None:
        raise ValueError("type must be given where requests and window_ms are not")
    if (counts := _counts("cost", check.cost)) != 1:
        body["cost"] = counts
    return body


def _together(checks: Sequence[Check]) -> list[dict[str, Any]]:
    if not isinstance(checks, Sequence) or not all(isinstance(one, Check) for one in checks):
        raise TypeError("checks must be a list of Check")
    if not 1 <= len(checks) <= CHECKS_MAX:
        raise ValueError(f"checks must have 1 to {CHECKS_MAX} checks")
    return [_check(one) for one in checks]


def _limits(limits: Sequence[Limit]) -> list[dict[str, Any]]:
    if not isinstance(limits, Sequence) or not all(isinstance(one, Limit) for one in limits):
        raise TypeError("limits must be a list of Limit")
    if not 1 <= len(limits) <= LIMITS_MAX:
        raise ValueError(f"limits must have 1 to {LIMITS_MAX} limits")
    members = [_limit(one) for one in limits]
    keys = {
        one.name or (one.algorithm, one.window_ms, one.period, one.time_zone or "UTC")
        for one in limits
    }
    if len(keys) < len(limits):
        raise ValueError("limits must have different names, or without names different windows")
    return members


def _limit(limit: Limit) -> dict[str, Any]:
    # The cluster says which of these can be given together.
    members: dict[str, Any] = {"requests": integer("requests", limit.requests, 0, REQUESTS_MAX)}
    if limit.window_ms is not None:
        members["windowMs"] = integer("window_ms", limit.window_ms, 1, WINDOW_MS_MAX)
    if limit.period is not None:
        members["period"] = _one_of("period", limit.period, Period)
    if limit.time_zone is not None:
        members["timeZone"] = _own_name("time_zone", limit.time_zone)
    if _one_of("algorithm", limit.algorithm, Algorithm) != "fixed-window":
        members["algorithm"] = limit.algorithm
    if limit.burst is not None:
        if limit.algorithm != "token-bucket":
            raise ValueError("burst must not be given where algorithm is not token-bucket")
        members["burst"] = integer("burst", limit.burst, 1, REQUESTS_MAX)
    if limit.name is not None:
        members["name"] = _own_name("name", limit.name, LIMIT_NAME_BYTES_MAX)
    return members


def _counts(argument: str, value: int | Mapping[str, int]) -> int | dict[str, int]:
    """Checks a number of requests, or one for each limit name."""
    if isinstance(value, Mapping):
        return {name: integer(argument, one, 0, REQUESTS_MAX) for name, one in value.items()}
    return integer(argument, value, 0, REQUESTS_MAX)


def check(json: bytes, key: str | None) -> Operation[Decision]:
    """``POST /check``."""
    return Operation(_post("/check", json, key), _decision)


def checks(bodies: Sequence[bytes]) -> Operation[list[Decision | TallykeepError]]:
    """``POST /check/batch``, or ``POST /check`` if there is one. The result is what became of each
    check.
    """
    if len(bodies) == 1:
        one = check(bodies[0], None)
        return Operation(one.request, lambda answer: [one.read(answer)])
    body = b'{"checks":[%s]}' % b",".join(bodies)

    def read(answer: Answer) -> list[Decision | TallykeepError]:
        return [_decided(item) or _refused(answer, item) for item in _results(answer, len(bodies))]

    return Operation(_post("/check/batch", body, None), read)


def check_all(checks: Sequence[Check], key: str | None) -> Operation[Decision]:
    """``POST /check/batch`` of checks that are counted together."""
    body = {"checks": _together(checks), "atomic": True}
    return Operation(_post("/check/batch", to_json(body), key), _decision)


def charge(json: bytes, key: str | None) -> Operation[Decision]:
    """``POST /charge``."""
    return Operation(_post("/charge", json, key), _decision)


def reserve(
    checks: Check | Sequence[Check], ttl_ms: int, on_expiry: OnExpiry, key: str | None
) -> Operation[tuple[Decision, str | None]]:
    """``POST /reserve`` of one check, or of several that are counted together. The result has the
    id of the reservation, if all are allowed.
    """
    body = {
        **(_check(checks) if isinstance(checks, Check) else {"checks": _together(checks)}),
        "ttlMs": integer("ttl_ms", ttl_ms, 1, TTL_MS_MAX),
        "onExpiry": _one_of("on_expiry", on_expiry, OnExpiry),
    }

    def read(answer: Answer) -> tuple[Decision, str | None]:
        decision, id = _decision(answer), _object(answer).get("reservation")
        if isinstance(id, str) != decision.allowed:
            raise _foreign(answer, "has no reservation")
        return decision, id

    return Operation(_post("/reserve", to_json(body), key), read)


def commit(id: str, cost: int | Mapping[str, int] | None) -> Operation[None]:
    """``POST /reservations/{reservation}/commit``."""
    body = {} if cost is None else {"cost": _counts("cost", cost)}
    return _settle(id, "commit", body, "committed")


def release(id: str) -> Operation[None]:
    """``POST /reservations/{reservation}/release``."""
    return _settle(id, "release", {}, "released")


def extend(id: str, ttl_ms: int) -> Operation[None]:
    """``POST /reservations/{reservation}/extend``."""
    return _settle(id, "extend", {"ttlMs": integer("ttl_ms", ttl_ms, 1, TTL_MS_MAX)}, "held")


def _settle(id: str, action: str, body: Mapping[str, Any], state: str) -> Operation[None]:
    def read(answer: Answer) -> None:
        if _members(answer).get("state") != state:
            raise _foreign(answer, f"does not say that the reservation is {state}")

    path = f"/reservations/{quote(_own_name('id', id), safe='')}/{action}"
    # The cluster needs no key here, for to repeat the request changes nothing. It ignores ours.
    return Operation(_post(path, to_json(body), None, is_patient=True), read)


def refund(
    identifier: str, type: str | None, amount: int | Mapping[str, int], key: str | None
) -> Operation[int]:
    """``POST /refund``. The result is how many requests were given back."""
    body = {**_limiter(identifier, type), "amount": _counts("amount", amount)}

    def read(answer: Answer) -> int:
        refunded = _members(answer).get("refunded")
        if not isinstance(refunded, int):
            raise _foreign(answer, "has no refunded")
        return refunded

    return Operation(_post("/refund", to_json(body), key), read)


def reset(identifier: str, type: str | None, key: str | None) -> Operation[None]:
    """``POST /reset``."""

    def read(answer: Answer) -> None:
        if _members(answer).get("success") is not True:
            raise _foreign(answer, "has no success")

    return Operation(_post("/reset", to_json(_limiter(identifier, type)), key), read)


def log(entry: bytes, key: str | None, *, is_patient: bool = False) -> Operation[str]:
    """``POST /log`` of an entry that is JSON. The result is its id."""

    def read(answer: Answer) -> str:
        id = _members(answer).get("id")
        if not isinstance(id, str):
            raise _foreign(answer, "has no id")
        return id

    return Operation(_post("/log", entry, key, is_patient=is_patient), read)


def entries(
    bodies: Sequence[bytes], *, is_patient: bool = False
) -> Operation[list[str | TallykeepError]]:
    """``POST /log/batch`` of entries that are JSON, or ``POST /log`` if there is one. The result is
    what became of each: its id, or why it was refused.
    """
    if len(bodies) == 1:
        one = log(bodies[0], None, is_patient=is_patient)
        return Operation(one.request, lambda answer: [one.read(answer)])
    body = b'{"entries":[%s]}' % b",".join(bodies)

    def read(answer: Answer) -> list[str | TallykeepError]:
        return [
            item["id"]
            if item.get("status") == 200 and isinstance(item.get("id"), str)
            else _refused(answer, item)
            for item in _results(answer, len(bodies))
        ]

    return Operation(_post("/log/batch", body, None, is_patient=is_patient), read)


def _results(answer: Answer, count: int) -> list[dict[str, Any]]:
    """The results of a batch, one for each of its items."""
    results = _members(answer).get("results")
    if not isinstance(results, list) or len(results) != count:
        raise _foreign(answer, "has not one result for each item")
    return [item if isinstance(item, dict) else {} for item in results]


def _refused(answer: Answer, item: Mapping[str, Any]) -> TallykeepError:
    """Why an item of a batch has no result."""
    status, code = item.get("status"), item.get("code")
    if not isinstance(status, int) or status < 400 or not isinstance(code, str):
        return _foreign(answer, "has a result that is none")
    sort = ServerError if status >= 500 and code not in QUOTA_CODES else RequestError
    return sort(f"tallykeep answered {status}: {item.get('detail')}", status=status, code=code)


def query(
    start_time_ms: int | None,
    end_time_ms: int | None,
    type: str | None,
    action: str | None,
    user_id: str | None,
    ip: str | None,
    order: Order | None,
    limit: int | None,
    cursor: str | None,
) -> Operation[Page]:
    """``POST /query``. It changes nothing, and may be repeated without a key."""
    body = _filter(start_time_ms, end_time_ms, type, action, user_id, ip, order)
    body.update(_present({"limit": limit, "cursor": cursor}))
    return Operation(Request("POST", "/query", any_json(body)), _page)


def export(
    format: Format,
    csv_escape: bool,
    start_time_ms: int | None,
    end_time_ms: int | None,
    type: str | None,
    action: str | None,
    user_id: str | None,
    ip: str | None,
    order: Order | None,
) -> Operation[Answer]:
    """``GET /export``. The result is an answer whose stream is to be read."""
    parameters: dict[str, Any] = {"format": format}
    if not csv_escape:
        parameters["csvEscape"] = "none"
    parameters.update(_filter(start_time_ms, end_time_ms, type, action, user_id, ip, order))
    # A URL has no form for half a surrogate pair. The cluster does the same with names in JSON.
    fit = {
        key: name(value) if isinstance(value, str) else value for key, value in parameters.items()
    }
    path = f"/export?{urlencode(fit)}"

    def read(answer: Answer) -> Answer:
        _refuse(answer)
        return answer

    return Operation(Request("GET", path, is_streamed=True), read)


def _post(path: str, body: bytes, key: str | None, *, is_patient: bool = False) -> Request:
    if key is None:
        # A string of RFC 9651, as draft-ietf-httpapi-idempotency-key-header has it.
        own = f'"{uuid.uuid4()}"'
        return Request("POST", path, body, key=own, has_own_key=True, is_patient=is_patient)
    if not isinstance(key, str):
        raise _wrong_type("idempotency_key", "a string", key)
    if not re.fullmatch(r"[\x21-\x7e]+", key) or '"' in key or "\\" in key:
        raise ValueError(
            "idempotency_key must be a string of visible ASCII characters without quotes and "
            "backslashes"
        )
    return Request("POST", path, body, key=f'"{key}"')


def _limiter(identifier: str, type: str | None) -> dict[str, Any]:
    if not isinstance(identifier, str):
        raise _wrong_type("identifier", "a string", identifier)
    # Others choose it. Whatever they choose is counted, or it would be a way past the limit.
    body = {"identifier": name(identifier) or "-"}
    if type is not None:
        body["type"] = _own_name("type", type)
    return body


def _own_name(argument: str, value: str, bytes_max: int = NAME_BYTES_MAX) -> str:
    """Checks a name that the program chose."""
    if not isinstance(value, str):
        raise _wrong_type(argument, "a string", value)
    if not 1 <= len(utf8(value)) <= bytes_max:
        raise ValueError(f"{argument} must have 1 to {bytes_max} bytes")
    return value


def integer(name: str, value: int, least: int, most: int) -> int:
    """Checks an argument."""
    if not isinstance(value, int) or isinstance(value, bool):
        raise _wrong_type(name, "an integer", value)
    if not least <= value <= most:
        raise ValueError(f"{name} must be an integer from {least} to {most}")
    return value


def _one_of(name: str, value: str, options: Any) -> str:
    """Checks an argument that is one of a ``Literal``."""
    if value not in get_args(options):
        raise ValueError(f"{name} must be one of {', '.join(get_args(options))}")
    return value


def _wrong_type(name: str, wanted: str, value: object) -> TypeError:
    return TypeError(f"{name} must be {wanted}, not {value.__class__.__name__}")


def _filter(
    start_time_ms: int | None,
    end_time_ms: int | None,
    type: str | None,
    action: str | None,
    user_id: str | None,
    ip: str | None,
    order: Order | None,
) -> dict[str, Any]:
    return _present(
        {
            "startTime": start_time_ms,
            "endTime": end_time_ms,
            "type": type,
            "action": action,
            "userId": user_id,
            "ip": ip,
            "order": order,
        }
    )


def _present(members: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in members.items() if value is not None}


def _refuse(answer: Answer) -> None:
    """Raises what an answer that is no result means."""
    if answer.status == 200:
        return
    detail, code = problem(answer)
    if answer.status < 400 or code is None:
        raise ProtocolError(
            f"what answers at {answer.url} is not tallykeep: {answer.status} {detail}",
            status=answer.status,
        )
    message = f"tallykeep answered {answer.status}: {detail}"
    raise RequestError(message, status=answer.status, code=code)


def _members(answer: Answer) -> dict[str, Any]:
    """The JSON object that a 200 is."""
    _refuse(answer)
    return _object(answer)


def _object(answer: Answer) -> dict[str, Any]:
    try:
        members = json.loads(answer.body, parse_int=_int)
    except ValueError as error:
        raise _foreign(answer, "is no JSON") from error
    if not isinstance(members, dict):
        raise _foreign(answer, "is no object")
    return members


def _int(digits: str) -> int | Decimal:
    return int(digits) if len(digits) <= _INT_DIGITS_MAX else Decimal(digits)


def _foreign(answer: Answer, what: str) -> ProtocolError:
    return ProtocolError(
        f"what answers at {answer.url} is not tallykeep: its answer {what}", status=answer.status
    )


def _decision(answer: Answer) -> Decision:
    # A 429 that is a problem is not a limiter's.
    if answer.status != 429 or problem(answer)[1] is not None:
        _refuse(answer)
    decision = _decided({"status": answer.status, **_object(answer)})
    if decision is None:
        raise _foreign(answer, "has no allowed, no remaining or no resetTime")
    return decision


def _decided(members: Mapping[str, Any]) -> Decision | None:
    """A limiter's answer; None if it is not one."""
    allowed, remaining = members.get("allowed"), members.get("remaining")
    reset_time_ms, retry_after_s = members.get("resetTime"), members.get("retryAfter")
    if (
        not isinstance(allowed, bool)
        or members.get("status") != (200 if allowed else 429)
        or not isinstance(remaining, int)
        or not isinstance(reset_time_ms, int)
        or not isinstance(retry_after_s, int | None)
    ):
        return None
    try:
        limits = tuple(_limit_decision(one) for one in members.get("limits", ()))
        each = [_decided(one) for one in members.get("results", ())]
    except (AttributeError, KeyError, TypeError):
        return None
    results = tuple(one for one in each if one is not None)
    if len(results) < len(each):
        return None
    would_refuse = members.get("wouldRefuse") is True
    return Decision(allowed, remaining, reset_time_ms, retry_after_s, limits, would_refuse, results)


def _limit_decision(members: Mapping[str, Any]) -> LimitDecision:
    return LimitDecision(
        name=members["name"],
        limit=members["limit"],
        allowed=members["allowed"],
        remaining=members["remaining"],
        reset_time_ms=members["resetTime"],
        retry_after_s=members.get("retryAfter"),
    )


def _page(answer: Answer) -> Page:
    members = _members(answer)
    cursor = members.get("cursor")
    try:
        entries = tuple(_entry(dict(entry)) for entry in members["entries"])
    except (KeyError, TypeError, ValueError) as error:
        raise _foreign(answer, "has no entries") from error
    if not isinstance(cursor, str | None):
        raise _foreign(answer, "has a cursor that is no text")
    return Page(entries, cursor)


def _entry(members: dict[str, Any]) -> Entry:
    return Entry(
        id=members.pop("id"),
        timestamp_ms=members.pop("timestamp"),
        type=members.pop("type"),
        action=members.pop("action"),
        details=members.pop("details"),
        user_id=members.pop("userId", None),
        ip=members.pop("ip", None),
        client_time=members.pop("clientTime", None),
        client_id=members.pop("clientId", None),
        members=members,
    )
