"""Tests Envoy's rate limit protocol, and the import of limits from Envoy's YAML files."""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from textwrap import indent
from typing import Any
from urllib.request import urlopen

import grpc
import pytest

from examples import BEHIND_OUTER, EXAMPLES, SOURCES, Proxy, Response, Setup, running, send_request
from tallykeep_testing import BINARY, ROOT
from tallykeep_testing.cluster import Cluster, running_cluster
from tallykeep_testing.http import send
from tallykeep_testing.installed import InstalledCluster
from tallykeep_testing.markdown import code_blocks
from tallykeep_testing.wait import wait_for
from test_envoy import ENVOY, KUADRANT, KUADRANT_SERVICE, OK, OVER, RLS, descriptor

Client = Callable[..., Response]
SECOND, HOUR, DAY = 1, 3, 4
TWO_PER_HOUR = "rate_limit: {unit: hour, requests_per_unit: 2}"


@dataclass(frozen=True)
class Domain:
    """An Envoy rate limit domain (a namespace of limits) that belongs to one test.

    Configuration commands go to node 1, and rate limit checks go to node 2."""

    name: str
    cluster: Cluster
    channel: grpc.Channel
    file: Path

    def run(self, *arguments: str, code: int = 0) -> str:
        """Runs `tallykeep`. `D/` abbreviates the domain's name in the arguments and the output."""
        words = [one.replace("D/", f"{self.name}/") for one in arguments]
        command = [BINARY, *words, "--endpoint", self.cluster.endpoints[0]]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        assert result.returncode == code, result.stderr
        # Node 2 serves the checks. This linearizable read waits until node 2 has applied the
        # command's changes.
        assert send("GET", f"{self.cluster.endpoints[1]}/admin/policies", None).status == 200
        return (result.stdout + result.stderr).replace(f"{self.name}/", "D/")

    def policy(self, *arguments: str, code: int = 0) -> str:
        """Runs `tallykeep policy`."""
        return self.run("policy", *arguments, code=code)

    def terms(self, *arguments: str, code: int = 0) -> str:
        """Runs `tallykeep terms`."""
        return self.run("terms", *arguments, code=code)

    def load(self, nodes: str, *flags: str, code: int = 0) -> list[str]:
        """Imports the YAML descriptors in `nodes` as policies, and returns the output lines."""
        self.file.write_text(f"domain: {self.name}\ndescriptors: [{nodes}]")
        return self.policy("import", str(self.file), *flags, code=code).splitlines()

    def check(self, *descriptors: Any, hits: int = 0, key: str = "", mode: int = 0) -> Any:
        """Calls ShouldRateLimit, and returns its response."""
        request = RLS.RateLimitRequest(
            domain=self.name, descriptors=descriptors, hits_addend=hits, quota_mode=mode
        )
        metadata = [("idempotency-key", f'"{key}";ttl=60')] if key else []
        return ENVOY.RateLimitServiceStub(self.channel).ShouldRateLimit(request, metadata=metadata)

    def count_allowed(self, *descriptors: Any) -> int:
        """Sends the same request six times, and returns how many were allowed."""
        return sum(self.check(*descriptors).overall_code == OK for _ in range(6))


@pytest.fixture
def domain(cluster: Cluster, tmp_path: Path) -> Iterator[Domain]:
    with grpc.insecure_channel(cluster.hosts[1]) as channel:
        yield Domain(tmp_path.name, cluster, channel, tmp_path / "limits.yaml")


def with_cost(cost: int, *entries: tuple[str, str]) -> Any:
    """Returns a descriptor with an explicit cost."""
    return descriptor(*entries, hits_addend={"value": cost})


def with_override(requests: int, unit: int, **more: Any) -> Any:
    """Returns a user's descriptor with a limit override."""
    return descriptor(("user", "a"), limit={"requests_per_unit": requests, "unit": unit, **more})


@pytest.mark.parametrize(("tokens", "served"), [(1200, 1), (600, 2), (300, 4), (2**64 - 1, 1)])
@pytest.mark.parametrize(
    "limit", ["1000/1h", "1000/1h,sliding-window", "1000/300days,token-bucket"]
)
def test_costs_that_envoy_sends_after_the_response_are_charged_to_every_limit(
    domain: Domain, limit: str, tokens: int, served: int
) -> None:
    domain.policy("put", "D/user", limit)
    domain.policy("put", "D/team", "10000/1h")
    user, team = ("user", "a"), ("team", "b")
    for _ in range(served):
        assert domain.check(with_cost(0, user), with_cost(0, team)).overall_code == OK
        domain.check(with_cost(tokens, user), with_cost(tokens, team))
    after = domain.check(with_cost(0, user), with_cost(0, team))
    assert after.overall_code == OVER
    assert after.statuses[1].limit_remaining == max(0, 10000 - served * tokens)


