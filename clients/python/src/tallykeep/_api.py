"""The calls of the API: what each sends, and what its answer means. No I/O."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from http.client import responses
from typing import Any, Generic, Literal, TypeVar
from urllib.parse import quote, urlencode

from ._checks import REQUESTS_MAX, Cost, Valid, cost_of, integer, one_of, own_name, wrong_type
from ._entry import any_json, to_json
from ._http import Answer, Connection
from ._names import identifier_of, name
from .errors import ProtocolError, RequestError, ServerError, TallykeepError
from .results import Decision, Entry, Filters, LimitDecision, OnExpiry, Page

TTL_MS_MAX = 24 * 60 * 60 * 1000
# Python's own bound on the digits of an int that is read from text.
_INT_DIGITS_MAX = 4300
# Answers after which another attempt may do better. Any other 5xx is that of the whole cluster.
_RETRYABLE_STATUSES = (408, 429, 500, 502, 503, 504)
# The program has stalled while it sent the body, or that was cut in transit.
_BODY_CODES = ("slow_body", "broken_body")
_FILTERS = {"start_time_ms": "startTime", "end_time_ms": "endTime", "user_id": "userId"}
_NO_COST = f"cost must be a number from 0 to {REQUESTS_MAX}, or a dict of them by limit name"

Format = Literal["json", "csv", "ndjson"]
Policies = list[Mapping[str, Any]] | None
Result = TypeVar("Result")


@dataclass(slots=True)
class Request:
    """A request that can be sent any number of times."""

    path: str
    """With the query."""
    body: bytes = b""
    key: str | None = None
    """The ``Idempotency-Key``, a string of RFC 9651. If it is None, the first attempt sets it."""
    method: str = "POST"
    is_of_log: bool = False
    is_read: bool = False
    """Whether it changes nothing, and needs no key."""
    is_patient: bool = False
    """Whether it is tried until its deadline, even if all nodes refuse the connection."""
    failed: tuple[int, Answer | TallykeepError] | None = None
    """The node of a first attempt that the caller's thread has made, and what came of it."""


@dataclass(slots=True)
class Operation(Generic[Result]):
    """A request, and how its answer is read."""

    request: Request
    read: Callable[[Answer], Result]


def checks(checks: Sequence[Valid], key: str | None) -> Request:
    """``POST /check/batch``. See :func:`decisions`."""
    return Request("/check/batch", b"{%s}" % _checks(checks), _key(key))


def decisions(answer: Answer, count: int) -> tuple[list[Decision | TallykeepError], Policies]:
    """What became of each check of a batch, and the policies that applied."""
    if answer.status != 200:
        return [error_of(answer)] * count, None
    members = _object(answer)
    items = _results(answer, members, count)
    return [_decided(item) or _refused(answer, item) for item in items], members.get("policies")


def check_all(checks: Sequence[Valid], key: str | None) -> Request:
    """``POST /check/batch`` of checks that are counted together. See :func:`joint_decision`."""
    return Request("/check/batch", b'{%s,"atomic":true}' % _checks(checks), _key(key))


def reserve(
    checks: Valid | list[Valid], ttl_ms: int, on_expiry: OnExpiry, key: str | None
) -> Request:
    """``POST /reserve`` of one check, or of several. See :func:`joint_decision`."""
    body = b'{%s,"ttlMs":%d,"onExpiry":"%s"}' % (
        _checks(checks) if isinstance(checks, list) else checks.json[1:-1],
        integer("ttl_ms", ttl_ms, 1, TTL_MS_MAX),
        one_of("on_expiry", on_expiry, OnExpiry).encode(),
    )
    return Request("/reserve", body, _key(key))


def joint_decision(answer: Answer, *, is_reserved: bool) -> tuple[Decision, str | None, Policies]:
    """The decision of a whole request, the id of its reservation, and the policies that applied."""
    members = _object(answer)
    if answer.status not in (200, 429) or "code" in members:
        raise error_of(answer)
    decision, id = _decided({"status": answer.status, **members}), members.get("reservation")
    if decision is None:
        raise _foreign(answer, "has no allowed, no remaining or no resetTime")
    if is_reserved and isinstance(id, str) != decision.allowed:
        raise _foreign(answer, "has no reservation")
    return decision, id, members.get("policies")


def charge(check: Valid, key: str | None) -> Operation[Decision]:
    """``POST /charge``."""
    if check.cost is None:
        raise ValueError(_NO_COST)
    request = Request("/charge", check.json, _key(key))
    return Operation(request, lambda answer: joint_decision(answer, is_reserved=False)[0])


