"""Decides checks if the cluster does not (docs/reference/client-behaviour.md). Does no I/O."""

import logging
import math
import threading
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from concurrent.futures import Future
from dataclasses import replace
from typing import NamedTuple, TypeVar

from . import _clock, _loop
from ._api import Json
from ._checks import REQUESTS_MAX, Config, Cost, ValidCheck, explain_unknown_name, log_invalid_cost
from ._counts import Claim, CountedClaim, Counts, Rule
from ._network import list_spellings
from ._policies import Policies, Stage
from ._reports import Reports, logger
from ._settings import Settings
from ._throttled_log import ThrottledLog
from .errors import RequestError
from .results import Decision, LimitDecision, Reason

# The longest wait that a denial states, because the cluster may be back at any moment.
RETRY_MS_MAX = 1_000
# "allow" returns the result in the section "Error Handling" of the guide to Durable Objects.
_ALLOWED_RESET_MS = 60_000
# A plain check is never released, so it keeps a concurrency slot for a reservation's default ttl.
_UNRESERVED_SLOT_MS = 60_000

# What the outage's warning says about a check.
_COUNTED = "allowed, and counted in this process"
_UNCOUNTED = "allowed without a count"
_EXHAUSTED = "denied by the count in this process"
_BLOCKED = "denied because the identifier is blocked"
_EXCLUDED = "denied because its limits cannot allow its cost"
_METERED = "denied because its limit is metered"
_BYPASSING = "denied because it has its own limits under a metered policy"
_UNKNOWN = (
    "denied because this client has not received its policy yet: "
    "set fallback_limit to count such checks in this process"
)
_DENIED = "denied because the fallback is 'deny'"

Decided = TypeVar("Decided", Decision, LimitDecision)


class Usage(NamedTuple):
    """An allowed check to bill, and the names of its metered limits if they are known."""

    check: ValidCheck
    names: list[str]
    time_ms: int
    after: Future[None] | None
    """If set, the check is billed only once this is done, and logged if this is cancelled."""


class Held(NamedTuple):
    """What a local reservation holds until it is settled."""

    entries: list[CountedClaim | Usage]
    names: set[str | None] | None = None
    """The limits that a commit may name, or None if a policy is unknown."""
    needs_names: bool = False
    """Whether metered limits were reserved with different costs, and so have different units."""
    ttl_ms: int = 0
    work_limits: frozenset[str | None] = frozenset()
    """The limits that count the work, not the request: metered ones, and those named by a cost."""
    has_named_cost: bool = False
    reserved_names: frozenset[str | None] = frozenset()
    """The limits that are known to be reserved, if only with 0."""


def read_clock() -> tuple[int, int]:
    """Returns the monotonic time, and the Unix time at which it was 0, both in milliseconds."""
    now_ns = int(_clock.monotonic() * 10**9)
    return now_ns // 10**6, (time.time_ns() - now_ns) // 10**6


def deny(reason: Reason, count: int = 0, wait_ms: int | None = None) -> Decision:
    """Returns a denial with ``count`` per-check results. Without ``wait_ms``, it is permanent."""
    reset_ms = sum(read_clock()) + (wait_ms or 0)
    denial = Decision(False, 0, reset_ms, wait_ms, counted=False, reason=reason)
    return replace(denial, results=(denial,) * count)


