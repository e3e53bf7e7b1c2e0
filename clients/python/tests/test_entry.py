"""Tests that an audit entry can be serialized whatever untrusted values it contains."""

from __future__ import annotations

import json
import math
from typing import Any

import pytest

from tallykeep._entry import ENTRY_BYTES_MAX, serialize_entry


def round_trip(
    details: Any, extra_fields: dict[str, Any] | None = None, user_id: Any = None
) -> Any:
    """Serializes an entry, checks its size, and returns the parsed JSON."""
    data = serialize_entry("t", "a", user_id, None, details, extra_fields)
    assert len(data) <= ENTRY_BYTES_MAX
    return json.loads(data)


def test_entry_fields_are_serialized_unchanged() -> None:
    extra_fields = {"requestId": "r", "timestamp": 1}
    data = serialize_entry("t", "a", "u", "1.2.3.4", {"é": [2**70, None]}, extra_fields)
    assert data.decode() == (
        '{"type":"t","action":"a","userId":"u","ip":"1.2.3.4",'
        '"details":{"é":[1180591620717411303424,null]},"requestId":"r","timestamp":1}'
    )
    assert serialize_entry("t", "a", None, None, None, None) == b'{"type":"t","action":"a"}'
    # The client sends an oversized user id unchanged, because the server shortens it.
    assert round_trip(None, user_id="m" * 600)["userId"] == "m" * 600
    assert round_trip(None, user_id=7)["userId"] == "7"
    # The spelling of an identifier would lose the content of a container.
    assert round_trip(None, user_id={"a": [1]})["userId"] == {"a": [1]}
    assert round_trip(None, user_id=len)["userId"] == "<built-in function len>"


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("a\ud83d", "a\ud83d"),
        ("\\\ud83d\n\x00\x85", "\\\ud83d\n\x00\x85"),
        ({"\ud83d": 1}, {"\ud83d": 1}),
        ([math.nan, math.inf, -math.inf, 0.5], ["NaN", "Infinity", "-Infinity", 0.5]),
        ([10**5_000], [hex(10**5_000)]),
        ([b"\xff", 1j, {1: 2}], ["b'\\xff'", "1j", {"1": 2}]),
        (KeyError("a"), "KeyError('a')"),
        ({None: {1}, True: 2}, {"null": [1], "true": 2}),
        ({(1, 2): {3}}, {"(1, 2)": [3]}),
    ],
)
def test_nan_and_bytes_in_entry_details_are_serialized_as_strings_and_sets_as_lists(
    value: Any, expected: Any
) -> None:
    assert round_trip({"value": value, "other": "ü"})["details"] == {
        "value": expected,
        "other": "ü",
    }


def test_unserializable_detail_becomes_a_placeholder_and_other_details_are_kept() -> None:
    class Broken:
        def __repr__(self) -> str:
            raise RuntimeError

    cycle: dict[str, Any] = {"n": 1}
    cycle["self"] = [cycle, cycle]
    deep: list[Any] = []
    for _ in range(100_000):
        deep = [deep]
    details = round_trip({"cycle": cycle, "deep": deep, "broken": Broken(), "other": 1})["details"]
    assert details["cycle"] == {"n": 1, "self": ["[the object that this is in]"] * 2}
    assert "[nested too deep]" in json.dumps(details["deep"])
    assert (details["broken"], details["other"]) == ("[a Broken]", 1)


def test_details_object_with_an_oversized_key_is_replaced_by_its_truncated_json() -> None:
    entry = round_trip({"n" * 2_000_000: 1})
    assert entry["details"]["value"].startswith('{"nnn')
    assert [record["path"] for record in entry["altered"]] == ["/details"]


@pytest.mark.parametrize(
    ("arguments", "error", "message"),
    [
        ((None, "a"), TypeError, "type must be a string, not NoneType"),
        (("t", 7), TypeError, "action must be a string, not int"),
        (("", "a"), ValueError, "type must not be empty"),
        (
            ("t", "a", None, None, None, {"userId": 1}),
            ValueError,
            "extra_fields must not have userId",
        ),
    ],
)
def test_invalid_entry_argument_is_named_in_the_error(
    arguments: tuple[Any, ...], error: type[Exception], message: str
) -> None:
    with pytest.raises(error, match=message):
        serialize_entry(*(*arguments, None, None, None, None)[:6])