def commit(id: str, cost: object) -> tuple[Operation[str], Cost | None]:
    """``POST /reservations/{reservation}/commit``, and its cost. None is what was reserved."""
    rounded = None if cost is None else cost_of(cost)
    if rounded is None and cost is not None:
        raise ValueError(_NO_COST)
    return _settle(id, "commit", _present({"cost": rounded})), rounded


def release(id: str) -> Operation[str]:
    """``POST /reservations/{reservation}/release``."""
    return _settle(id, "release", {})


def extend(id: str, ttl_ms: int) -> Operation[str]:
    """``POST /reservations/{reservation}/extend``."""
    return _settle(id, "extend", {"ttlMs": integer("ttl_ms", ttl_ms, 1, TTL_MS_MAX)})


def _settle(id: str, action: str, body: Mapping[str, Any]) -> Operation[str]:
    path = f"/reservations/{quote(own_name('id', id), safe='')}/{action}"
    return Operation(Request(path, to_json(body), is_patient=True), _member("state", str))


def refund(
    identifier: object, type: str | None, amount: int | Mapping[str, int], key: str | None
) -> Operation[int]:
    """``POST /refund``. The result is how many requests were given back."""
    body = _limiter(identifier, type)
    if isinstance(amount, Mapping):
        body["amount"] = {name: integer("amount", amount[name], 0, REQUESTS_MAX) for name in amount}
    else:
        body["amount"] = integer("amount", amount, 0, REQUESTS_MAX)
    return Operation(Request("/refund", to_json(body), _key(key)), _member("refunded", int))


def reset(identifier: object, type: str | None, key: str | None) -> Operation[bool]:
    """``POST /reset``."""
    body = to_json(_limiter(identifier, type))
    return Operation(Request("/reset", body, _key(key)), _member("success", bool))


def entries(bodies: Sequence[bytes], key: str | None) -> Operation[list[str | TallykeepError]]:
    """``POST /log/batch`` of entries that are JSON. The result is what became of each: its id, or
    why it was refused.
    """

    def read(answer: Answer) -> list[str | TallykeepError]:
        return [
            item["id"]
            if item.get("status") == 200 and isinstance(item.get("id"), str)
            else _refused(answer, item)
            for item in _results(answer, _members(answer), len(bodies))
        ]

    body = b'{"entries":[%s]}' % b",".join(bodies)
    return Operation(Request("/log/batch", body, _key(key), is_of_log=True), read)


def query(filters: Filters, limit: int | None, cursor: str | None) -> Operation[Page]:
    """``POST /query``."""
    body = _present({**_filter(filters), "limit": limit, "cursor": cursor})
    return Operation(Request("/query", any_json(body), is_of_log=True, is_read=True), _page)


def export(filters: Filters, format: Format, csv_escape: bool) -> Operation[Connection]:
    """``GET /export``. The result has the body to read, and is to be aborted."""
    escape = None if csv_escape else "none"
    parameters = _present({"format": format, "csvEscape": escape, **_filter(filters)})
    pairs: list[tuple[str, object]] = []
    for key, value in parameters.items():
        if key == "details":
            pairs.append((key, any_json(value)))
            continue
        values = value if isinstance(value, (list, tuple)) else [value]
        if not values or None in values:
            # A URL has no form for these, and without the filter the export would have every entry.
            raise ValueError(f"{key} must be a value, or a non-empty list of values")
        # Nor for half a surrogate pair. The cluster does the same with names in JSON.
        pairs += [(key, name(one) if isinstance(one, str) else one) for one in values]
    path = f"/export?{urlencode(pairs)}"

    def read(answer: Answer) -> Connection:
        if answer.stream is None:
            raise error_of(answer)
        return answer.stream

    return Operation(Request(path, method="GET", is_of_log=True, is_read=True), read)


def error_of(answer: Answer) -> TallykeepError:
    """What an answer that is no result means."""
    return _error(answer, answer.status, _object(answer))


def _checks(checks: Sequence[Valid]) -> bytes:
    return b'"checks":[%s]' % b",".join([check.json for check in checks])


def _key(key: str | None) -> str | None:
    if key is None:
        return None
    if not isinstance(key, str):
        raise wrong_type("idempotency_key", "a string", key)
    if not re.fullmatch(r"[\x21-\x7e]+", key) or '"' in key or "\\" in key:
        raise ValueError(
            "idempotency_key must be a string of visible ASCII characters without quotes and "
            "backslashes"
        )
    # A string of RFC 9651, as draft-ietf-httpapi-idempotency-key-header has it.
    return f'"{key}"'


def _limiter(identifier: object, type: str | None) -> dict[str, Any]:
    own = None if type is None else own_name("type", type)
    return _present({"identifier": identifier_of(identifier), "type": own})