def test_grpc_call_with_an_idempotency_key_counts_once(domain: Domain) -> None:
    domain.policy("put", "D/user", "10/1h")
    user = descriptor(("user", "a"))
    refund = descriptor(("user", "a"), hits_addend={"value": 6}, is_negative_hits=True)

    def send_twice(key: str, one: Any, hits: int = 0) -> tuple[int, int]:
        (code,) = {domain.check(one, hits=hits, key=key).overall_code for _ in range(2)}
        return code, domain.check(with_cost(0, ("user", "a"))).statuses[0].limit_remaining

    assert send_twice("allowed", user) == (OK, 9)
    assert send_twice("charge", user, hits=10) == (OVER, 0)
    assert send_twice("denied", user) == (OVER, 0)
    assert send_twice("refund", refund) == (OK, 5)
    # Retry the denied request, which now succeeds thanks to the refund. The cluster does not replay
    # the denial, because the first attempt charged nothing.
    assert send_twice("denied", user) == (OK, 4)
    for key, hits, one in [("allowed", 2, user), ("refund", 2, refund)]:
        with pytest.raises(grpc.RpcError, match="FAILED_PRECONDITION"):
            domain.check(one, hits=hits, key=key)


def test_quota_mode_is_obeyed_and_echoed_or_else_rejected(domain: Domain) -> None:
    domain.policy("put", "D/user", "tokens=10/year,metered")
    user = descriptor(("user", "a"))

    def call(mode: int, hits: int = 0, key: str = "") -> tuple[int, int]:
        response = domain.check(user, hits=hits, key=key, mode=mode)
        assert response.quota_mode == mode
        return response.overall_code, response.statuses[0].limit_remaining

    assert [call(RLS.CHECK), call(RLS.CHECK, 1)] == [(OK, 10)] * 2
    assert call(RLS.CHECK_AND_CONSUME) == (OK, 9)
    assert call(RLS.CONSUME, 4) == (OK, 5)
    for mode, hits in [(RLS.CHECK, 2), (4, 1)]:
        with pytest.raises(grpc.RpcError, match="quota_mode"):
            call(mode, hits)
    assert [call(RLS.CONSUME, 7, key="late") for _ in range(2)] == [(OVER, 0)] * 2
    assert call(RLS.CHECK) == (OVER, 0)
    assert json.loads(domain.run("usage", "--type", "D/user", "--format", "ndjson"))["total"] == 12


@pytest.mark.parametrize(
    ("unit", "multiplier", "window_s"), [(SECOND, 30, 30), (SECOND, 600, 600), (DAY, 3, 259_200)]
)
def test_limit_override_obeys_its_unit_multiplier(
    domain: Domain, unit: int, multiplier: int, window_s: int
) -> None:
    user = with_override(2, unit, unit_multiplier={"value": multiplier})
    assert domain.check(user).statuses[0].duration_until_reset.seconds == window_s
    assert domain.count_allowed(user) == 1


@pytest.mark.parametrize("multiplier", [0, 401, 2**32 - 1])
def test_limit_override_with_an_impossible_window_denies(domain: Domain, multiplier: int) -> None:
    assert domain.count_allowed(with_override(2, DAY, unit_multiplier={"value": multiplier})) == 0


def test_two_windows_of_one_descriptor_both_hold(domain: Domain) -> None:
    domain.policy("put", "D/team", "100/1s", "3/1h")
    burst, hourly, team = (
        with_override(100, SECOND),
        with_override(3, HOUR),
        descriptor(("team", "a")),
    )
    kuadrant = KUADRANT_SERVICE.RateLimitServiceStub(domain.channel)
    for one in (burst, hourly, team):
        kuadrant.Report(RLS.RateLimitRequest(domain=domain.name, descriptors=[one]))
    assert [domain.check(one).overall_code for one in (burst, hourly, team)] == [OK] * 3
    time.sleep(1.1)  # The short windows end.
    assert domain.count_allowed(burst) == 6
    assert (domain.count_allowed(burst, hourly), domain.count_allowed(team)) == (1, 1)


