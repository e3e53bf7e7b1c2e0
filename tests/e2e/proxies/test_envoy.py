"""What a gRPC client may ask three nodes, over TLS and with a token."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import grpc
import pytest

from examples import Setup

# grpcio-tools looks for the files in sys.path, where pytest has put this folder.
RLS, ENVOY = grpc.protos_and_services("ratelimit.proto")
KUADRANT, KUADRANT_SERVICE = grpc.protos_and_services("kuadrant.proto")
OK, OVER = RLS.RateLimitResponse.OK, RLS.RateLimitResponse.OVER_LIMIT


def descriptor(*entries: tuple[str, str], **more: Any) -> Any:
    """A descriptor with these keys and values."""
    pairs = [{"key": key, "value": value} for key, value in entries]
    return RLS.RateLimitDescriptor(entries=pairs, **more)


@pytest.fixture
def channel(setup: Setup) -> Iterator[grpc.Channel]:
    """A connection to the first node."""
    credentials = grpc.composite_channel_credentials(
        grpc.ssl_channel_credentials(setup.ca.read_bytes()),
        grpc.access_token_call_credentials(setup.token),
    )
    with grpc.secure_channel(
        setup.nodes[0], credentials, [("grpc.enable_http_proxy", 0)]
    ) as channel:
        yield channel


@pytest.mark.usefixtures("unused_login")
def test_each_descriptor_has_its_status_and_all_are_counted_or_none(channel: grpc.Channel) -> None:
    ask = ENVOY.RateLimitServiceStub(channel).ShouldRateLimit
    address, login = (
        descriptor(("masked_remote_address", "10.0.0.1")),
        descriptor(("path", "/login")),
    )
    unlimited = descriptor(("path", "/other"))
    request = RLS.RateLimitRequest(domain="web", descriptors=[address, unlimited, login])
    for left in range(19, -1, -1):
        answer = ask(request)
        assert answer.overall_code == OK
        assert [one.code for one in answer.statuses] == [OK, OK, OK]
        assert [one.limit_remaining for one in answer.statuses] == [80 + left, 0, left]
    first, second, third = answer.statuses
    assert (first.current_limit.requests_per_unit, first.current_limit.unit) == (100, 2)
    assert 0 < first.duration_until_reset.seconds <= 60
    assert not second.HasField("current_limit")
    refused = ask(request)
    assert refused.overall_code == OVER
    assert [one.code for one in refused.statuses] == [OK, OK, OVER]
    assert refused.statuses[0].limit_remaining == 80
    assert third.limit_remaining == 0


def test_costs_are_counted_looked_at_and_given_back(channel: grpc.Channel) -> None:
    ask = ENVOY.RateLimitServiceStub(channel).ShouldRateLimit

    def left(cost: int | None, back: bool = False, hits: int = 0) -> tuple[int, int]:
        addend = {} if cost is None else {"hits_addend": {"value": cost}}
        one = descriptor(("masked_remote_address", "10.0.0.2"), is_negative_hits=back, **addend)
        answer = ask(RLS.RateLimitRequest(domain="web", descriptors=[one], hits_addend=hits))
        return answer.overall_code, answer.statuses[0].limit_remaining

    assert left(None) == (OK, 99)
    assert left(None, hits=9) == (OK, 90)
    assert left(60) == (OK, 30)
    assert left(0) == (OK, 30)
    # A stated cost is counted even if it does not fit: it may be that of a response.
    assert left(31) == (OVER, 0)
    assert left(0) == (OVER, 0)
    assert left(51, back=True) == (OK, 50)
    limit = {"requests_per_unit": 2, "unit": 3}
    own = descriptor(("masked_remote_address", "10.0.0.2"), limit=limit)
    codes = [ask(RLS.RateLimitRequest(domain="x", descriptors=[own])).overall_code for _ in "abc"]
    assert codes == [OK, OK, OVER]


def test_kuadrant_reserves_and_commits_once(channel: grpc.Channel) -> None:
    service = KUADRANT_SERVICE.RateLimitServiceStub(channel)
    one = {"domain": "web", "descriptors": [descriptor(("masked_remote_address", "10.0.0.3"))]}

    def left() -> int:
        return int(service.CheckRateLimit(RLS.RateLimitRequest(**one)).statuses[0].limit_remaining)

    held = service.Reserve(KUADRANT.ReserveRequest(**one, amount=70, ttl={"seconds": 30}))
    assert (held.code, left()) == (OK, 30)
    over = service.Reserve(KUADRANT.ReserveRequest(**one, amount=31))
    assert (over.code, over.reservation_id, left()) == (OVER, "", 30)
    commit = KUADRANT.CommitRequest(**one, reservation_id=held.reservation_id, actual_amount=40)
    for _ in range(3):
        assert service.Commit(commit).reservation_released
        assert left() == 60
    unknown = KUADRANT.CommitRequest(**one, reservation_id="", actual_amount=10)
    assert not service.Commit(unknown).reservation_released
    assert left() == 50
    reported = service.Report(RLS.RateLimitRequest(**one, hits_addend=70))
    assert (reported.overall_code, left()) == (OK, 0)
    assert service.CheckRateLimit(RLS.RateLimitRequest(**one)).overall_code == OVER
