"""Builds the requests of the HTTP API, and parses their responses. Does no I/O."""

from __future__ import annotations

import json
import math
import re
from collections import ChainMap, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from functools import partial
from http.client import responses
from typing import Any, Generic, Literal, NamedTuple, TypeVar
from urllib.parse import quote, urlencode

from ._checks import (
    REQUESTS_MAX,
    Cost,
    ValidCheck,
    convert_whole_decimal,
    type_error,
    validate_anchor_time,
    validate_check,
    validate_choice,
    validate_duration,
    validate_int,
    validate_name,
    validate_time,
)
from ._entry import add_fields, lossy_json, to_json
from ._http import Connection, Response
from ._names import is_container, normalize_identifier, normalize_name, require_identifier, spell_id
from ._options import reject_unknown
from .errors import ProtocolError, RequestError, ServerError, TallykeepError
from .results import (
    Amount,
    Decision,
    Duration,
    Entry,
    EntryCount,
    Exclusions,
    FeedItem,
    FeedPage,
    Filter,
    GroupCount,
    LimitDecision,
    OnExpiry,
    Page,
    Reason,
    Time,
)

TTL_MS_MAX = 24 * 60 * 60 * 1000
FEED_WAIT_MS_MAX = 30_000
# Python's limit on the number of digits when it parses an int.
_INT_DIGITS_MAX = 4300
# Statuses after which a retry may succeed. A 507 applies to the whole cluster.
_RETRYABLE_STATUSES = {408, 429, *range(500, 600)} - {507}
# The program stalled while sending the body, or the body was truncated in transit.
_BODY_CODES = ("slow_body", "broken_body")
# A request that got a 5xx may have been applied, unless the response has one of these codes.
_UNAPPLIED_CODES = {
    "no_leader",
    "not_recorded",
    "overloaded",
    "idempotency_keys_full",
    "insufficient_storage",
    "object_full",
    "objects_full",
    "reservations_full",
}
# The names that the API has for arguments, where they differ.
_FIELDS = {
    "start_time_ms": "startTime",
    "end_time_ms": "endTime",
    "user_id": "userId",
    "written_by": "writtenBy",
    "type_prefix": "typePrefix",
    "action_prefix": "actionPrefix",
    "ignore_case": "ignoreCase",
    "identifier_prefix": "identifierPrefix",
    "start_date": "startDate",
    "end_date": "endDate",
    "min_percent": "minPercent",
    "pending_plan": "pendingPlan",
    "billing_period": "billingPeriod",
    "remove_overrides": "removeOverrides",
    "remove_caps": "removeCaps",
}
_USAGE_FILTERS = ["identifier_prefix", "status", "min_percent", "start_date", "end_date"]
_USAGE_FILTERS += ["start_time_ms", "end_time_ms", "limit", "cursor"]
# The fields of terms that are times.
_TIME_FIELDS = ("time", "anchorTime", "expiresTime")

Format = Literal["json", "csv", "ndjson"]
Json = dict[str, Any]
Cache = Callable[[Iterable[tuple[ValidCheck, Decision]], list[Json]], None]
"""Receives the checks that the cluster has decided, and the policies that it applied."""
Result = TypeVar("Result")
OMITTED: Any = ...
"""The default of an optional argument that must not be None."""


@dataclass(slots=True)
class Request(Generic[Result]):
    """A request that can be sent any number of times, and the function that parses its response."""

    path: str
    """The URL path, including the query string."""
    read: Callable[[Response], Result]
    body: bytes = b""
    key: str | None = None
    """The ``Idempotency-Key``, an RFC 9651 string. If it is None, the client generates one."""
    method: str = "POST"
    is_audit: bool = False
    is_read: bool = False
    """Whether the request is read-only, and so needs no idempotency key."""
    settles: bool = False
    """Whether to retry until the deadline, even if all nodes refuse the connection."""
    stream: bool = False
    calls: Sequence[ValidCheck | Atomic] = ()
    """The calls in a ``POST /check/batch``, in the order of their results."""
    in_doubt: bool = False
    """Whether an attempt may have been applied, although it returned no result."""
    has_item_keys: bool = False
    """Whether each item of a batch has the key that its caller has chosen."""
    resend_s: float = 0.0
    """How long the request may be sent again, in addition to the client's timeout."""
    wait_s: float = 0.0
    """How long a node may hold a long poll, in addition to the client's timeout."""
    tail: bytes = b""
    """The headers and the body, as the first attempt has serialized them."""
    failed: tuple[str, Response | TallykeepError] | None = None
    """The endpoint and the outcome of a failed first attempt made by the caller's thread."""