def test_zero_cost_check_of_a_new_identifier_is_denied_when_the_limiter_quota_is_full(
    tmp_path: Path,
) -> None:
    quota = '[[quotas]]\nbinding = "RATE_LIMITER"\nobjects_max = 1\n'
    with running_cluster(3, quota) as full, grpc.insecure_channel(full.hosts[1]) as channel:
        domain = Domain("d", full, channel, tmp_path / "limits.yaml")
        domain.policy("put", "D/user", "1000/1h")
        first, second = ("user", "a"), ("user", "b")
        # The cluster has room for only one user's counter. Zero-cost checks create no counters, so
        # both users are allowed.
        assert [domain.check(with_cost(0, one)).overall_code for one in (first, second)] == [OK, OK]
        for one in (first, second):
            domain.check(with_cost(10, one))
        assert [domain.check(with_cost(0, one)).overall_code for one in (first, second)] == [
            OK,
            OVER,
        ]
        with urlopen(f"{full.endpoints[1]}/metrics") as metrics:
            assert b"\ntallykeep_envoy_uncounted_total 1\n" in metrics.read()


def test_envoy_request_over_its_ip_limit_is_denied_whatever_other_descriptors_it_has(
    domain: Domain,
) -> None:
    domain.load(
        f"{{key: ip, {TWO_PER_HOUR}}}, {{key: any, rate_limit: {{unit: day, requests_per_unit: 999}}}}"
    )
    domain.policy("put", "D/slots", "5,concurrency")
    others = [
        [descriptor(("any", value)) for value in ("", "\0\t\x7f", "x" * 60_000, "*", "%", "..")],
        [descriptor(("any", str(number))) for number in range(200)],
        [descriptor(("unknown", "x"))] * 2000,
        [descriptor(*[("any", "x")] * 500), descriptor(), descriptor(("", ""))],
        [descriptor(("any", "x"))] * 3,
        [descriptor(("any", "x"), limit={"requests_per_unit": 1, "unit": 0})],
        [descriptor(("k" * 600, "\n"), limit={"requests_per_unit": 2**32 - 1, "unit": 6})],
        [descriptor(("any", "y"), hits_addend={"value": 2**64 - 1}, is_negative_hits=True)],
        [descriptor(("slots", "x"))],
    ]
    for number, more in enumerate(others):
        assert domain.count_allowed(descriptor(("ip", str(number))), *more) == 2, number
    # A request is denied if it has too many descriptors or too many bytes.
    assert domain.count_allowed(*[descriptor(("any", str(number))) for number in range(1001)]) == 0
    assert domain.count_allowed(*[descriptor(("unknown", "x" * 60_000))] * 20) == 0
    assert domain.count_allowed() == 6


def test_denied_envoy_request_gets_the_longest_retry_delay_of_its_exceeded_limits(
    domain: Domain,
) -> None:
    def read_retry_after_s(*descriptors: Any) -> int:
        """Derives Retry-After as Envoy does, from the limit with the fewest remaining requests."""
        response = domain.check(*descriptors)
        assert response.overall_code == OVER
        limited = [one for one in response.statuses if one.HasField("current_limit")]
        return int(min(limited, key=lambda one: one.limit_remaining).duration_until_reset.seconds)

    domain.policy("put", "D/short", "1/10m")
    domain.policy("put", "D/bucket", "24/24h,token-bucket")
    short, bucket = descriptor(("short", "a")), descriptor(("bucket", "a"))
    assert domain.check(short, with_cost(24, ("bucket", "a"))).overall_code == OK
    assert 3000 < read_retry_after_s(bucket) <= 3600
    assert 3000 < read_retry_after_s(short, bucket) <= 3600
    # The denied request is still charged, so the token bucket drops from 0 to -2. At one token per
    # hour, it takes four hours to reach the 2 tokens that a retry needs.
    assert 3 * 3600 < read_retry_after_s(with_cost(2, ("bucket", "a"))) <= 4 * 3600
    domain.terms("block", "D/short", "b", "--expires-in", "2h")
    assert 6000 < read_retry_after_s(descriptor(("short", "b"))) <= 7210
    domain.policy("put", "D/second", "1/1500ms")
    second = descriptor(("second", "a"))
    while (response := domain.check(second)).overall_code == OK:
        pass
    time.sleep(response.statuses[0].duration_until_reset.seconds)
    assert domain.check(second).overall_code == OK


