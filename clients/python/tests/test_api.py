"""Tests request encoding, response parsing and argument validation, without I/O."""

from __future__ import annotations

import json
import math
import subprocess
import sys
from collections.abc import Callable
from decimal import Decimal
from ipaddress import ip_address
from typing import Any
from uuid import UUID

import pytest

from conftest import Connect
from tallykeep import (
    Check,
    Client,
    Decision,
    Limit,
    LimitDecision,
    ProtocolError,
    RequestError,
    ServerError,
    _api,
    network_of,
)
from tallykeep._checks import ValidCheck, validate_checks
from tallykeep._entry import serialize_entry
from tallykeep._http import Response
from tallykeep_testing.ports import dead_endpoint


def make_response(value: object, status: int = 200) -> Response:
    """Builds a response whose body is ``value``, encoded as JSON unless it is already bytes."""
    body = value if isinstance(value, bytes) else json.dumps(value).encode()
    return Response("http://a", status, {}, body)


def make_check(*arguments: Any, **options: Any) -> ValidCheck:
    """Builds and validates a check."""
    return validate_checks([Check(*arguments, **options)], None)[0]


def encode_check(*arguments: Any) -> Any:
    """Returns the request body that the client would send for a check."""
    return json.loads(make_check(*arguments).json)


def ignore_policies(*_: object) -> None:
    """Stands in for the policy cache, and discards all policies."""


def parse_decision(response: Response) -> Decision:
    """Parses a response that has a single decision."""
    return _api._read_decision(response, _api._parse_object(response))


def test_check_request_contains_identifier_type_and_limit() -> None:
    assert encode_check("user-123", "login", 100, 60_000) == {
        "identifier": "user-123",
        "type": "login",
        "config": {"requests": 100, "windowMs": 60000},
    }
    without_type = {"identifier": "i", "config": {"requests": 0, "windowMs": 1}}
    assert encode_check("i", None, 0, 1) == without_type


def test_check_without_a_limit_requires_a_type() -> None:
    assert encode_check("i", "login", None, None) == {"identifier": "i", "type": "login"}
    with pytest.raises(ValueError, match="type must be given"):
        encode_check("i", None, None, None)
    for requests, window_ms in ((1, None), (None, 1)):
        with pytest.raises(ValueError, match="together"):
            encode_check("i", "login", requests, window_ms)


def test_check_request_contains_every_given_limit_and_the_cost() -> None:
    limits = [Limit(5, 1), Limit(9, 1, algorithm="token-bucket", burst=2, name="tokens")]
    assert encode_check("i", None, None, None, limits, {"tokens": 1800}) == {
        "identifier": "i",
        "config": [
            {"requests": 5, "windowMs": 1},
            {
                "requests": 9,
                "windowMs": 1,
                "algorithm": "token-bucket",
                "burst": 2,
                "name": "tokens",
            },
        ],
        "cost": {"tokens": 1800},
    }
    by_policy = {"identifier": "i", "type": "login", "cost": 0}
    assert encode_check("i", "login", None, None, None, 0) == by_policy


def test_check_request_encodes_calendar_and_concurrency_limits() -> None:
    berlin = Limit(9, period="month", time_zone="Europe/Berlin", name="month")
    limits = [berlin, Limit(3, period="day"), Limit(2, algorithm="concurrency")]
    assert encode_check("i", None, None, None, limits)["config"] == [
        {"requests": 9, "period": "month", "timeZone": "Europe/Berlin", "name": "month"},
        {"requests": 3, "period": "day"},
        {"requests": 2, "algorithm": "concurrency"},
    ]


def test_check_accepts_two_calendar_limits_with_different_anchor_days() -> None:
    limits = [Limit(1, period="week"), Limit(1, period="week", anchor_day=7)]
    assert encode_check("i", None, None, None, limits)["config"] == [
        {"requests": 1, "period": "week"},
        {"requests": 1, "period": "week", "anchorDay": 7},
    ]