BatchRequest = Request[list[Result | TallykeepError]]
"""A request that has a result or an error for each item."""


class Atomic(NamedTuple):
    """Checks that are counted together or not at all. With ``ttl_ms``, they are reserved."""

    checks: list[ValidCheck]
    json: bytes
    ttl_ms: int | None = None
    on_expiry: OnExpiry = "charge"
    is_list: bool = True
    """Whether the caller passed a list, and so gets a result for each check."""


@dataclass(slots=True)
class Settlement:
    """A commit or a release. Without a cost, a commit keeps the reserved one."""

    id: str
    action: Literal["commit", "release"]
    cost: Cost | None = None
    failed: bool = False
    checks: Sequence[ValidCheck] = ()
    """What was reserved. It is empty if only the id is known."""
    in_doubt: bool = False
    """Whether an earlier call may have applied the settlement."""
    ends_job_run: bool = False
    """Whether this is the commit of one run of a job. Another may have committed first."""
    ends_block: bool = False
    """Whether this is the commit at the end of a block, whose errors no caller sees."""
    is_marked: bool = False
    """Whether the local log has a line that marks the settlement as pending."""
    rejected: tuple[Cost, str] | None = None
    """The part of the cost that :meth:`drop_rejected_cost` has removed, and the reason."""
    entry: bytes = b""
    """The JSON fields that carry a commit's audit entry."""

    @property
    def json(self) -> bytes:
        """The item of ``POST /settle/batch``."""
        item = {"reservation": self.id, "action": self.action, "cost": self.cost}
        return add_fields(to_json(_drop_none(item | {"failed": self.failed or None})), self.entry)

    def drop_rejected_cost(self, outcome: object) -> bool:
        """Removes what ``outcome`` rejects from the cost of a block's commit, so that a mistake
        does not make the work free. Returns true if the commit must be sent once more.
        """
        if not isinstance(outcome, RequestError) or outcome.status != 400:
            return False
        if not self.ends_block or self.cost is None or self.rejected is not None:
            return False
        dropped, self.cost, self.in_doubt = self.cost, None, False
        if isinstance(dropped, dict) and (names := outcome._unknown_limits):
            self.cost = {name: dropped[name] for name in dropped if name not in names} or None
            dropped = {name: dropped[name] for name in dropped if name in names}
        self.rejected = dropped, str(outcome)
        return True


class Cancellation(NamedTuple):
    """The result of cancelling a check or an atomic batch."""

    is_found: bool
    """False if the idempotency key has no decision: the check never arrived, or the key expired."""
    unrefunded: int


Reserved = tuple[Decision, str | None]
"""A decision, and the id of the reservation if one was made."""


def check_batch(
    cache: Cache, items: Sequence[ValidCheck | Atomic], keys: list[bytes] | None
) -> BatchRequest[Decision]:
    """Builds a ``POST /check/batch`` of independent checks and atomic batches."""
    read = _read_batch(items, _parse_decision, cache)
    request = _build_batch("/check/batch", read, _encode_checks(items), keys)
    request.calls = items
    return request


def _build_batch(
    path: str, read: Callable[[Response], Result], field: bytes, keys: list[bytes] | None
) -> Request[Result]:
    """Builds the request of a batch from the ``field`` that lists its items, and their keys."""
    if keys is None:
        return Request(path, read, b"{%s}" % field)
    body = b'{%s,"idempotencyKeys":[%s]}' % (field, b",".join(keys))
    return Request(path, read, body, has_item_keys=True)


def check_all(checks: list[ValidCheck]) -> Atomic:
    """Builds an atomic batch, which is an item of ``POST /check/batch``."""
    return Atomic(checks, b'{%s,"atomic":true}' % _encode_checks(checks))