def test_kuadrant_descriptor_with_two_limits_is_denied_once_either_is_exhausted(
    domain: Domain,
) -> None:
    domain.policy("put", "D/limit.all__1a=1", "3/1h")
    domain.policy("put", "D/limit.user__2b=1/user", "2/1h")

    def both(user: str) -> Any:
        return descriptor(("limit.all__1a", "1"), ("limit.user__2b", "1"), ("user", user))

    assert domain.count_allowed(both("a")) == 2
    service = KUADRANT_SERVICE.RateLimitServiceStub(domain.channel)
    request = {"domain": domain.name, "descriptors": [both("b")]}
    assert service.Reserve(KUADRANT.ReserveRequest(**request, amount=2)).code == OVER
    assert service.CheckRateLimit(RLS.RateLimitRequest(**request)).overall_code == OK
    assert domain.count_allowed(both("b")) == 1


def test_imported_envoy_wildcard_rules_are_matched_in_file_order(domain: Domain) -> None:
    pay = f"{{key: path, value: '/api/*/pay', {TWO_PER_HOUR}}}"
    free = "{key: path, value: '/api/*'}"
    rest = f"""{{key: path, value: '/files/*', share_threshold: true, {TWO_PER_HOUR}}},
      {{key: ip, value: a, descriptors: [{{key: path, rate_limit: {{unlimited: true}}}}]}},
      {{key: ip, descriptors: [{{key: path, {TWO_PER_HOUR}}}]}}"""
    domain.load(f"{pay}, {free}, {rest}")
    paths = ["/api/1/pay", "/api/2/pay", "/api/1", "/files/a", "/files/b"]
    assert [domain.count_allowed(descriptor(("path", path))) for path in paths] == [2, 2, 6, 2, 0]
    assert [domain.count_allowed(descriptor(("ip", ip), ("path", "/"))) for ip in "ab"] == [6, 2]
    assert domain.load(f"{free}, {pay}, {rest}") == [
        "~ D/path=%2Fapi%2F*  unlimited  (tried in another order)",
        "~ D/path=%2Fapi%2F*%2Fpay  2/1h  (tried in another order)",
    ]
    assert domain.count_allowed(descriptor(("path", "/api/1/pay"))) == 6
    assert "unlimited" in domain.policy("list")
    assert "limits  none" in domain.terms("show", "D/path=%2Fapi%2F*", "/api/1")


def test_policy_import_atomically_replaces_all_policies_of_an_envoy_domain(domain: Domain) -> None:
    def count_allowed() -> list[int]:
        entries = [("ip", "free"), ("ip", "blocked"), ("user", "a"), ("team", "a")]
        return [domain.count_allowed(descriptor(entry)) for entry in entries]

    domain.load(f"""{{key: ip, {TWO_PER_HOUR}}}, {{key: ip, value: free}}, {{key: user, {TWO_PER_HOUR}}},
      {{key: ip, value: blocked, rate_limit: {{unit: hour}}}}, {{key: team, {TWO_PER_HOUR}}}""")
    domain.terms("override", "D/ip", "paying", "1h=9")
    assert count_allowed() == [6, 0, 2, 2]
    new = f"""{{key: ip, {TWO_PER_HOUR}}}, {{key: user, rate_limit: {{unit: hour, requests_per_unit: 3}}}},
      {{key: team, rate_limit: {{unit: week, requests_per_unit: 3, name: t}}}}"""
    difference = [
        "= D/ip  2/1h  (terms kept: 1)",
        "~ D/user  2/1h -> 3/1h",
        "~ D/team  2/1h -> t=3/7days  (counts from zero)",
        "- D/ip=blocked  0/1h",
        "- D/ip=free  unlimited",
    ]
    assert domain.load(new, "--dry-run") == [*difference, "dry run: nothing was changed"]
    lossy = f"{new}, {{key: model, quota_mode: true, {TWO_PER_HOUR}}}"
    assert "D/model: quota_mode" in domain.load(lossy, code=1)[-2]
    many = ", ".join(f"{{key: ip, value: v{number}}}" for number in range(1001))
    assert "policies_full" in domain.load(many, "--dry-run", code=4)[-1]
    assert count_allowed() == [6, 0, 0, 0]
    assert domain.load(new) == difference
    assert count_allowed() == [2, 2, 1, 3]
    assert domain.load(new) == difference[:1]
    domain.load(lossy, "--allow-unsupported")
    assert domain.count_allowed(descriptor(("model", "a"))) == 2


