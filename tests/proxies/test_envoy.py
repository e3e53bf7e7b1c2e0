"""What a gRPC client may ask three nodes, and Envoy while one of them dies."""

from __future__ import annotations

import signal
import subprocess
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import pytest

from examples import CLUSTER, EXAMPLES, Answer, running
from support.cluster import BINARY, Cluster, running_cluster
from support.http import send
from support.wait import wait_for

# grpcio-tools looks for the files in sys.path, where pytest has put this folder.
RLS, ENVOY = grpc.protos_and_services("ratelimit.proto")
KUADRANT, KUADRANT_SERVICE = grpc.protos_and_services("kuadrant.proto")
OK, OVER = RLS.RateLimitResponse.OK, RLS.RateLimitResponse.OVER_LIMIT


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """Three nodes with the example's limits."""
    with running_cluster(3) as cluster:
        limits = str(CLUSTER / "envoy/limits.yaml")
        command = [BINARY, "policy", "import", limits, "--endpoint", cluster.endpoints[0]]
        imported = subprocess.run(command, check=True, capture_output=True, text=True)
        assert imported.stdout.splitlines() == [
            "+ web/masked_remote_address  100/1m  (counts from zero)",
            "+ web/path=%2Flogin  20/1m  (counts from zero)",
        ]
        yield cluster


@pytest.fixture
def envoy(cluster: Cluster, application: str) -> Iterator[str]:
    """The address of an Envoy that asks all three."""
    with running(EXAMPLES["envoy"], cluster.hosts, application) as ports:
        yield ports[8088]


def descriptor(*entries: tuple[str, str], **more: Any) -> Any:
    """A descriptor with these keys and values."""
    pairs = [{"key": key, "value": value} for key, value in entries]
    return RLS.RateLimitDescriptor(entries=pairs, **more)


@pytest.fixture
def channel(cluster: Cluster) -> Iterator[grpc.Channel]:
    """A connection to the first node that runs."""
    with grpc.insecure_channel(cluster.hosts[0]) as channel:
        yield channel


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


def test_envoy_admits_exactly_the_limit_while_the_leader_dies(
    cluster: Cluster, envoy: str, client: Callable[..., Answer]
) -> None:
    # The other tests have counted there, too.
    login = {"type": "web/path=%2Flogin", "identifier": "all"}
    assert send("POST", f"{cluster.endpoints[0]}/reset", login).status == 200
    answer = client(envoy, "/login")
    assert answer.status == 200
    assert answer.headers["X-RateLimit-Limit"].startswith("20")
    assert answer.headers["X-RateLimit-Remaining"] == "19"
    assert Counter(client(envoy, "/login").status for _ in range(25)) == {200: 19, 429: 6}
    with ThreadPoolExecutor(8) as pool:
        asked = [pool.submit(client, envoy) for _ in range(200)]
        cluster.signal(cluster.leader(), signal.SIGKILL)
        statuses = Counter(one.result().status for one in asked)

    def is_refused() -> bool:
        status = client(envoy).status
        statuses[status] += 1
        return status == 429

    wait_for("the other nodes answer", is_refused)
    # The address had 80 left. A request that the dead node held may be counted, and is then a 500.
    assert statuses[200] <= 80 <= statuses[200] + statuses[500], statuses
    assert set(statuses) <= {200, 429, 500}