def cancel(sent: BatchRequest[Decision], positions: list[int]) -> BatchRequest[Cancellation]:
    """Builds the cancellation of some calls. It repeats the body, key and token of ``sent``."""
    path = f"/check/batch/cancel?items={','.join(map(str, positions))}"
    return Request(path, _read_batch(positions, _parse_cancellation), tail=sent.tail)


def _read_decision(response: Response, fields: Json) -> Decision:
    """Parses a response that is not a batch, and whose body has these ``fields``."""
    if response.status not in (200, 429) or "code" in fields:
        raise parse_error(response)
    limit = response.headers.get(b"x-ratelimit-limit", b"")
    head = {"status": response.status, "limit": int(limit) if limit.isdigit() else None}
    if (decision := _parse_decision(fields | head)) is None:
        raise _protocol_error(response, "lacks allowed, remaining or resetTime")
    return decision


def reserve(checks: ValidCheck | list[ValidCheck], ttl: Duration, on_expiry: OnExpiry) -> Atomic:
    """Builds an item of ``POST /reserve/batch``, for one or more checks."""
    ttl_ms = validate_duration("ttl_ms", ttl, 1, TTL_MS_MAX)
    if isinstance(checks, list) and any(check.entry for check in checks):
        raise ValueError("a reservation must not have an entry: pass it to commit")
    body = b'{%s,"ttlMs":%d,"onExpiry":"%s"}' % (
        _encode_checks(checks) if isinstance(checks, list) else checks.json[1:-1],
        ttl_ms,
        validate_choice("on_expiry", on_expiry, OnExpiry).encode(),
    )
    if isinstance(checks, list):
        return Atomic(checks, body, ttl_ms, on_expiry)
    return Atomic([checks], body, ttl_ms, on_expiry, is_list=False)


def reserve_batch(
    cache: Cache, items: list[Atomic], keys: list[bytes] | None
) -> BatchRequest[Reserved]:
    field = b'"reservations":[%s]' % b",".join([one.json for one in items])
    return _build_batch("/reserve/batch", _read_batch(items, _parse_reserved, cache), field, keys)


def probe(identifier: str, type: str | None) -> Request[object]:
    """Builds a check that counts nothing, and succeeds if the cluster makes decisions."""
    # Reuse a check's name, which the token allows, but not its limit, which might be missing or
    # need a reservation.
    check = validate_check(identifier, type, 1, 1, None, 0)
    return Request("/check/batch", _parse_success, b"{%s}" % _encode_checks([check]))


def charge(check: ValidCheck, time_ms: Time | None) -> bytes:
    """Builds an item of ``POST /charge/batch``."""
    if check.cost is None:
        raise ValueError(check.problem)
    if time_ms is None:
        return check.json
    if check.config is not None:
        raise ValueError("time_ms requires a policy: omit limits, requests and window_ms")
    return b'%s,"time":%d}' % (check.json[:-1], validate_time("time_ms", time_ms))


def charge_batch(charges: list[bytes], keys: list[bytes] | None) -> BatchRequest[Decision]:
    field = b'"charges":[%s]' % b",".join(charges)
    return _build_batch("/charge/batch", _read_batch(charges, _parse_decision), field, keys)


def settle_batch(items: list[Settlement]) -> BatchRequest[str]:
    """Builds a ``POST /settle/batch``, which returns the state of each reservation."""
    body = b'{"settlements":[%s]}' % b",".join([one.json for one in items])
    read = _read_batch(items, partial(_parse_text, "state"))
    return Request("/settle/batch", read, body, settles=True)


def extend(id: str, ttl: Duration) -> Request[int]:
    """Builds a request that sets a reservation's ttl, and returns the milliseconds left."""
    return _build_extension(id, b'{"ttlMs":%d}' % validate_duration("ttl_ms", ttl, 1, TTL_MS_MAX))


def renew(id: str) -> Request[int]:
    """Like :meth:`extend`, but uses the reserved ttl, and never shortens the time left."""
    return _build_extension(id, b"{}")


def _build_extension(id: str, body: bytes) -> Request[int]:
    return Request(f"{_locate_reservation(id)}/extend", _read_time_left, body, settles=True)