class Fallback:
    """The fallback of one client. Thread-safe."""

    def __init__(self, settings: Settings, reports: Reports) -> None:
        self._reports = reports
        self._settings = settings
        self._policies = Policies()
        self._reset_state()
        _loop.reset_after_fork(self)

    def _reset_state(self) -> None:
        """Resets to empty counters and an unlocked lock."""
        self._lock = threading.Lock()
        self._counts = Counts()
        self._logs: dict[str, ThrottledLog] = {}

    def cache_policies(
        self, decided: Iterable[tuple[ValidCheck, Decision]], policies: list[Json]
    ) -> None:
        """Caches the policies, plans, terms and blocks that the cluster applied to these checks."""
        with self._lock:
            self._policies.update(decided, policies, sum(read_clock()))

    def warn(self, reason: Exception, effect: str) -> None:
        """Logs that the cluster has returned no decision. Each effect is throttled separately, so
        that allowed checks do not hide denials.
        """
        log = self._logs.get(effect) or self._logs.setdefault(
            effect, ThrottledLog(logging.getLogger("tallykeep"), "checks without a decision")
        )
        log.add(f"{reason} ({effect})")

    def may_bill(self, check: ValidCheck) -> bool:
        """Returns false if the cluster is known to bill nothing for a check."""
        if check.config is not None:
            return False
        with self._lock:
            policy = self._policies.find_limits(check.type)
        if isinstance(check.cost, dict):
            return any(map(check.cost.get, check.cost if policy is None else _list_metered(policy)))
        return bool(check.cost and (policy is None or _list_metered(policy)))

    def decide(
        self,
        checks: Sequence[ValidCheck],
        ttl_ms: int | None,
        reason: Exception,
        report_after: Future[None] | None = None,
    ) -> tuple[Decision, Held | None]:
        """Decides checks atomically. ``results`` contains the decision for each. If ``ttl_ms`` is
        set and the checks are allowed, also returns the claims to pass to :meth:`settle`.

        With ``report_after``, the usage is billed once that is done, and logged if it is cancelled.
        """
        with self._lock:
            wall_ms = sum(read_clock())
            defined = [self._find_defined_limits(one) for one in checks]
            stages = [self._policies.find_stage(one, wall_ms) for one in checks]
            configs = list(map(self._find_applied_limits, checks, stages))
            slot_ms = ttl_ms or _UNRESERVED_SLOT_MS
            claims = [_build_claims(*one, slot_ms) for one in zip(checks, configs, strict=True)]
            blocked_ms = max(self._policies.measure_block_ms(one, wall_ms) for one in checks)
            refusal = self._explain_refusal(checks, configs)
        # This logs, and a log handler may call the client, so the lock must be free.
        waits_ms = {*map(self._rule_out, checks, defined, stages, claims)} - {0}
        is_blocked = blocked_ms > 0 and self._settings.fallback != "allow"
        if is_blocked:
            waits_ms.add(None if blocked_ms == math.inf else RETRY_MS_MAX)
        if waits_ms:
            self.warn(reason, _BLOCKED if is_blocked else _EXCLUDED)
            return deny("outage", len(checks), None if None in waits_ms else RETRY_MS_MAX), None
        if refusal is not None:
            self.warn(reason, refusal)
            return deny("outage", len(checks), RETRY_MS_MAX), None
        with self._lock:
            now_ms, epoch_ms = read_clock()
            if self._settings.fallback == "local":
                flat = [claim for each in claims for claim in each]
                limits, claimed = self._counts.try_count(flat, now_ms, epoch_ms)
                rest = iter(limits)
                decided = [[next(rest) for _ in each] for each in claims]
                results = [_combine_limits(each, now_ms + epoch_ms) for each in decided]
            else:
                allowed = Decision(True, 0, now_ms + epoch_ms + _ALLOWED_RESET_MS, counted=False)
                results, claimed = [allowed] * len(checks), []
        decision = replace(_strictest(results), limits=(), results=tuple(results))
        if not decision.allowed:
            self.warn(reason, _EXHAUSTED)
            return _shorten_denial(decision, now_ms + epoch_ms), None
        self.warn(reason, _COUNTED if claimed else _UNCOUNTED)
        usage: list[CountedClaim | Usage] = [
            Usage(check, _list_metered(limits or ()), now_ms + epoch_ms, report_after)
            for check, limits in zip(checks, defined, strict=True)
            if limits is None or _list_metered(limits)
        ]
        if ttl_ms is not None:
            return decision, _build_held([*claimed, *usage], checks, defined, ttl_ms)
        self.settle(Held(usage), None)
        return decision, None

    def settle(
        self, held: Held, cost: Cost | None, *, failed: bool = False, attached: bytes = b""
    ) -> None:
        """Records the real cost of a local reservation, once. Omitted limits keep their reserved
        cost, except for ``held.work_limits`` if the work has failed. Each charge that results
        carries the ``attached`` audit entry.

        Raises:
            RequestError: the cluster would reject the cost.
        """
        if isinstance(cost, dict) and held.names is not None and not cost.keys() <= held.names:
            names = [name for name in cost if name not in held.names]
            message = f"the cost names {names}: name reserved limits, or metered ones of one check"
            error = RequestError(message, status=400, code="unknown_limit")
            error._unknown_limits = names
            raise error
        if isinstance(cost, int) and cost > 0 and held.needs_names:
            message = "the cost must name its limits, which were reserved with different costs"
            raise RequestError(message, status=400, code="invalid_field")
        for index, held_entry in enumerate(held.entries):
            if attached and isinstance(held_entry, Usage):
                check = held_entry.check._replace(entry=attached)
                held.entries[index] = held_entry._replace(check=check)
        is_work_cost = isinstance(cost, int) and cost > 0 and held.has_named_cost
        if isinstance(cost, dict):
            unreserved = {name: cost[name] for name in cost if name not in held.reserved_names}
            usages = [one for one in held.entries if isinstance(one, Usage)]
            self._report_unreserved(usages, unreserved)
        while held.entries:
            entry = held.entries.pop()
            if isinstance(entry, Usage):
                self._report_reserved(entry, cost, failed=failed)
                continue
            rule = entry.claim.rule
            default = 0 if failed and rule.name in held.work_limits else entry.claim.cost
            used = default if cost is None else rule.cost_for_limit(cost, default)
            if is_work_cost and rule.name not in held.work_limits:
                used = entry.claim.cost
            with self._lock:
                self._counts.settle(entry, 0 if rule.is_concurrency else used, read_clock()[0])

    def _report_reserved(self, usage: Usage, cost: Cost | None, *, failed: bool) -> None:
        billed = _find_billed_cost(usage, cost, failed=failed)
        if usage.names or not isinstance(cost, dict) or not isinstance(billed, dict):
            self._report(usage, billed)
            return
        # The policy is unknown. Only a number reaches the limits that the commit does not name, and
        # it must not exceed the cost in any other.
        reserved = usage.check.cost
        common = min(reserved, *cost.values()) if isinstance(reserved, int) and not failed else 0
        self._report(usage, common)
        # The cluster must be able to reject one name without the others.
        for name, amount in billed.items():
            self._report(usage, {name: amount - common})

    def _report_unreserved(self, usages: list[Usage], cost: dict[str, int]) -> None:
        """Bills each limit to the one check that can have it. Each gets a charge of its own, so
        that the cluster bills the others even if it does not know one name.
        """
        # If its policy is unknown, a check with a plain number counts as having reserved any name.
        if not usages or any(not one.names and isinstance(one.check.cost, int) for one in usages):
            return
        for name, count in cost.items():
            owners = [one for one in usages if name in one.names or not one.names]
            if len(owners) == 1:
                self._report(owners[0], {name: count})
            else:
                message = "for %r of the type %r, did not bill %s, which several checks may have"
                check = usages[0].check
                logger.error(message, check.identifier, check.type, {name: count})

    def _report(self, usage: Usage, billed: Cost) -> None:
        self._reports.charge(usage.check, billed, usage.time_ms, usage.after)

    def renew(self, held: Held) -> int:
        """Keeps a local reservation's concurrency slots, and returns the milliseconds left."""
        with self._lock:
            for entry in held.entries:
                if isinstance(entry, CountedClaim) and entry.claim.rule.is_concurrency:
                    self._counts.renew(entry, read_clock()[0])
        return held.ttl_ms

    def reset(self, type: str | None, identifier: str, name: str | None) -> None:
        """Deletes the counters of an identifier, or only those of the limit ``name``."""
        with self._lock:
            for spelling in [identifier] if type is None else list_spellings(identifier):
                self._counts.reset(type, spelling, name)

    def _explain_refusal(
        self, checks: Sequence[ValidCheck], configs: list[Config | None]
    ) -> str | None:
        """Returns why the checks must wait for the cluster, or None if they may be decided here."""
        if self._settings.fallback != "local":
            return _DENIED if self._settings.fallback == "deny" else None
        for check, config in zip(checks, configs, strict=True):
            policy = self._policies.find_limits(check.type) or ()
            if check.config is not None and _list_metered(policy):
                return _BYPASSING
            # The cached terms or plan may be older than the policy, and so lack a new cap.
            if _consults_bounded_limit(check, config or ()) or _consults_bounded_limit(
                check, policy
            ):
                return _METERED
        return _UNKNOWN if None in configs else None

    def _rule_out(
        self, check: ValidCheck, defined: Config | None, stage: Stage, claims: list[Claim]
    ) -> int | None:
        """Returns 0 if the limits could allow the check. Otherwise returns its retry time in
        milliseconds, which is None unless the limits are only a guess or are about to change.
        """
        # A name that the policy lacks could not be billed, so it is denied even under "allow".
        is_allow = self._settings.fallback == "allow"
        limits = defined or (None if is_allow else self._settings.fallback_limits)
        source = "" if defined else " (in fallback_limit)"
        if limits is not None and (problem := explain_unknown_name(check.cost, limits)):
            log_invalid_cost([check], problem + source)
            return None if defined else RETRY_MS_MAX
        for rule, _, cost in claims:
            if max(cost, 1) > rule.capacity:
                if rule.capacity:
                    log_invalid_cost([check], _explain_excess(check, rule, cost) + source)
                return None if defined and "expiresTime" not in stage else RETRY_MS_MAX
        return 0

    def _find_defined_limits(self, check: ValidCheck) -> Config | None:
        """Returns the check's own limits, or else those of its policy if that is cached. Terms
        change neither their names nor which of them are metered.
        """
        return check.config or self._policies.find_limits(check.type)

    def _find_applied_limits(self, check: ValidCheck, stage: Stage) -> Config | None:
        """Returns the limits that decide a check, or None if they are unknown."""
        if self._settings.fallback == "allow":
            return ()
        plan = self._policies.find_limits(check.type, stage.get("plan"))
        limits = check.config or stage.get("limits") or plan
        return limits or self._find_defined_limits(check) or self._settings.fallback_limits