def test_charge_is_sent_as_a_batch_and_its_response_is_parsed_into_a_decision() -> None:
    check = make_check("i", "login", 5, 1, None, 1800)
    charge = _api.charge_batch([_api.charge(check, None)], None)
    body = b'{"charges":[%s]}' % check.json
    assert (charge.path, charge.body) == ("/charge/batch", body)
    charged = {"status": 200, "limit": 5, "allowed": True, "remaining": 0, "resetTime": 7}
    assert charge.read(make_response({"results": [charged]})) == [Decision(True, 0, 7, limit=5)]
    with pytest.raises(ValueError, match="cost must be a number from 0"):
        _api.charge(make_check("i", "login", cost=-1), None)


def test_refund_request_contains_identifier_type_amount_and_time() -> None:
    refund = _api.refund("i", "login", {"tokens": 300}, 7, b"", None)
    assert (refund.path, json.loads(refund.body)) == (
        "/refund",
        {"identifier": "i", "type": "login", "amount": {"tokens": 300}, "time": 7},
    )
    assert refund.read(make_response({"refunded": 2})) == {"refunded": 2}
    with pytest.raises(ProtocolError, match="has no refunded"):
        refund.read(make_response({}))
    without_type = _api.refund(0, None, 1, None, b"", None).body
    assert json.loads(without_type) == {"identifier": "0", "amount": 1}
    for amount, error in ((-1, ValueError), ({"a": 0.5}, TypeError), (None, TypeError)):
        with pytest.raises(error, match="amount must be an integer"):
            _api.refund("i", None, amount, None, b"", None)  # type: ignore[arg-type]


def test_valid_idempotency_key_is_sent_in_quotes_and_an_invalid_one_raises_value_error() -> None:
    request = _api.reset("i", None, _api.OMITTED, 'order 17,a;"b\\')
    assert request.key == r'"order 17,a;\"b\\"'
    for key in ("", "k" * 256, "é", "a\n"):
        with pytest.raises(ValueError, match="idempotency_key must be"):
            _api.reset("i", None, _api.OMITTED, key)


@pytest.mark.parametrize(
    ("identifier", "expected"),
    [
        (None, "-"),
        (7, "7"),
        (7.0, "7"),
        (-1.5, "-1.5"),
        (math.inf, "inf"),
        (True, "true"),
        ([], "-"),
        (["a", [1, None]], "a,1,"),
        ({"toString": 1}, "[object Object]"),
        (b"a\xff", "a\\udcff"),
        (UUID(int=1), "00000000-0000-0000-0000-000000000001"),
        (ip_address("1.2.3.4"), "1.2.3.4"),
    ],
)
def test_non_string_identifier_is_converted_to_a_string(identifier: object, expected: str) -> None:
    assert encode_check(identifier, "login")["identifier"] == expected


def test_oversized_identifier_is_shortened() -> None:
    deep: list[object] = []
    for _ in range(10_000):
        deep = [deep]
    for identifier in (deep, 10**5_000, ["a"] * 100_000):
        assert 0 < len(encode_check(identifier, "login")["identifier"]) <= 512


class Pending:
    def __await__(self) -> None: ...


PENDING = Pending()


