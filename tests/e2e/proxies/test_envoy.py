"""Tests the gRPC rate limit APIs that nodes offer to Envoy and Kuadrant, with TLS and a token."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any
from uuid import uuid4

import grpc
import pytest

from examples import Setup
from tallykeep_testing.installed import InstalledCluster

# grpcio-tools searches sys.path for the .proto files. pytest adds this directory to sys.path.
RLS, ENVOY = grpc.protos_and_services("ratelimit.proto")
KUADRANT, KUADRANT_SERVICE = grpc.protos_and_services("kuadrant.proto")
OK, OVER = RLS.RateLimitResponse.OK, RLS.RateLimitResponse.OVER_LIMIT


def descriptor(*entries: tuple[str, str], **more: Any) -> Any:
    """Builds an Envoy descriptor: a list of key-value pairs that selects a rate limit."""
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


def test_envoy_request_denied_by_one_limit_is_not_counted_against_its_other_limits(
    channel: grpc.Channel,
) -> None:
    should_rate_limit = ENVOY.RateLimitServiceStub(channel).ShouldRateLimit
    address, login = (
        descriptor(("masked_remote_address", "10.0.0.1")),
        descriptor(("path", "/login"), ("masked_remote_address", "10.0.0.1")),
    )
    unlimited = descriptor(("path", "/other"))
    request = RLS.RateLimitRequest(domain="web", descriptors=[address, unlimited, login])
    for remaining in range(19, -1, -1):
        response = should_rate_limit(request)
        assert response.overall_code == OK
        assert [one.code for one in response.statuses] == [OK, OK, OK]
        assert [one.limit_remaining for one in response.statuses] == [80 + remaining, 0, remaining]
    first, second, third = response.statuses
    assert (first.current_limit.requests_per_unit, first.current_limit.unit) == (100, 2)
    assert 0 < first.duration_until_reset.seconds <= 60
    assert not second.HasField("current_limit")
    denied = should_rate_limit(request)
    assert denied.overall_code == OVER
    assert [one.code for one in denied.statuses] == [OK, OK, OVER]
    assert denied.statuses[0].limit_remaining == 80
    assert third.limit_remaining == 0


def test_remaining_limit_changes_by_the_amount_in_the_envoy_hits_addend_field(
    channel: grpc.Channel,
) -> None:
    should_rate_limit = ENVOY.RateLimitServiceStub(channel).ShouldRateLimit

    def remaining(cost: int | None, is_refund: bool = False, hits: int = 0) -> tuple[int, int]:
        addend = {} if cost is None else {"hits_addend": {"value": cost}}
        one = descriptor(
            ("masked_remote_address", "10.0.0.2"), is_negative_hits=is_refund, **addend
        )
        response = should_rate_limit(
            RLS.RateLimitRequest(domain="web", descriptors=[one], hits_addend=hits)
        )
        return response.overall_code, response.statuses[0].limit_remaining

    assert remaining(None) == (OK, 99)
    assert remaining(None, hits=9) == (OK, 90)
    assert remaining(60) == (OK, 30)
    assert remaining(0) == (OK, 30)
    # The full cost of 31 is charged even though it exceeds the limit, because Envoy may already
    # have served the request.
    assert remaining(31) == (OVER, 0)
    assert remaining(0) == (OVER, 0)
    assert remaining(51, is_refund=True) == (OK, 50)
    limit = {"requests_per_unit": 2, "unit": 3}
    own = descriptor(("masked_remote_address", "10.0.0.2"), limit=limit)
    codes = [
        should_rate_limit(RLS.RateLimitRequest(domain="x", descriptors=[own])).overall_code
        for _ in "abc"
    ]
    assert codes == [OK, OK, OVER]


def test_kuadrant_reservation_is_committed_only_once(channel: grpc.Channel) -> None:
    service = KUADRANT_SERVICE.RateLimitServiceStub(channel)
    one = {"domain": "web", "descriptors": [descriptor(("masked_remote_address", "10.0.0.3"))]}

    def remaining() -> int:
        return int(service.CheckRateLimit(RLS.RateLimitRequest(**one)).statuses[0].limit_remaining)

    held = service.Reserve(KUADRANT.ReserveRequest(**one, amount=70, ttl={"seconds": 30}))
    assert (held.code, remaining()) == (OK, 30)
    over = service.Reserve(KUADRANT.ReserveRequest(**one, amount=31))
    assert (over.code, over.reservation_id, remaining()) == (OVER, "", 30)
    commit = KUADRANT.CommitRequest(**one, reservation_id=held.reservation_id, actual_amount=40)
    for _ in range(3):
        assert service.Commit(commit).reservation_released
        assert remaining() == 60
    unknown = KUADRANT.CommitRequest(**one, reservation_id="", actual_amount=10)
    assert not service.Commit(unknown).reservation_released
    assert remaining() == 50
    reported = service.Report(RLS.RateLimitRequest(**one, hits_addend=70))
    assert (reported.overall_code, remaining()) == (OK, 0)
    assert service.CheckRateLimit(RLS.RateLimitRequest(**one)).overall_code == OVER


def test_kuadrant_commit_of_a_forgotten_reservation_is_not_billed_again(
    channel: grpc.Channel, installed: InstalledCluster
) -> None:
    installed.run("policy", "put", "billed/user", "tokens=100/year,metered")
    service = KUADRANT_SERVICE.RateLimitServiceStub(channel)
    one = {"domain": "billed", "descriptors": [descriptor(("user", "acme"))]}
    with pytest.raises(grpc.RpcError, match="billed already"):
        service.Commit(KUADRANT.CommitRequest(**one, reservation_id=str(uuid4()), actual_amount=40))
    assert service.CheckRateLimit(RLS.RateLimitRequest(**one)).statuses[0].limit_remaining == 100
