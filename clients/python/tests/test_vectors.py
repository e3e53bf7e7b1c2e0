"""Runs the cases in ``tests/data/vectors.json``, on which the server and all clients must agree."""

from __future__ import annotations

import json
from typing import Any

import pytest

from conftest import Connect
from tallykeep import Client, Limit, RequestError, ServerError, _fallback, network_of
from tallykeep._entry import ENTRY_BYTES_MAX, serialize_entry
from tallykeep._names import normalize_identifier
from tallykeep._retry_after import retry_after_s
from tallykeep_testing import ROOT
from tallykeep_testing.fixtures import Nodes, unique_name
from tallykeep_testing.installed import InstalledCluster
from tallykeep_testing.ports import dead_endpoint


def expand_shorthand(fields: dict[str, Any]) -> Any:
    """Expands a shorthand such as ``{"$array": [value, count]}`` into the value it describes."""
    match fields:
        case {"$text": parts}:
            texts = [chr(item) if isinstance(item, int) else item for item in parts]
            return "".join(item if isinstance(item, str) else item[0] * item[1] for item in texts)
        case {"$array": [value, count]}:
            return [value] * count
        case {"$object": [value, count]}:
            return {f"m{index:06}": value for index in range(count)}
        case {"$number": text}:
            return float(text)
    return fields


VECTORS = json.loads((ROOT / "tests/data/vectors.json").read_text(), object_hook=expand_shorthand)


def cases(section: str) -> pytest.MarkDecorator:
    """Returns a decorator that runs a test once per case in this section of vectors.json."""
    section_cases = VECTORS[section]["cases"]
    ids = [case.get("name", str(index)) for index, case in enumerate(section_cases)]
    return pytest.mark.parametrize("case", section_cases, ids=ids)


def parse_limit(fields: dict[str, Any]) -> Limit:
    names = {"windowMs": "window_ms", "timeZone": "time_zone", "anchorDay": "anchor_day"}
    return Limit(**{names.get(name, name): value for name, value in fields.items()})


def to_log_arguments(fields: dict[str, Any]) -> dict[str, Any]:
    """Converts a JSON entry into keyword arguments for ``log``."""
    rest = dict(fields)
    names = {"type": "type", "action": "action", "user_id": "userId", "ip": "ip"}
    given = {argument: rest.pop(name, None) for argument, name in names.items()}
    return {**given, "details": rest.pop("details", None), "extra_fields": rest}


def test_every_section_of_vectors_json_has_a_test() -> None:
    entries = {"stored_entries", "shortened_entries"}
    assert set(VECTORS) == {
        "about",
        "names",
        "networks",
        "retry_after",
        "may_have_been_applied",
        "newer_cluster",
        "costs",
        "fallback",
        *entries,
    }


@cases("names")
def test_identifiers_are_escaped_and_shortened_only_if_invalid_or_too_long(case: Any) -> None:
    assert (
        normalize_identifier(case["text"])
        == normalize_identifier(case["identifier"])
        == case["identifier"]
    )


@cases("stored_entries")
def test_invalid_audit_entry_fields_are_stored_in_the_sanitized_form_listed_in_vectors_json(
    connect: Connect, cluster: InstalledCluster, case: Any
) -> None:
    client = connect(cluster.url, timeout_s=30)
    id = client.log(**to_log_arguments(case["sent"]))
    with client.export("ndjson", type=case["stored"]["type"]) as parts:
        stored = [json.loads(line) for line in b"".join(parts).splitlines()]
    (found,) = [entry for entry in stored if entry["id"] == id]
    del found["writtenBy"]
    assert found == {**case["stored"], "id": id, "timestamp": found["timestamp"]}


@cases("shortened_entries")
def test_oversized_audit_entry_is_truncated_to_fit_the_size_limit(case: Any) -> None:
    sent = serialize_entry(**to_log_arguments(case["entry"]))
    assert len(sent) <= ENTRY_BYTES_MAX
    assert json.loads(sent) == case["sent"]


@cases("networks")
def test_network_of_maps_ipv6_addresses_to_their_64_bit_prefix_and_keeps_ipv4_addresses(
    case: Any,
) -> None:
    # Unlike JavaScript, Python rejects a missing address.
    addresses = filter(None, case["addresses"])
    assert {network_of(address) for address in addresses} == {case["network"]}