@pytest.mark.parametrize(
    ("arguments", "error", "message"),
    [
        ((len, "t", 1, 1), TypeError, "identifier must be a value, not builtin_function"),
        (([PENDING], "t", 1, 1), TypeError, "identifier must be a value, not Pending"),
        ((object(), "t", 1, 1), TypeError, "identifier must define __str__, unlike object"),
        (("i", 7, 1, 1), TypeError, "type must be a string, not int"),
        (("i", "", 1, 1), ValueError, "type must have 1 to 512 bytes"),
        (("i", "é" * 257, 1, 1), ValueError, "type must have 1 to 512 bytes"),
        (("i", "t", -1, 1), ValueError, "requests must be an integer from 0 to 9007199254740991"),
        (("i", "t", 2**53, 1), ValueError, "requests must be an integer from 0"),
        (("i", "t", 1.0, 1), TypeError, "requests must be an integer, not float"),
        (("i", "t", True, 1), TypeError, "requests must be an integer, not bool"),
        (("i", "t", 1, 0), ValueError, "window_ms must be an integer from 1 to 34560000000"),
        (("i", "t", 1, 34_560_000_001), ValueError, "window_ms must be an integer from 1"),
        (("i", "t", 1, "60"), TypeError, "window_ms must be an integer, not str"),
        (("i", "t", 1, 1, [Limit(1, 1)]), ValueError, "limits cannot be combined with requests"),
        (("i", "t", None, None, Limit(1, 1)), TypeError, "limits must be a list of Limit"),
        (("i", "t", None, None, [{}]), TypeError, "limits must be a list of Limit"),
        (("i", "t", None, None, []), ValueError, "limits must have 1 to 8 limits"),
        (("i", "t", None, None, [Limit(1, 1)] * 9), ValueError, "limits must have 1 to 8 limits"),
        (("i", "t", None, None, [Limit(1, 1)] * 2), ValueError, "must have different names"),
        (("i", "t", None, None, [Limit(1, 0)]), ValueError, "window_ms must be an integer from 1"),
        (("i", "t", None, None, [Limit(1, 1, name="")]), ValueError, "name must have 1 to 64"),
        (("i", "t", None, None, [Limit(1, 1, name="é" * 33)]), ValueError, "name must have 1 to"),
        (("i", "t", None, None, [Limit(1, 1, burst=1)]), ValueError, "burst requires"),
        (
            ("i", "t", None, None, [Limit(1, 1, "token-bucket", burst=0)]),
            ValueError,
            "burst must be an integer from 1",
        ),
        (
            ("i", "t", None, None, [Limit(1, 1, "leaky")]),  # type: ignore[arg-type]
            ValueError,
            "algorithm must be one of fixed-window, sliding-window, token-bucket, concurrency",
        ),
        (
            ("i", "t", None, None, [Limit(1, period="decade")]),  # type: ignore[arg-type]
            ValueError,
            "period must be one of day, week, month",
        ),
        (
            ("i", "t", None, None, [Limit(1, period="week", anchor_day=8)]),
            ValueError,
            "anchor_day must be an integer from 1 to 7",
        ),
        (
            ("i", "t", None, None, [Limit(1, period="day", time_zone="")]),
            ValueError,
            "time_zone must have 1 to 512 bytes",
        ),
        (("i", "t", None, None, [Limit(1)]), ValueError, "a limit must have window_ms or period"),
        (("i", "t", 1, 1, None, PENDING), TypeError, "cost must be a value, not Pending"),
    ],
)
def test_invalid_check_argument_is_named_in_the_error(
    arguments: tuple[Any, ...], error: type[Exception], message: str
) -> None:
    with pytest.raises(error, match=message):
        encode_check(*arguments)


def test_allowed_and_denied_responses_are_parsed_into_decisions() -> None:
    allowed = make_response({"allowed": True, "remaining": 95, "resetTime": 7})
    assert parse_decision(allowed) == Decision(True, 95, 7, None)
    denied = make_response(
        {"allowed": False, "remaining": 0, "resetTime": 7, "retryAfterMs": 45}, 429
    )
    assert parse_decision(denied) == Decision(False, 0, 7, 45, reason="rate_limited")
    waits_s = [Decision(False, 0, 7, wait_ms).retry_after_s for wait_ms in (None, 1, 1_000, 1_001)]
    assert waits_s == [None, 1, 1, 2]


def test_decision_contains_the_result_of_each_limit() -> None:
    denied = {"allowed": False, "remaining": 2, "resetTime": 9, "retryAfterMs": 1}
    limits = [
        {"name": None, "limit": 5, "allowed": True, "remaining": 4, "resetTime": 7},
        {"name": "tokens", "limit": 5, **denied},
    ]
    expected = (
        LimitDecision(None, 5, True, 4, 7),
        LimitDecision("tokens", 5, False, 2, 9, 1, reason="rate_limited"),
    )
    assert parse_decision(make_response({**denied, "limits": limits}, 429)) == Decision(
        False, 2, 9, 1, expected, reason="rate_limited"
    )