def confirm(id: str) -> Request[int | Decision]:
    """Like :func:`renew`, but decides an expired reservation again, and may return a denial."""

    def read(response: Response) -> int | Decision:
        if response.status == 429:
            return _read_decision(response, _parse_object(response))
        return _read_time_left(response)

    return Request(f"{_locate_reservation(id)}/confirm", read, b"{}")


def get_reservation(id: str) -> Request[Json]:
    return Request(_locate_reservation(id), _read_object("state", str), method="GET", is_read=True)


def has_succeeded(reservation: Json) -> bool:
    """Returns true if a reservation is committed, unless its commit reported a failure."""
    return reservation["state"] == "committed" and not reservation.get("failed")


def _locate_reservation(id: str) -> str:
    return f"/reservations/{quote(id, safe='')}"


def _read_time_left(response: Response) -> int:
    return int(_read_object("expiresInMs", int)(response)["expiresInMs"])


def refund(
    identifier: object,
    type: str | None,
    amount: Amount | Mapping[str, Amount],
    time_ms: Time | None,
    entry: bytes,
    key: str | None,
) -> Request[Json]:
    body = _limiter_fields(require_identifier(identifier), type)
    if isinstance(amount, Mapping):
        body["amount"] = {
            name: validate_int("amount", amount[name], 0, REQUESTS_MAX) for name in amount
        }
    else:
        body["amount"] = validate_int("amount", amount, 0, REQUESTS_MAX)
    if time_ms is not None:
        body["time"] = validate_time("time_ms", time_ms)
    read = _read_object("refunded", int)
    return Request("/refund", read, add_fields(to_json(body), entry), _encode_key(key))


def reset(identifier: object, type: str | None, limit: str, key: str | None) -> Request[bool]:
    def read(response: Response) -> bool:
        _read_object("success", bool)(response)
        return response.headers.get(b"x-ratelimit-existed") == b"true"

    body = to_json(_limiter_fields(identifier, type, limit=limit))
    return Request("/reset", read, body, _encode_key(key))


def change_account(path: str, identifier: object, type: str, **fields: object) -> Request[Json]:
    """Builds a ``POST`` to ``/grants``, ``/grants/revoke`` or ``/terms``."""
    body = _limiter_fields(require_identifier(identifier), type)
    for name, value in _drop_omitted(fields).items():
        if name == "id":
            value = _validate_grant_id(value)
        elif name == "amount":
            value = validate_int(name, value, 0, REQUESTS_MAX)
        elif name in ("remove", "remove_overrides", "remove_caps") and is_container(value):
            value = [validate_name(f"each item of {name}", one) for one in value]
        body[_FIELDS.get(name, name)] = _convert_term(name, value)
    return Request(path, _parse_success, lossy_json(body))


def _validate_grant_id(id: object) -> str:
    """Spells a grant's id. Rejects the values under which many payments would be one grant."""
    if (
        isinstance(id, bool)
        or (isinstance(id, float) and not math.isfinite(id))
        or (isinstance(id, Decimal) and not id.is_finite())
    ):
        raise ValueError(f"id must not be {id}: pass the id of the payment")
    return validate_name("id", spell_id("id", id))


def _convert_term(path: str, value: object, key: object = None) -> object:
    """Converts the times and amounts in a term. Keeps all fields, which the cluster validates."""
    if isinstance(value, Mapping):
        return {name: _convert_term(f"{path}[{name!r}]", value[name], name) for name in value}
    if key in _TIME_FIELDS and value is not None:
        return (validate_anchor_time if key == "anchorTime" else validate_time)(path, value)
    if isinstance(value, list | tuple):
        return [convert_whole_decimal(one) for one in value]
    return convert_whole_decimal(value)


def get_terms(identifier: object, type: str) -> Request[Json]:
    fields = _limiter_fields(require_identifier(identifier), type)
    path = f"/terms?{urlencode(fields, quote_via=quote)}"
    return Request(path, _read_object("limits", list), method="GET", is_read=True)