def _explain_excess(check: ValidCheck, rule: Rule, cost: int) -> str:
    limit = "the unnamed limit" if rule.name is None else f"the limit {rule.name!r}"
    problem = f"the cost {cost} exceeds {limit}, which allows {rule.capacity} at once"
    if isinstance(check.cost, dict):
        return problem
    return f"{problem}. A number applies to every limit: to apply it to one, pass {{name: cost}}"


def _build_claims(check: ValidCheck, config: Config | None, ttl_ms: int) -> list[Claim]:
    """Returns a check's claim for each limit that is neither soft nor metered."""
    if config is None or check.cost is None:
        return []
    counted = [limit for limit in config if not limit.get("soft") and not limit.get("metered")]
    rules = [Rule(check.type, limit, ttl_ms) for limit in counted]
    return [Claim(rule, check.identifier, rule.cost_for_limit(check.cost)) for rule in rules]


def _list_metered(config: Config) -> list[str]:
    return [limit["name"] for limit in config if limit.get("metered")]


def _consults_bounded_limit(check: ValidCheck, config: Config) -> bool:
    """Returns true if a metered limit could deny the check. The cluster lists such a limit as soft
    only if no cap can apply to it.
    """
    consulted = _list_consulted(check.cost, _list_metered(config))
    return any(limit.get("name") in consulted and not limit.get("soft") for limit in config)


