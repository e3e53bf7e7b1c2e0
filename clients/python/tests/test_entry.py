"""Whatever others choose, an entry can be written."""

from __future__ import annotations

import json
import math
from typing import Any

import pytest

from tallykeep._entry import ENTRY_BYTES_MAX, serialize_entry


def written(details: Any, extra_fields: dict[str, Any] | None = None, user_id: Any = None) -> Any:
    """An entry, as the server reads it."""
    data = serialize_entry("t", "a", user_id, None, details, extra_fields)
    assert len(data) <= ENTRY_BYTES_MAX
    return json.loads(data)


def test_an_entry_is_sent_as_it_is_given() -> None:
    extra_fields = {"requestId": "r", "timestamp": 1}
    data = serialize_entry("t", "a", "u", "1.2.3.4", {"é": [2**70, None]}, extra_fields)
    assert data.decode() == (
        '{"type":"t","action":"a","userId":"u","ip":"1.2.3.4",'
        '"details":{"é":[1180591620717411303424,null]},"requestId":"r","timestamp":1}'
    )
    assert serialize_entry("t", "a", None, None, None, None) == b'{"type":"t","action":"a"}'
    # Too long, or no text at all: the server keeps it, and says what it changed.
    assert written(None, user_id="m" * 600)["userId"] == "m" * 600
    assert written(None, user_id=7)["userId"] == 7


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("a\ud83d", "a\ud83d"),
        ("\\\ud83d\n\x00\x85", "\\\ud83d\n\x00\x85"),
        ({"\ud83d": 1}, {"\ud83d": 1}),
        ([math.nan, math.inf, -math.inf, 0.5], ["NaN", "Infinity", "-Infinity", 0.5]),
        ([10**5_000], [hex(10**5_000)]),
        ([b"\xff", 1j, {1: 2}], ["b'\\xff'", "1j", {"1": 2}]),
        ({(1, 2): {3}}, {"(1, 2)": [3]}),
    ],
)
def test_what_json_does_not_have_is_text(value: Any, expected: Any) -> None:
    assert written({"value": value, "other": "ü"})["details"] == {"value": expected, "other": "ü"}


def test_a_value_that_cannot_be_written_does_not_take_the_others_with_it() -> None:
    class Broken:
        def __repr__(self) -> str:
            raise RuntimeError

    cycle: dict[str, Any] = {"n": 1}
    cycle["self"] = [cycle, cycle]
    deep: list[Any] = []
    for _ in range(100_000):
        deep = [deep]
    details = written({"cycle": cycle, "deep": deep, "broken": Broken(), "other": 1})["details"]
    assert details["cycle"] == {"n": 1, "self": ["[the object that this is in]"] * 2}
    assert "[nested too deep]" in json.dumps(details["deep"])
    assert (details["broken"], details["other"]) == ("[a Broken]", 1)


def test_details_with_a_name_that_is_too_large_are_cut_as_a_whole() -> None:
    whole = written({"n" * 2_000_000: 1})
    assert whole["details"]["value"].startswith('{"nnn')
    assert [record["path"] for record in whole["altered"]] == ["/details"]


@pytest.mark.parametrize(
    ("arguments", "error", "what"),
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
def test_a_mistake_of_the_program_is_named(
    arguments: tuple[Any, ...], error: type[Exception], what: str
) -> None:
    with pytest.raises(error, match=what):
        serialize_entry(*(*arguments, None, None, None, None)[:6])