def test_decision_reports_would_deny_for_an_exceeded_soft_limit() -> None:
    over = {"allowed": True, "remaining": 0, "resetTime": 7, "wouldDeny": True}
    limits = [{"name": None, "limit": 5, "soft": True, **over}]
    expected = (LimitDecision(None, 5, True, 0, 7, soft=True, would_deny=True),)
    assert parse_decision(make_response({**over, "limits": limits})) == Decision(
        True, 0, 7, None, expected, True
    )


def test_check_all_sends_an_atomic_batch_and_parses_each_result() -> None:
    atomic = _api.check_all([make_check("i", "login", 5, 1), make_check("", "ip", cost=2)])
    request = _api.check_batch(ignore_policies, [atomic], None)
    assert (request.path, *json.loads(request.body)["checks"]) == (
        "/check/batch",
        {
            "checks": [
                {"identifier": "i", "type": "login", "config": {"requests": 5, "windowMs": 1}},
                {"identifier": "-", "type": "ip", "cost": 2},
            ],
            "atomic": True,
        },
    )
    denied = {"allowed": False, "remaining": 1, "resetTime": 7, "retryAfterMs": 3}
    other = {"status": 200, "allowed": True, "remaining": 4, "resetTime": 9}
    expected = (Decision(False, 1, 7, 3, reason="rate_limited"), Decision(True, 4, 9))
    results = [{"status": 429, **denied}, other]
    decided = parse_decision(make_response({**denied, "results": results}, 429))
    assert decided == Decision(False, 1, 7, 3, results=expected, reason="rate_limited")
    malformed_values: list[object] = [7, [7], [{}]]
    for malformed in malformed_values:
        with pytest.raises(ProtocolError):
            parse_decision(make_response({**denied, "results": malformed}, 429))


def test_reserve_request_has_a_checks_list_only_for_a_reservation_with_several_checks() -> None:
    single = _api.reserve(make_check("i", "llm", cost={"tokens": 4000}), 30_000, "charge")
    several = _api.reserve([make_check("i", "llm"), make_check("o", "org")], 30_000, "charge")
    request = _api.reserve_batch(ignore_policies, [single, several], None)
    hold_options = {"ttlMs": 30_000, "onExpiry": "charge"}
    checks = [{"identifier": "i", "type": "llm"}, {"identifier": "o", "type": "org"}]
    assert request.path == "/reserve/batch"
    assert json.loads(request.body)["reservations"] == [
        {"identifier": "i", "type": "llm", "cost": {"tokens": 4000}, **hold_options},
        {"checks": checks, **hold_options},
    ]
    allowed = {"status": 200, "allowed": True, "remaining": 1, "resetTime": 7}
    held = {**allowed, "reservation": "r-1", "state": "open", "expiresTime": 9}
    denied = {"status": 429, "allowed": False, "remaining": 0, "resetTime": 7, "retryAfterMs": 1}
    response = make_response({"results": [held, denied, allowed]})
    *decided, invalid = _api.reserve_batch(ignore_policies, [single] * 3, None).read(response)
    assert decided == [
        (Decision(True, 1, 7), "r-1"),
        (Decision(False, 0, 7, 1, reason="rate_limited"), None),
    ]
    assert isinstance(invalid, ProtocolError)