def list_accounts(
    path: str, list_field: str, identifier: object, type: str, filters: Mapping[str, object]
) -> Request[Json]:
    """Builds a ``GET`` of ``/usage`` or ``/grants``, whose response must have ``list_field``."""
    # The API's own names have always worked here, too.
    reject_unknown("filter", filters.keys() - map(_FIELDS.get, _USAGE_FILTERS), _USAGE_FILTERS)
    given = {**filters, "type": type}
    given["identifier"] = OMITTED if identifier is OMITTED else require_identifier(identifier)
    paging = _drop_none({name: given.pop(name, None) for name in ("limit", "cursor")})
    path = f"{path}?{urlencode(_convert_filters(given) | paging, quote_via=quote)}"
    return Request(path, _read_object(list_field, list), method="GET", is_read=True)


def log_batch(bodies: list[bytes], keys: list[bytes] | None) -> BatchRequest[str]:
    """Builds a ``POST /log/batch`` of JSON entries, which returns the id of each."""
    read = _read_batch(bodies, partial(_parse_text, "id"))
    request = _build_batch("/log/batch", read, b'"entries":[%s]' % b",".join(bodies), keys)
    request.is_audit = True
    return request


def query(filters: Filter, limit: int | None, cursor: str | None) -> Request[Page]:
    body = _filter_fields(filters) | _drop_none({"limit": limit, "cursor": cursor})
    return Request("/query", _parse_page, lossy_json(body), is_audit=True, is_read=True)


def count(filters: Filter, options: Json, cursor: str | None) -> Request[Json]:
    body = _filter_fields(filters) | _drop_none(options | {"cursor": cursor})
    read = _read_object("counts", list)
    return Request("/count", read, lossy_json(body), is_audit=True, is_read=True)


def add_counts(pages: list[Json]) -> EntryCount:
    """Adds up the pages of ``POST /count``, each of which may have a part of any group."""
    parts = defaultdict[bytes, list[Json]](list)
    for page in pages:
        for part in page["counts"]:
            # As keys, True would equal 1.
            parts[to_json([part.get("time"), part.get("value")])].append(part)

    def add(some: list[Json]) -> tuple[int, int, int]:
        names = "count", "sum", "unsummed"
        count, total, unsummed = (sum(one.get(name, 0) for one in some) for name in names)
        return count, total, unsummed

    groups = [
        GroupCount(one[0].get("time"), one[0].get("value"), *add(one)) for one in parts.values()
    ]
    gaps = ChainMap(*reversed(pages))
    return EntryCount(
        *add([part for page in pages for part in page["counts"]]),
        tuple(groups),
        gaps.get("archivedUntil"),
        gaps.get("expiredUntil"),
        gaps.get("denialsLeftOut", 0),
    )


def read_feed(
    filters: Filter, cursor: str | None, start: str | None, limit: int | None, wait: Duration
) -> Request[FeedPage]:
    wait_ms = validate_duration("wait_ms", wait, 0, FEED_WAIT_MS_MAX)
    options = {"cursor": cursor, "start": start, "limit": limit, "waitMs": wait_ms}
    body = lossy_json(_filter_fields(filters) | _drop_none(options))
    wait_s = wait_ms / 1000
    return Request("/feed", _parse_feed_page, body, is_audit=True, is_read=True, wait_s=wait_s)


class ExportStream(NamedTuple):
    """The connection that carries an export, and the times in its response headers."""

    connection: Connection
    archived_until_ms: int | None
    expired_until_ms: int | None


# How long a node may prepare an export of the archive, in addition to the client's timeout.
ARCHIVE_WAIT_S = 60
# The timeout of each chunk of such an export. A node may search many files without a match.
ARCHIVE_STALL_S = 3600


def export(
    filters: Filter, format: Format, csv_escape: bool, archive: bool = False
) -> Request[ExportStream]:
    """Builds a ``GET /export``. The caller must read and then abort the resulting connection."""
    escape = None if csv_escape else "none"
    parameters = _drop_none({"format": format, "csvEscape": escape}) | _filter_fields(filters)
    for key, value in parameters.pop("exclude", {}).items():
        parameters[f"exclude.{key}"] = value
    pairs: list[tuple[str, object]] = [("archive", "true")] if archive else []
    for key, value in parameters.items():
        if key in ("details", "exclude.details", "ignoreCase", "contains"):
            pairs.append((key, value if key == "contains" else lossy_json(value)))
            continue
        values = value if isinstance(value, list) else [value]
        # A URL cannot contain an unpaired surrogate. The cluster normalizes names in the same way.
        pairs += [(key, normalize_name(one) if isinstance(one, str) else one) for one in values]
    path = f"/export?{urlencode(pairs)}"

    def read(response: Response) -> ExportStream:
        if response.stream is None:
            raise parse_error(response)
        times = map(response.headers.get, (b"x-archived-until", b"x-expired-until"))
        return ExportStream(response.stream, *(int(time) if time else None for time in times))

    wait_s = ARCHIVE_WAIT_S if archive else 0
    return Request(
        path, read, method="GET", is_audit=True, is_read=True, stream=True, wait_s=wait_s
    )