@pytest.mark.parametrize("address", ["", None])
def test_network_of_names_the_fix_for_a_missing_address(address: str | None) -> None:
    with pytest.raises(ValueError, match="X-Forwarded-For"):
        network_of(address)


@cases("retry_after")
def test_retry_after_header_is_parsed_as_seconds_or_a_date_and_ignored_if_invalid(
    case: Any,
) -> None:
    wait_s = retry_after_s(case["header"], VECTORS["retry_after"]["now_ms"] / 1000)
    assert (None if wait_s is None else wait_s * 1000) == case["wait_ms"]


@cases("may_have_been_applied")
def test_failed_request_may_have_been_applied_unless_its_response_rules_that_out(
    nodes: Nodes, case: Any
) -> None:
    problem, headers = {"code": case["code"]}, {"Retry-After": "600"}
    (node,) = nodes(lambda reply, _: reply.json(case["status"], problem, headers))
    expected = RequestError if case["code"] == "not_yet_supported" else ServerError
    with Client([node.endpoint], timeout_s=60) as client, pytest.raises(expected) as raised:
        client.charge("a", "t")
    assert raised.value._in_doubt == case["may_have_been_applied"]


@cases("newer_cluster")
def test_client_accepts_the_decisions_and_policies_of_a_newer_cluster(
    connect: Connect, nodes: Nodes, case: Any
) -> None:
    policies = [{"type": "api", "limits": [case["limit"]], "future": True}]
    body = {"results": [VECTORS["newer_cluster"]["denial"]], "policies": policies, "future": True}
    (node,) = nodes(lambda reply, _: reply.json(200, body))
    client = connect([node.endpoint], timeout_s=60)
    denial = client.check("a", "api")
    assert (denial.allowed, denial.counted, denial.reason) == (False, True, "future_reason")

    node.handler = lambda reply, _: reply.problem(507, "future_code")
    for allowed in case["allowed"]:
        decision = client.check("a", "api")
        assert (decision.allowed, decision.counted) == (allowed, False)


@pytest.mark.parametrize("decider", ["cluster", "local", "allow", "deny"])
def test_fractional_costs_are_rounded_up_and_invalid_costs_are_denied(
    connect: Connect, cluster: InstalledCluster, decider: str
) -> None:
    if decider == "cluster":
        client = connect(cluster.url, timeout_s=30)
    else:
        client = connect([dead_endpoint()], fallback=decider)
    limit = parse_limit(VECTORS["costs"]["limit"])
    for case in VECTORS["costs"]["cases"]:
        is_allowed = case["counts"] is not None and decider != "deny"
        # "allow" consults no limit, so it also allows a valid cost that exceeds this one.
        amount = case["cost"].get("tokens") if isinstance(case["cost"], dict) else case["cost"]
        if decider == "allow" and isinstance(amount, int | float):
            is_allowed |= limit.requests < amount < 2**53
        for call in (client.check, lambda *args, **options: client.reserve(*args, **options)[0]):
            name = unique_name()
            assert call(name, limits=[limit], cost=case["cost"]).allowed == is_allowed, case
            if decider in ("cluster", "local"):
                remaining = client.check(name, limits=[limit], cost=0).remaining
                assert limit.requests - remaining == (case["counts"] or 0), case


@cases("fallback")
def test_checks_during_an_outage_return_the_counts_and_reset_times_listed_in_vectors_json(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, case: Any
) -> None:
    client = connect([dead_endpoint()])
    for step in case["steps"]:
        monkeypatch.setattr(_fallback, "read_clock", lambda step=step: (step["time_ms"] + 77, -77))
        limits = [parse_limit(limit) for limit in step.get("limits", case["limits"])]
        decision = client.check(step["identifier"], "t", limits=limits, cost=step["cost"])
        assert (decision.allowed, decision.counted) == (step["allowed"], False), step
        assert decision.reason == (None if decision.allowed else "outage"), step
        if "remaining" not in step:
            continue
        wait_s, reset_ms = step["retry_after_s"], step["reset_ms"]
        if not decision.allowed:
            # During an outage, the client caps a denial's reset time at one second from now. If no
            # retry can succeed, the reset time is the current time.
            reset_ms = min(reset_ms, step["time_ms"] + (1_000 if wait_s else 0))
        expected = (step["remaining"], reset_ms, wait_s and 1)
        assert (decision.remaining, decision.reset_time_ms, decision.retry_after_s) == expected, (
            step
        )