def test_commit_and_release_requests_identify_the_reservation_by_id() -> None:
    commits = [_api.Settlement('r"1', "commit", cost) for cost in (None, 1800, {"tokens": 0})]
    batch = _api.settle_batch([*commits, _api.Settlement("r", "release")])
    commit = {"reservation": 'r"1', "action": "commit"}
    assert (batch.path, batch.settles) == ("/settle/batch", True)
    assert json.loads(batch.body)["settlements"] == [
        commit,
        {**commit, "cost": 1800},
        {**commit, "cost": {"tokens": 0}},
        {"reservation": "r", "action": "release"},
    ]
    settled = {"status": 200, "state": "committed"}
    results = [settled, settled, {"status": 409, "code": "reservation_settled"}, {"status": 200}]
    kinds = [type(result) for result in batch.read(make_response({"results": results}))]
    assert kinds == [str, str, RequestError, ProtocolError]
    extend = _api.extend("r/1", 5)
    assert (extend.path, extend.body) == ("/reservations/r%2F1/extend", b'{"ttlMs":5}')
    with pytest.raises(ProtocolError, match="has no expiresInMs"):
        extend.read(make_response({}))


# This alias lets tests pass arguments that the type checker would reject.
untyped: Any = _api


@pytest.mark.parametrize(
    ("call", "error", "message"),
    [
        (lambda: validate_checks([], None), ValueError, "checks must have 1 to 16 checks"),
        (lambda: validate_checks([Check("i", "t")] * 17, None), ValueError, "checks must have 1"),
        (lambda: validate_checks([untyped], None), TypeError, "checks must be a list of Check"),
        (lambda: _api.reserve(make_check("i", "t"), 0, "release"), ValueError, "ttl_ms must be"),
        (
            lambda: untyped.reserve(make_check("i", "t"), 1, "keep"),
            ValueError,
            "on_expiry must be one of release, charge",
        ),
        (
            lambda: make_client([ENDPOINT]).reservation(None),
            TypeError,
            "id must be a string, not NoneType",
        ),
        (lambda: Client([ENDPOINT]).reservation(""), ValueError, "id must have 1 to 512 bytes"),
        (
            lambda: Client([ENDPOINT]).reservation("r").commit(-1),
            ValueError,
            "cost must be a number",
        ),
        (
            lambda: Client([ENDPOINT]).reservation("r").record(-1),
            ValueError,
            "cost must be a number",
        ),
        (lambda: _api.extend("r", 86_400_001), ValueError, "ttl_ms must be an integer from 1 to"),
    ],
)
def test_invalid_reservation_argument_is_named_in_the_error(
    call: Callable[[], object], error: type[Exception], message: str
) -> None:
    with pytest.raises(error, match=message):
        call()


@pytest.mark.parametrize(
    ("status", "body"),
    [
        (200, b"<h1>hello</h1>"),
        (200, b"[]"),
        (200, b"{}"),
        (200, b'{"allowed":true,"remaining":1}'),
        (200, b'{"allowed":1,"remaining":1,"resetTime":1}'),
        (200, b'{"allowed":false,"remaining":0,"resetTime":1,"retryAfterMs":1}'),
        (200, b'{"allowed":true,"remaining":0,"resetTime":1,"limits":[{}]}'),
        (429, b'{"allowed":true,"remaining":1,"resetTime":1}'),
        (429, b'{"allowed":false,"remaining":0,"resetTime":1,"retryAfterMs":"1"}'),
        (302, b""),
        (204, b""),
        (403, b"<h1>no</h1>"),
        (404, b"[]"),
        (499, b""),
    ],
)
def test_malformed_check_response_raises_protocol_error(status: int, body: bytes) -> None:
    with pytest.raises(ProtocolError, match="the server at http://a is not") as caught:
        parse_decision(make_response(body, status))
    assert (caught.value.status, caught.value.retryable) == (status, False)


def test_429_with_an_error_body_raises_instead_of_denying() -> None:
    body = b'{"detail":"wait a second","code":"slow_down"}'
    with pytest.raises(ServerError, match="wait a second") as caught:
        parse_decision(make_response(body, 429))
    assert (caught.value.status, caught.value.code) == (429, "slow_down")


def test_4xx_raises_request_error_with_the_server_message() -> None:
    body = b'{"detail":"identifier must be a string","code":"invalid_field"}'
    for read in (
        parse_decision,
        _api.query({}, None, None).read,
        _api.export({}, "json", True).read,
    ):
        with pytest.raises(RequestError) as caught:
            read(make_response(body, 400))
        error = caught.value
        assert str(error) == "tallykeep returned 400: identifier must be a string"
        assert (error.status, error.code, error.retryable) == (400, "invalid_field", False)