def test_envoy_shadow_mode_disables_enforcement_of_only_its_own_limit(domain: Domain) -> None:
    domain.load(f"{{key: ip, shadow_mode: true, {TWO_PER_HOUR}}}, {{key: user, {TWO_PER_HOUR}}}")
    trial = descriptor(("ip", "a"))
    assert domain.count_allowed(trial) == 6
    assert domain.count_allowed(trial, descriptor(("user", "a"))) == 2
    domain.terms("block", "D/ip", "a")
    assert domain.count_allowed(trial) == 0


def test_customer_keeps_the_limit_of_their_plan_after_an_envoy_policy_import(
    domain: Domain,
) -> None:
    domain.load(f"{{key: user, {TWO_PER_HOUR}}}")
    domain.run("plans", "put", "D/user", "pro", "1h=4")
    domain.terms("plan", "D/user", "a", "pro")
    domain.load("{key: user, rate_limit: {unit: hour, requests_per_unit: 1}}")
    assert [domain.count_allowed(descriptor(("user", user))) for user in "ab"] == [4, 1]


def test_limits_stay_enforced_during_policy_imports(domain: Domain) -> None:
    files = [f"{{key: ip, value: '{value}', rate_limit: {{unit: hour}}}}" for value in ("a", "*")]
    domain.load(files[1])
    with ThreadPoolExecutor(1) as pool:
        imports = pool.submit(lambda: [domain.load(file) for file in files * 10])
        while not imports.done():
            assert domain.count_allowed(descriptor(("ip", "a"))) == 0
        imports.result()


def test_envoy_requests_over_a_limit_are_allowed_if_a_customer_override_makes_it_soft(
    domain: Domain,
) -> None:
    domain.load(f"""{{key: path, {TWO_PER_HOUR}, descriptors: [{{key: user, {TWO_PER_HOUR}}}]}},
      {{key: path, value: /open}}""")
    domain.terms("override", "D/path", "/health", "1h=soft")
    assert domain.count_allowed(descriptor(("path", "/health"))) == 6
    domain.terms("override", "D/path/user", "%2Fhealth/a", "1h=soft")
    assert domain.count_allowed(descriptor(("path", "/health"), ("user", "a"))) == 6
    assert "2 values" in domain.terms("override", "D/path/user", "/health/a", "1h=1", code=4)
    assert "D/path=%2Fopen" in domain.terms("override", "D/path", "/open", "1h=1", code=4)
    domain.terms("block", "D/path=%2Fopen", "all")
    assert domain.count_allowed(descriptor(("path", "/open"))) == 0
    assert "%2F" in domain.policy("put", "D/path=/login", "1/1h", code=4)
    # No Envoy descriptor can match this policy type. The policy is still accepted, because an
    # application may use it through the HTTP API.
    domain.policy("put", "D/v1/login", "1/1h")
    assert "no descriptor" in domain.terms("override", "D/v1/login", "a", "1h=soft")


# Gives each value of the `user` header its own LLM token budget.
BUDGET = """\
rate_limits:
  - actions: [{ request_headers: { header_name: user, descriptor_key: user } }]
    hits_addend: { number: 0 }
  - actions: [{ request_headers: { header_name: user, descriptor_key: user } }]
    hits_addend: { format: "%REQ(tokens)%" }
    apply_on_stream_done: true
"""


def replace_last_limits(domain: str, limits: str) -> tuple[str, str]:
    """Returns the change that gives the example's last route another domain and `rate_limits`."""
    last = r" +rate_limits:\n.*\n(?= +http_filters:)"
    return last, indent(f"domain: {domain}\n{limits}", " " * 30)


def test_envoy_returns_429_over_budget_even_if_the_user_header_is_huge_or_not_ascii(
    installed: InstalledCluster, setup: Setup
) -> None:
    installed.run("policy", "put", "ai/user", "1000/1h")
    change = replace_last_limits("ai", BUDGET)
    with running(EXAMPLES["envoy"], setup, change) as proxy:
        for user in ("a", "a\xff", "a\tb", "a" * 30_000):
            headers = {"user": user, "tokens": "600"}
            assert send_request(proxy.address, headers=headers).status == 200
            assert send_request(proxy.address, headers=headers).status == 200
            # Envoy reports a request's cost only after responding. Poll with zero-cost requests
            # until the cluster has charged both requests above.
            free = {"user": user, "tokens": "0"}
            wait_for(
                "the budget is spent",
                lambda h=free: send_request(proxy.address, headers=h).status == 429,
            )
            assert (
                3000 < int(send_request(proxy.address, headers=free).headers["Retry-After"]) <= 3600
            )