def parse_error(response: Response) -> TallykeepError:
    """Converts an error response to an exception."""
    return _problem_error(response, response.status, _parse_object(response))


def _encode_checks(checks: Sequence[ValidCheck | Atomic]) -> bytes:
    return b'"checks":[%s]' % b",".join([check.json for check in checks])


def _encode_key(key: str | None) -> str | None:
    return None if key is None else encode_key(key)


def encode_key(key: str) -> str:
    """Validates a caller's idempotency key, and quotes it for a header or for JSON."""
    if not isinstance(key, str):
        raise type_error("idempotency_key", "a string", key)
    if not re.fullmatch("[ -~]{1,255}", key):
        raise ValueError("idempotency_key must be a string of 1 to 255 printable ASCII characters")
    # An RFC 9651 string, as draft-ietf-httpapi-idempotency-key-header requires. For these
    # characters, it has the same escapes as JSON.
    return json.dumps(key)


def _limiter_fields(identifier: object, type: str | None, **more: object) -> Json:
    own = None if type is None else validate_name("type", type)
    limiter = _drop_none({"identifier": normalize_identifier(identifier), "type": own})
    return limiter | _drop_omitted(more)


def _filter_fields(filters: Mapping[str, object], shape: type = Filter) -> Json:
    reject_unknown("filter", filters, shape.__annotations__)
    return _convert_filters(filters)


def _convert_filters(filters: Mapping[str, object]) -> Json:
    given = _drop_omitted(filters)
    return {_FIELDS.get(name, name): _convert_filter(name, given[name]) for name in given}


def _convert_filter(name: str, value: Any) -> object:
    """Converts the value of a filter in the way in which ``log`` converts that of an entry."""
    match name:
        case "start_time_ms" | "end_time_ms":
            # A URL has always been able to carry the digits as a string.
            is_digits = isinstance(value, str) and value.isdecimal()
            return validate_time(name, int(value) if is_digits else value)
        case "exclude":
            return _filter_fields({**value}, Exclusions)
        case "details" | "ignore_case":
            return value
        case "contains" if isinstance(value, date):
            return value.isoformat()
    is_list = is_container(value) and not isinstance(value, Mapping)
    values = [spell_id(name, one) for one in (value if is_list else [value])]
    if not values or not all(isinstance(one, str) for one in values):
        # A URL cannot express these values, and omitting the filter would select every entry.
        raise ValueError(f"{name} must be a value, or a non-empty list of values other than None")
    return values if is_list else values[0]


def _drop_omitted(fields: Mapping[str, Any]) -> Json:
    """Removes the arguments that are :data:`OMITTED`.

    Raises:
        ValueError: for None. It usually comes from an unset variable, and treating it as omitted
            would widen a read or a deletion, or ignore a change.
    """
    for name, value in fields.items():
        if value is None:
            raise ValueError(f"{name} must not be None: pass a value, or omit the argument")
    return {name: value for name, value in fields.items() if value is not OMITTED}


def _drop_none(fields: Mapping[str, Any]) -> Json:
    return {name: value for name, value in fields.items() if value is not None}


def _read_object(name: str, field_type: type) -> Callable[[Response], Json]:
    """Returns a parser for a 200 response that must have the field ``name``."""

    def read(response: Response) -> Json:
        fields = _parse_success(response)
        if not isinstance(fields.get(name), field_type):
            raise _protocol_error(response, f"has no {name}")
        return fields

    return read