def test_each_check_of_a_batch_has_its_own_result() -> None:
    def read(response: Response) -> list[Any]:
        return _api.check_batch(ignore_policies, [make_check("i", "t")] * 4, None).read(response)

    allowed, denied, unknown, full = read(
        make_response(
            {
                "results": [
                    {"status": 200, "allowed": True, "remaining": 1, "resetTime": 7},
                    {
                        "status": 429,
                        "allowed": False,
                        "remaining": 0,
                        "resetTime": 7,
                        "retryAfterMs": 1,
                    },
                    {"status": 400, "detail": "no policy for a", "code": "no_policy"},
                    {"status": 507, "detail": "full", "code": "object_full"},
                ]
            }
        )
    )
    assert (allowed, denied) == (
        Decision(True, 1, 7),
        Decision(False, 0, 7, 1, reason="rate_limited"),
    )
    assert (type(unknown), unknown.status) == (RequestError, 400)
    assert (type(full), full.status) == (ServerError, 507)
    malformed_values: list[object] = [7, {}, {"results": []}, {"results": [{}]}]
    for malformed in malformed_values:
        with pytest.raises(ProtocolError):
            read(make_response(malformed))
    assert isinstance(read(make_response({"results": [{"status": 200}] * 4}))[0], ProtocolError)


def test_log_and_reset_responses_that_lack_a_required_field_cause_a_protocol_error() -> None:
    log = _api.log_batch([b"{}", b"{}"], None)
    logged, other = log.read(
        make_response({"results": [{"status": 200, "id": "x"}, {"status": 200}]})
    )
    assert (logged, type(other)) == ("x", ProtocolError)
    reset = _api.reset("i", None, _api.OMITTED, None)
    reset.read(make_response({"success": True}))
    with pytest.raises(ProtocolError, match="has no success"):
        reset.read(make_response({}))


def test_parsed_audit_entries_keep_all_fields_and_exact_integers() -> None:
    long = "9" * 5_000
    text = (
        '{"entries":[{"id":"i","timestamp":5,"type":"t","action":"a","userId":"u","ip":"1",'
        '"details":{"n":9007199254740993,"long":%s,"half":0.5},"clientTime":[1],"clientId":"c",'
        '"further":true}],"count":1,"cursor":"c2"}'
    )
    page = _api.query({}, None, None).read(make_response((text % long).encode()))
    (entry,) = page.entries
    assert (entry.id, entry.timestamp_ms, entry.type, entry.action) == ("i", 5, "t", "a")
    assert (entry.user_id, entry.ip) == ("u", "1")
    assert (entry.client_time, entry.client_id) == ([1], "c")
    assert entry.details == {"n": 9007199254740993, "long": Decimal(long), "half": 0.5}
    assert entry.extra_fields == {"further": True}
    assert page.cursor == "c2"


@pytest.mark.parametrize(
    "value",
    [{}, {"entries": 7}, {"entries": [7]}, {"entries": [{}]}, {"entries": [], "cursor": 7}],
)
def test_malformed_query_response_raises_protocol_error(value: object) -> None:
    with pytest.raises(ProtocolError):
        _api.query({}, None, None).read(make_response(value))


def test_export_url_contains_every_value_of_a_filter() -> None:
    export = _api.export({"type": ["a", "b"], "details": {"n": 1}}, "csv", True)
    assert export.path == "/export?format=csv&type=a&type=b&details=%7B%22n%22%3A1%7D"
    export = _api.export({"written_by": ["a", "b"], "contains": "c\n"}, "csv", True)
    assert export.path == "/export?format=csv&writtenBy=a&writtenBy=b&contains=c%0A"
    with pytest.raises(ValueError, match="non-empty"):
        _api.export({"type": []}, "csv", True)