# Rules 5 and 6 of docs/reference/counting.md.
def _list_consulted(cost: Cost | None, metered: list[str]) -> list[str]:
    if not isinstance(cost, dict):
        return metered
    named = [name for name in metered if name in cost]
    return [name for name in named if cost[name]] or named


def _build_held(
    entries: list[CountedClaim | Usage],
    checks: Sequence[ValidCheck],
    defined: list[Config | None],
    ttl_ms: int,
) -> Held:
    """Returns a reservation of ``entries``, with the rules for the cost of its commit."""
    names, metered_costs = set(), set()
    work_limits = {name for check in checks if isinstance(check.cost, dict) for name in check.cost}
    has_named_cost = bool(work_limits)
    for check, limits in zip(checks, defined, strict=True):
        for limit in limits or ():
            name = limit.get("name")
            cost = check.cost.get(name or "") if isinstance(check.cost, dict) else check.cost
            if not limit.get("metered"):
                names.add(name)
            elif cost is not None:
                names.add(name)
                work_limits.add(limit["name"])
                metered_costs.add(cost)
    owners = Counter(name for limits in defined for name in _list_metered(limits or ()))
    unique = {name for name, count in owners.items() if count == 1}
    return Held(
        entries,
        None if None in defined else names | unique,
        len(metered_costs) > 1,
        ttl_ms,
        frozenset(work_limits),
        has_named_cost,
        frozenset(names | work_limits),
    )


