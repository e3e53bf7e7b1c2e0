"""The cases of ``tests/data/vectors.json``, on which the server and all clients must agree."""

from __future__ import annotations

import json
from typing import Any

import pytest

from conftest import Connect
from support.cluster import ROOT
from support.installed import InstalledCluster
from support.ports import dead_endpoint
from tallykeep import Limit, _fallback, network_of
from tallykeep._entry import ENTRY_BYTES_MAX, serialize_entry
from tallykeep._names import normalize_identifier
from tallykeep._retry_after import retry_after_s
from test_cluster import some


def expanded(fields: dict[str, Any]) -> Any:
    """What an object of the file stands for."""
    match fields:
        case {"$text": parts}:
            texts = [chr(one) if isinstance(one, int) else one for one in parts]
            return "".join(one if isinstance(one, str) else one[0] * one[1] for one in texts)
        case {"$array": [value, count]}:
            return [value] * count
        case {"$object": [value, count]}:
            return {f"m{index:06}": value for index in range(count)}
        case {"$number": text}:
            return float(text)
    return fields


VECTORS = json.loads((ROOT / "tests/data/vectors.json").read_text(), object_hook=expanded)


def cases(section: str) -> pytest.MarkDecorator:
    """Runs a test with each case of a section."""
    each = VECTORS[section]["cases"]
    ids = [case.get("name", str(index)) for index, case in enumerate(each)]
    return pytest.mark.parametrize("case", each, ids=ids)


def limit_of(fields: dict[str, Any]) -> Limit:
    names = {"windowMs": "window_ms", "timeZone": "time_zone", "anchorDay": "anchor_day"}
    return Limit(**{names.get(name, name): value for name, value in fields.items()})


def arguments_of(fields: dict[str, Any]) -> dict[str, Any]:
    """The arguments of ``log`` for an entry."""
    rest = dict(fields)
    names = {"type": "type", "action": "action", "user_id": "userId", "ip": "ip"}
    given = {argument: rest.pop(name, None) for argument, name in names.items()}
    return {**given, "details": rest.pop("details", None), "extra_fields": rest}


def test_every_section_is_tested() -> None:
    entries = {"stored_entries", "shortened_entries"}
    assert set(VECTORS) == {
        "about",
        "names",
        "networks",
        "retry_after",
        "costs",
        "fallback",
        *entries,
    }


@cases("names")
def test_names(case: Any) -> None:
    assert (
        normalize_identifier(case["text"])
        == normalize_identifier(case["identifier"])
        == case["identifier"]
    )


@cases("stored_entries")
def test_stored_entries(connect: Connect, cluster: InstalledCluster, case: Any) -> None:
    client = connect(cluster.url, timeout_s=30)
    id = client.log(**arguments_of(case["sent"]))
    with client.export("ndjson", type=case["stored"]["type"]) as parts:
        stored = [json.loads(line) for line in b"".join(parts).splitlines()]
    (found,) = [one for one in stored if one["id"] == id]
    del found["writtenBy"]
    assert found == {**case["stored"], "id": id, "timestamp": found["timestamp"]}


@cases("shortened_entries")
def test_shortened_entries(case: Any) -> None:
    sent = serialize_entry(**arguments_of(case["entry"]))
    assert len(sent) <= ENTRY_BYTES_MAX
    assert json.loads(sent) == case["sent"]


@cases("networks")
def test_networks(case: Any) -> None:
    assert {network_of(address) for address in case["addresses"]} == {case["network"]}


@cases("retry_after")
def test_retry_after(case: Any) -> None:
    wait_s = retry_after_s(case["header"], VECTORS["retry_after"]["now_ms"] / 1000)
    assert (None if wait_s is None else wait_s * 1000) == case["wait_ms"]


@pytest.mark.parametrize("decider", ["cluster", "local", "allow", "deny"])
def test_costs(connect: Connect, cluster: InstalledCluster, decider: str) -> None:
    if decider == "cluster":
        client = connect(cluster.url, timeout_s=30)
    else:
        client = connect([dead_endpoint()], fallback=decider)
    limit = limit_of(VECTORS["costs"]["limit"])
    for case in VECTORS["costs"]["cases"]:
        is_allowed = case["counts"] is not None and decider != "deny"
        for call in (client.check, lambda *args, **options: client.reserve(*args, **options)[0]):
            name = some()
            assert call(name, limits=[limit], cost=case["cost"]).allowed == is_allowed, case
            if decider in ("cluster", "local"):
                left = client.check(name, limits=[limit], cost=0).remaining
                assert limit.requests - left == (case["counts"] or 0), case


@cases("fallback")
def test_fallback(connect: Connect, monkeypatch: pytest.MonkeyPatch, case: Any) -> None:
    client = connect([dead_endpoint()])
    for step in case["steps"]:
        monkeypatch.setattr(_fallback, "read_clock", lambda step=step: (step["time_ms"] + 77, -77))
        limits = [limit_of(one) for one in step.get("limits", case["limits"])]
        got = client.check(step["identifier"], "t", limits=limits, cost=step["cost"])
        assert (got.allowed, got.counted) == (step["allowed"], False), step
        if "remaining" not in step:
            continue
        wait_s, reset_ms = step["retry_after_s"], step["reset_ms"]
        if not got.allowed:
            # The fallback states at most a second, and no wait at all if waiting cannot help.
            reset_ms = min(reset_ms, step["time_ms"] + (1_000 if wait_s else 0))
        expected = (step["remaining"], reset_ms, wait_s and 1)
        assert (got.remaining, got.reset_time_ms, got.retry_after_s) == expected, step