def _filter(filters: Filters) -> dict[str, Any]:
    if unknown := filters.keys() - Filters.__annotations__:
        raise TypeError(f"there is no filter {unknown.pop()}")
    return {_FILTERS.get(name, name): value for name, value in filters.items()}


def _present(members: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in members.items() if value is not None}


def _member(name: str, sort: type[Result]) -> Callable[[Answer], Result]:
    """Reads an answer of which one member matters."""

    def read(answer: Answer) -> Result:
        value = _members(answer).get(name)
        if not isinstance(value, sort):
            raise _foreign(answer, f"has no {name}")
        return value

    return read


def _results(answer: Answer, members: Mapping[str, Any], count: int) -> list[dict[str, Any]]:
    """The results of a batch, one for each of its items."""
    results = members.get("results")
    if not isinstance(results, list) or len(results) != count:
        raise _foreign(answer, "has not one result for each item")
    return [item if isinstance(item, dict) else {} for item in results]


def _refused(answer: Answer, item: Mapping[str, Any]) -> TallykeepError:
    """Why an item of a batch has no result."""
    status = item.get("status")
    if not isinstance(status, int) or status < 400 or "code" not in item:
        return _foreign(answer, "has a result that is none")
    return _error(answer, status, item)


def _error(answer: Answer, status: int, problem: Mapping[str, Any]) -> TallykeepError:
    """The error of a problem (RFC 9457). A proxy's answer has no members."""
    code = problem["code"] if isinstance(problem.get("code"), str) else None
    detail = problem.get("detail") or responses.get(status, "no reason")
    # A limiter's 429 is a decision.
    retryable = (status in _RETRYABLE_STATUSES and "allowed" not in problem) or code in _BODY_CODES
    if status >= 500 or retryable:
        # The node's log has a line with this id for each 5xx.
        id = answer.headers.get(b"x-request-id")
        which = "" if id is None else f" (request {id.decode('latin-1')})"
        message = f"tallykeep at {answer.endpoint} answered {status}: {detail}{which}"
        return ServerError(message, status=status, code=code, retryable=retryable)
    if status < 400 or code is None:
        return _foreign(answer, f"is {status} {detail}")
    return RequestError(f"tallykeep answered {status}: {detail}", status=status, code=code)


def _object(answer: Answer, parse_int: Callable[[str], Any] | None = None) -> dict[str, Any]:
    """The JSON object that an answer is, or else an empty one."""
    try:
        members = json.loads(answer.body.decode(), parse_int=parse_int)
    except ValueError:
        return {}
    return members if isinstance(members, dict) else {}


def _members(answer: Answer, parse_int: Callable[[str], Any] | None = None) -> dict[str, Any]:
    """The JSON object that a 200 is."""
    if answer.status != 200:
        raise error_of(answer)
    return _object(answer, parse_int)


def _int(digits: str) -> int | Decimal:
    return int(digits) if len(digits) <= _INT_DIGITS_MAX else Decimal(digits)


def _foreign(answer: Answer, what: str) -> ProtocolError:
    message = f"what answers at {answer.endpoint} is not tallykeep: its answer {what}"
    return ProtocolError(message, status=answer.status)


def _decided(members: Mapping[str, Any]) -> Decision | None:
    """A limiter's answer; None if it is not one."""
    allowed, remaining = members.get("allowed"), members.get("remaining")
    reset_time_ms, retry_after_s = members.get("resetTime"), members.get("retryAfter")
    if (
        not isinstance(allowed, bool)
        or members.get("status") != (200 if allowed else 429)
        or not isinstance(remaining, int)
        or not isinstance(reset_time_ms, int)
        or not (retry_after_s is None or isinstance(retry_after_s, int))
    ):
        return None
    would_refuse = members.get("wouldRefuse") is True
    if "limits" not in members and "results" not in members:
        return Decision(allowed, remaining, reset_time_ms, retry_after_s, (), would_refuse)
    try:
        limits = tuple(_limit_decision(one) for one in members.get("limits", ()))
        each = [_decided(one) for one in members.get("results", ())]
    except (AttributeError, KeyError, TypeError):
        return None
    results = tuple(one for one in each if one is not None)
    if len(results) < len(each):
        return None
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
    members = _members(answer, _int)
    cursor = members.get("cursor")
    try:
        entries = tuple(_entry(dict(entry)) for entry in members["entries"])
    except (KeyError, TypeError, ValueError) as error:
        raise _foreign(answer, "has no entries") from error
    if not isinstance(cursor, str | None):
        raise _foreign(answer, "has a cursor that is no text")
    return Page(entries, cursor, members.get("archivedUntil"))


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