def _read_batch(
    items: Sequence[Any], parse: Callable[[Json], Result | None], cache: Cache | None = None
) -> Callable[[Response], list[Result | TallykeepError]]:
    """Returns a parser for the 200 response to a batch. ``parse`` returns None for an error."""

    def read(response: Response) -> list[Result | TallykeepError]:
        fields = _parse_success(response)
        listed = fields.get("results")
        if not isinstance(listed, list) or len(listed) != len(items):
            raise _protocol_error(response, "does not have one result per item")
        objects = [one if isinstance(one, dict) else {} for one in listed]
        results = [
            _item_error(response, one) if (result := parse(one)) is None else result
            for one in objects
        ]
        if cache is not None:
            cache(_list_decided(items, results), fields.get("policies") or [])
        return results

    return read


def _list_decided(
    items: Sequence[ValidCheck | Atomic], results: list[Any]
) -> Iterable[tuple[ValidCheck, Decision]]:
    for item, result in zip(items, results, strict=True):
        if isinstance(result, Exception):
            continue
        if isinstance(item, Atomic):
            yield from _pair_results(item, result if item.ttl_ms is None else result[0])
        else:
            yield item, result


def _pair_results(atomic: Atomic, decision: Decision) -> Iterable[tuple[ValidCheck, Decision]]:
    # The reservation of a single check has no `results`.
    return zip(atomic.checks, decision.results or [decision], strict=False)


def _parse_text(name: str, item: Json) -> str | None:
    return item[name] if item.get("status") == 200 and isinstance(item.get(name), str) else None


def _parse_cancellation(item: Json) -> Cancellation | None:
    if item.get("status") != 200 or not isinstance(item.get("found"), bool):
        return None
    return Cancellation(item["found"], item.get("unrefunded", 0))


def _item_error(response: Response, item: Mapping[str, Any]) -> TallykeepError:
    """Returns the exception for a failed item of a batch."""
    status = item.get("status")
    if not isinstance(status, int) or status < 400 or "code" not in item:
        return _protocol_error(response, "contains an invalid result")
    error = _problem_error(response, status, item)
    error._expired_reservation = item.get("expiredReservation")
    return error


def _problem_error(response: Response, status: int, problem: Mapping[str, Any]) -> TallykeepError:
    """Converts problem details (RFC 9457) to an exception. They are empty for a proxy's error."""
    code = problem["code"] if isinstance(problem.get("code"), str) else None
    detail = problem.get("detail") or responses.get(status, "no reason")
    # The 429 of a denied check is a decision, not an error.
    retryable = (status in _RETRYABLE_STATUSES and "allowed" not in problem) or code in _BODY_CODES
    # `not_yet_supported` comes from a healthy cluster, until an operator completes the upgrade.
    if (status >= 500 or retryable) and code != "not_yet_supported":
        # The node logs each 5xx with this id.
        id = response.headers.get(b"x-request-id")
        which = "" if id is None else f" (request {id.decode('latin-1')})"
        message = f"tallykeep at {response.endpoint} returned {status}: {detail}{which}"
        error = ServerError(message, status=status, code=code, retryable=retryable)
        error._in_doubt = status >= 500 and code not in _UNAPPLIED_CODES
        return error
    if status < 400 or code is None:
        return _protocol_error(response, f"is {status} {detail}")
    rejection = RequestError(f"tallykeep returned {status}: {detail}", status=status, code=code)
    if isinstance(names := problem.get("unknownLimits"), list):
        rejection._unknown_limits = names
    return rejection


def _parse_object(response: Response, parse_int: Callable[[str], Any] | None = None) -> Json:
    """Parses the body as a JSON object. Returns an empty dict if it is anything else."""
    try:
        fields = json.loads(response.body.decode(), parse_int=parse_int)
    except ValueError:
        return {}
    return fields if isinstance(fields, dict) else {}


def _parse_success(response: Response, parse_int: Callable[[str], Any] | None = None) -> Json:
    """Parses the body of a 200 response as a JSON object. Raises for any other status."""
    if response.status != 200:
        raise parse_error(response)
    return _parse_object(response, parse_int)


def _parse_int(digits: str) -> int | Decimal:
    return int(digits) if len(digits) <= _INT_DIGITS_MAX else Decimal(digits)


def _protocol_error(response: Response, problem: str) -> ProtocolError:
    message = f"the server at {response.endpoint} is not tallykeep: its response {problem}"
    return ProtocolError(message, status=response.status)