@pytest.mark.parametrize(
    "limits", [["tokens=10000/year,metered"], ["minute=10000/1m", "tokens=0/year,metered,soft"]]
)
def test_envoy_recipe_bills_each_served_response_and_no_denied_request(
    installed: InstalledCluster, setup: Setup, tmp_path: Path, limits: list[str]
) -> None:
    (recipe,) = code_blocks((ROOT / "docs/reference/envoy.md").read_text(), "yaml")
    type, source = f"{tmp_path.name}/masked_remote_address", next(SOURCES)
    installed.run("policy", "put", type, *limits)

    def read_bill() -> int:
        usage = installed.run("usage", "--type", type, "--format", "ndjson")
        return sum(row["total"] for row in map(json.loads, usage.splitlines()))

    with running(EXAMPLES["envoy"], setup, replace_last_limits(tmp_path.name, recipe)) as proxy:

        def generate() -> int:
            forged = {"X-Tokens": "1"}
            return send_request(proxy.address, "/tokens/3000", headers=forged, source=source).status

        for total in range(3000, 12_001, 3000):
            assert generate() == 200
            wait_for(f"{total} tokens are billed", lambda t=total: read_bill() == t)
        assert [generate(), generate()] == [429, 429]
        # Another visitor's report follows any that Envoy has sent for the denied requests.
        assert send_request(proxy.address, "/tokens/5", source=next(SOURCES)).status == 200
        wait_for("only served requests are billed", lambda: read_bill() == 12_005)


@pytest.mark.parametrize(
    ("blocked", "visitor", "neighbour"),
    [
        ("198.51.100.1", "198.51.100.1", "198.51.100.2"),
        ("::ffff:198.51.100.3", "198.51.100.3", "198.51.100.4"),
        ("2001:db8:b::7", "2001:db8:b::ffff:8", "2001:db8:b:1::7"),
        ("2001:db8:c:1::7", "2001:db8:c:1::8", "2001:db8:c::7"),
    ],
)
def test_block_of_an_address_stops_that_visitor_behind_the_envoy_example(
    installed: InstalledCluster, setup: Setup, blocked: str, visitor: str, neighbour: str
) -> None:
    with running(EXAMPLES["envoy"], setup, *BEHIND_OUTER["envoy"]) as proxy:

        def visit(address: str) -> set[int]:
            headers = {"X-Forwarded-For": address}
            paths = ["/", "/login"] * 3
            return {send_request(proxy.address, path, headers=headers).status for path in paths}

        for command, status in [(["block"], 429), (["remove", "--block"], 200)]:
            installed.run("terms", *command, EXAMPLES["envoy"].type, blocked)
            # This read waits until the node has applied the change.
            for endpoint in installed.endpoints:
                installed.run("policy", "list", "--endpoint", endpoint)
            assert (visit(visitor), visit(neighbour)) == ({status}, {200})


def test_envoy_example_counts_equivalent_login_urls_against_one_limit_per_client(
    proxies: dict[str, Proxy], client: Client
) -> None:
    paths = ["/login?a", "//login", "/a/../login", "/%6Cogin", "/login;a", "/login/", "/LOGIN"]
    statuses = [client(proxies["envoy"].address, path).status for path in paths * 3]
    assert statuses == [200] * 20 + [429]
    assert send_request(proxies["envoy"].address, "/login", source=next(SOURCES)).status == 200


def test_envoy_example_counts_an_ipv6_prefix_as_one_client(setup: Setup) -> None:
    # Loopback has only one IPv6 address, so make Envoy trust X-Forwarded-For, and simulate other
    # client addresses with that header.
    addresses = ["2001:db8::1", "2001:db8::ffff:2", "2001:db8:0:1::1", "192.0.2.1", "192.0.2.2"]
    with running(EXAMPLES["envoy"], setup, *BEHIND_OUTER["envoy"]) as proxy:
        responses = [
            send_request(proxy.address, headers={"X-Forwarded-For": one}) for one in addresses
        ]
    assert [one.headers["X-RateLimit-Remaining"] for one in responses] == [
        "99",
        "98",
        "99",
        "99",
        "99",
    ]