def test_prefixes_and_exclusions_are_sent_in_bodies_and_in_urls() -> None:
    filters = {"action_prefix": "role.", "exclude": {"user_id": ["a", "b"], "details": {"n": 1}}}
    assert json.loads(untyped.query(filters, None, None).body) == {
        "actionPrefix": "role.",
        "exclude": {"userId": ["a", "b"], "details": {"n": 1}},
    }
    assert untyped.export(filters, "csv", True).path == (
        "/export?format=csv&actionPrefix=role.&exclude.userId=a&exclude.userId=b"
        "&exclude.details=%7B%22n%22%3A1%7D"
    )
    with pytest.raises(TypeError, match="unknown filter contains"):
        untyped.query({"exclude": {"contains": "a"}}, None, None)
    with pytest.raises(ValueError, match="user_id"):
        untyped.query({"exclude": {"user_id": None}}, None, None)


def test_query_filters_are_sent_with_the_camel_case_names_of_the_http_api() -> None:
    times = {"start_time_ms": 1, "end_time_ms": 2}
    query = untyped.query(
        {**times, "type": "t", "action": "a", "user_id": "u", "ip": "1.2.3.4", "order": "asc"},
        10,
        "c",
    )
    assert json.loads(query.body) == {
        "startTime": 1,
        "endTime": 2,
        "type": "t",
        "action": "a",
        "userId": "u",
        "ip": "1.2.3.4",
        "order": "asc",
        "limit": 10,
        "cursor": "c",
    }
    assert _api.query({}, None, None).body == b"{}"
    export = untyped.export({**times, "type": "a b&c", "order": "asc"}, "csv", False)
    assert export.path == (
        "/export?format=csv&csvEscape=none&startTime=1&endTime=2&type=a+b%26c&order=asc"
    )
    with pytest.raises(TypeError, match="unknown filter userId"):
        untyped.query({"userId": "u"}, None, None)


def test_ignore_case_is_sent_as_a_json_boolean() -> None:
    export = _api.export({"contains": "a", "ignore_case": True}, "csv", True)
    assert export.path == "/export?format=csv&contains=a&ignoreCase=true"


@pytest.mark.parametrize(
    ("method", "arguments"),
    [
        ("query", {"tenant": None}),
        ("query", {"start_time_ms": None}),
        ("query_usage", {"type": None}),
        ("query_usage", {"status": None}),
        ("list_grants", {"type": None}),
        ("reset", {"identifier": "u", "type": "api", "limit": None}),
        ("revoke_grant", {"identifier": "u", "type": "api", "id": "paid", "amount": None}),
        ("change_terms", {"identifier": "u", "type": "api", "plan": None}),
        ("change_terms", {"identifier": "u", "type": "api", "plan": "pro", "block": None}),
    ],
)
def test_none_is_rejected_where_it_would_select_more_than_the_caller_meant(
    connect: Connect, method: str, arguments: dict[str, object]
) -> None:
    with pytest.raises(ValueError, match="must not be None"):
        getattr(connect([dead_endpoint()]), method)(**arguments)


def test_entry_contains_the_tenant() -> None:
    entry = serialize_entry("login", "failed", None, None, None, None, "acme")
    assert json.loads(entry) == {"type": "login", "action": "failed", "tenant": "acme"}


def test_lone_surrogates_in_filters_are_escaped() -> None:
    query = _api.query({"user_id": "a\ud83d"}, None, None)
    assert query.body == b'{"userId":"a\\ud83d"}'
    export = _api.export({"user_id": "a\ud83d"}, "csv", True)
    assert export.path == "/export?format=csv&userId=a%5Cud83d"


ENDPOINT = "http://127.0.0.1:7001"
# This alias lets tests pass arguments that the type checker would reject.
make_client: Any = Client