# Rule 13 of docs/reference/counting.md.
def _find_billed_cost(usage: Usage, cost: Cost | None, *, failed: bool) -> Cost:
    reserved = usage.check.cost or 0
    if failed:
        reserved = dict.fromkeys(reserved, 0) if isinstance(reserved, dict) else 0
    cost = reserved if cost is None else cost
    if isinstance(reserved, int):
        if isinstance(cost, int):
            return cost
        reserved = dict.fromkeys(usage.names or cost, reserved)
    # A commit of several checks may also name limits that only the other checks reserved.
    actual = reserved | cost if isinstance(cost, dict) else dict.fromkeys(reserved, cost)
    return {name: actual[name] for name in usage.names or reserved if name in reserved}


def _combine_limits(limits: list[LimitDecision], wall_ms: int) -> Decision:
    if not limits:
        return Decision(True, REQUESTS_MAX, wall_ms, counted=False)
    one, each = _strictest(limits), tuple(limits) if len(limits) > 1 else ()
    state = one.allowed, one.remaining, one.reset_time_ms, one.retry_after_ms
    return Decision(*state, each, counted=False, limit=one.limit, reason=one.reason)


def _shorten_denial(decision: Decided, wall_ms: int) -> Decided:
    """Caps the times in a denial and in all of its parts at ``RETRY_MS_MAX``."""
    if isinstance(decision, Decision):
        limits = tuple(_shorten_denial(one, wall_ms) for one in decision.limits)
        results = tuple(_shorten_denial(one, wall_ms) for one in decision.results)
        decision = replace(decision, limits=limits, results=results)
    reset_ms = min(decision.reset_time_ms, wall_ms + RETRY_MS_MAX)
    wait_ms = decision.retry_after_ms and min(decision.retry_after_ms, RETRY_MS_MAX)
    return replace(decision, reset_time_ms=reset_ms, retry_after_ms=wait_ms)


def _strictest(decisions: list[Decided]) -> Decided:
    """Returns the decision with the longest stated wait, or else with the fewest requests left."""
    return min(
        decisions, key=lambda one: (-min(one.retry_after_ms or 0, RETRY_MS_MAX), one.remaining)
    )