def _parse_decision(fields: Mapping[str, Any]) -> Decision | None:
    """Parses a rate limit decision. Returns None if the fields are not a valid decision."""
    allowed, remaining = fields.get("allowed"), fields.get("remaining")
    reset_time_ms, retry_after_ms = fields.get("resetTime"), fields.get("retryAfterMs")
    if (
        not isinstance(allowed, bool)
        or fields.get("status") != (200 if allowed else 429)
        or not isinstance(remaining, int)
        or not isinstance(reset_time_ms, int)
        or not (retry_after_ms is None or isinstance(retry_after_ms, int))
    ):
        return None
    would_deny, limit = fields.get("wouldDeny") is True, fields.get("limit")
    state, balance = (allowed, remaining, reset_time_ms, retry_after_ms), fields.get("balance")
    reason = _parse_reason(fields)
    if "limits" not in fields and "results" not in fields:
        return Decision(*state, (), would_deny, balance=balance, limit=limit, reason=reason)
    try:
        limits = tuple(_parse_limit_decision(one) for one in fields.get("limits", ()))
        each = [_parse_decision(one) for one in fields.get("results", ())]
    except (AttributeError, KeyError, TypeError):
        return None
    results = tuple(one for one in each if one is not None)
    if len(results) < len(each):
        return None
    return Decision(
        *state, limits, would_deny, results, balance=balance, limit=limit, reason=reason
    )


def _parse_reason(fields: Mapping[str, Any]) -> Reason | None:
    return None if fields["allowed"] else fields.get("reason", "rate_limited")


def _parse_reserved(fields: Json) -> Reserved | None:
    """Parses the result of a reservation. Returns None if the fields are not a valid result."""
    decision, id = _parse_decision(fields), fields.get("reservation")
    return (
        (decision, id) if decision is not None and isinstance(id, str) == decision.allowed else None
    )


def _parse_limit_decision(fields: Mapping[str, Any]) -> LimitDecision:
    return LimitDecision(
        name=fields["name"],
        limit=fields["limit"],
        allowed=fields["allowed"],
        remaining=fields["remaining"],
        reset_time_ms=fields["resetTime"],
        retry_after_ms=fields.get("retryAfterMs"),
        balance=fields.get("balance"),
        soft=fields.get("soft") is True,
        would_deny=fields.get("wouldDeny") is True,
        reason=_parse_reason(fields),
        held=fields.get("held"),
        skipped=fields.get("skipped") is True,
        overage_cap=fields.get("overageCap"),
        overage=fields.get("overage"),
    )


def _parse_page(response: Response) -> Page:
    fields = _parse_success(response, _parse_int)
    cursor = fields.get("cursor")
    try:
        entries = tuple(_parse_entry(dict(entry)) for entry in fields["entries"])
    except (KeyError, TypeError, ValueError) as error:
        raise _protocol_error(response, "has no entries") from error
    if not isinstance(cursor, str | None):
        raise _protocol_error(response, "has a cursor that is not a string")
    gaps = fields.get("archivedUntil"), fields.get("expiredUntil"), fields.get("denialsLeftOut", 0)
    return Page(entries, cursor, *gaps)


def _parse_feed_page(response: Response) -> FeedPage:
    fields = _parse_success(response, _parse_int)
    try:
        items = (
            FeedItem(one["log"], _parse_entry(dict(one["entry"]))) for one in fields["entries"]
        )
        return FeedPage(tuple(items), fields["cursor"], fields["more"])
    except (KeyError, TypeError, ValueError) as error:
        raise _protocol_error(response, "is not a page of the feed") from error


def _parse_entry(fields: dict[str, Any]) -> Entry:
    return Entry(
        id=fields.pop("id"),
        timestamp_ms=fields.pop("timestamp"),
        type=fields.pop("type"),
        action=fields.pop("action"),
        details=fields.pop("details"),
        user_id=fields.pop("userId", None),
        ip=fields.pop("ip", None),
        client_time=fields.pop("clientTime", None),
        client_id=fields.pop("clientId", None),
        written_by=fields.pop("writtenBy", None),
        extra_fields=fields,
    )