@pytest.mark.parametrize(
    ("make", "error", "message"),
    [
        (lambda: make_client([]), ValueError, "endpoints must have at least one"),
        (lambda: make_client(ENDPOINT), ValueError, "a list of URLs, or a connection string"),
        (lambda: make_client("tallykeep://a:1?ca=AA"), ValueError, "connection string"),
        (lambda: make_client(7), TypeError, "endpoints must be a list"),
        (lambda: make_client([None]), TypeError, "endpoints must have strings, not NoneType"),
        (
            lambda: make_client([ENDPOINT, ENDPOINT + "/"]),
            ValueError,
            "endpoints must not have the same",
        ),
        (lambda: make_client(["10.0.0.1:7001"]), ValueError, "endpoints must have URLs like"),
        (lambda: make_client(["ftp://a"]), ValueError, "endpoints must have URLs like"),
        (lambda: make_client(["http://"]), ValueError, "endpoints must have URLs like"),
        (lambda: make_client(["http://a:x"]), ValueError, "endpoints must have URLs like"),
        (lambda: make_client(["http://a b"]), ValueError, "endpoints must have URLs like"),
        (lambda: make_client(["http://u:p@a"]), ValueError, "a user, query or fragment"),
        (lambda: make_client(["http://a/?q"]), ValueError, "a user, query or fragment"),
        (lambda: make_client(["http://a/#f"]), ValueError, "a user, query or fragment"),
        (lambda: make_client([ENDPOINT], token=""), ValueError, "token must be"),
        (lambda: make_client([ENDPOINT], token="a\r\nb"), ValueError, "token must be"),
        (lambda: make_client([ENDPOINT], token=7), TypeError, "token must be a string, not int"),
        (
            lambda: make_client([ENDPOINT], timeout_s=0),
            ValueError,
            "timeout_s must be a number of seconds",
        ),
        (lambda: make_client([ENDPOINT], timeout_s=601), ValueError, "timeout_s"),
        (lambda: make_client([ENDPOINT], timeout_s=math.nan), ValueError, "timeout_s"),
        (
            lambda: make_client([ENDPOINT], timeout_s="5"),
            TypeError,
            "timeout_s must be .*, not str",
        ),
        (
            lambda: make_client([ENDPOINT], fallback="open"),
            ValueError,
            "fallback must be one of local",
        ),
        (
            lambda: make_client([ENDPOINT], fallback_limit=Limit(1)),
            ValueError,
            "must have window_ms",
        ),
        (lambda: make_client([ENDPOINT], log_binding=""), ValueError, "log_binding must have 1 to"),
    ],
)
def test_client_constructor_rejects_invalid_arguments(
    make: Callable[[], Client], error: type[Exception], message: str
) -> None:
    with pytest.raises(error, match=message):
        make()


@pytest.mark.parametrize("identifier", ["", None, b"", []])
def test_billing_calls_reject_an_empty_identifier(connect: Connect, identifier: object) -> None:
    client = connect([dead_endpoint()])
    calls: dict[str, dict[str, object]] = {
        "grant": {"limit": "tokens", "id": "paid", "amount": 1},
        "revoke_grant": {"id": "paid"},
        "list_grants": {},
        "get_terms": {},
        "change_terms": {"plan": "pro"},
        "refund": {"amount": 1},
        "query_usage": {},
    }
    for name, arguments in calls.items():
        with pytest.raises(ValueError, match="identifier must not be empty"):
            getattr(client, name)(identifier, "api", **arguments)


def test_ipv6_address_is_mapped_to_a_network_with_a_custom_prefix_length() -> None:
    networks = [network_of("2001:db8:1:2ff::1", length) for length in (64, 56, 48, 1)]
    assert networks == [
        "2001:db8:1:2ff::/64",
        "2001:db8:1:200::/56",
        "2001:db8:1:0::/48",
        "0:0:0:0::/1",
    ]
    assert network_of("::ffff:1.2.3.4", prefix_length=8) == "1.2.3.4"
    for length in (0, 65):
        with pytest.raises(ValueError, match="prefix_length must be"):
            network_of("1.2.3.4", length)


def test_client_imports_without_its_optional_dependencies() -> None:
    program = "import sys; sys.modules.update(limits=None, litellm=None); import tallykeep"
    subprocess.run([sys.executable, "-c", program], check=True)
