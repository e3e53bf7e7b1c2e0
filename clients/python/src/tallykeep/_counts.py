"""In-process rate limit counters (docs/reference/client-behaviour.md). No I/O, and no clock."""

import hashlib
import secrets
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from ._checks import Cost, identify_window
from .results import LimitDecision

OWN_MAX = 100_000
# If the table is full, new identifiers share counters. These constants bound the number of shared
# counters, per limit and in total.
SHARED_PER_LIMIT = 16_384
SHARED_MAX = 100_000
# Minimum interval between two sweeps of a full table for expired counters.
SWEEP_MS = 1_000
_PERIOD_DAYS = {"day": 1, "week": 7, "month": 31, "year": 366}


class _Count(NamedTuple):
    used: int
    """Requests used. A token bucket stores requests times ``window_ms``, so refills are exact."""
    at_ms: int
    end_ms: int
    start_ms: int = 0
    """Identifies a window, whose end a concurrency limit postpones. 0 for a token bucket."""


class Rule:
    """The counting rule for one unmetered limit of one type."""

    def __init__(self, type: str | None, limit: Mapping[str, Any], ttl_ms: int) -> None:
        algorithm = limit.get("algorithm")
        # A newer cluster may list a kind of window whose length this client does not know.
        days = _PERIOD_DAYS.get(limit.get("period", ""), 1)
        window_ms = limit.get("windowMs") or days * 86_400_000
        self.name: str | None = limit.get("name")
        self.time_zone: str = limit.get("timeZone") or "UTC"
        # A window continues if only its time zone changes.
        self.key: tuple[Any, ...] = (type, self.name, identify_window({**limit, "timeZone": None}))
        self.is_bucket = algorithm == "token-bucket"
        self.is_concurrency = algorithm == "concurrency"
        self.window_ms: int = ttl_ms if self.is_concurrency else window_ms
        self.requests: int = limit["requests"]
        self.capacity: int = self.requests and (limit.get("burst") or self.requests)
        self._unit = self.window_ms if self.is_bucket else 1

    def cost_for_limit(self, cost: Cost, default: int = 1) -> int:
        """Returns the cost that applies to this limit, or ``default`` if ``cost`` omits it."""
        if isinstance(cost, dict):
            return cost.get(self.name or "", default)
        return min(cost, 1) if self.is_concurrency else cost

    def add(self, count: _Count | None, cost: int, now_ms: int) -> _Count:
        """Returns ``count`` advanced to ``now_ms``, with the cost added."""
        if count is None:
            count = _Count(0, now_ms, now_ms + self.window_ms, now_ms)
        elif self.is_concurrency and cost > 0:
            count = self.keep_slots(count, now_ms)
        if not self.is_bucket:
            return _Count(max(0, count.used + cost), now_ms, count.end_ms, count.start_ms)
        refilled = max(0, count.used - (now_ms - count.at_ms) * self.requests)
        used = refilled + cost * self._unit
        return _Count(used, now_ms, now_ms + _ceil_div(used, max(1, self.requests)))

    def keep_slots(self, count: _Count, now_ms: int) -> _Count:
        """Postpones the expiry of all concurrency slots. Sharing one expiry bounds the memory."""
        return count._replace(end_ms=max(count.end_ms, now_ms + self.window_ms))

    def refund(self, count: _Count, cost: int, since_ms: int, now_ms: int) -> _Count:
        """Returns ``count`` minus a cost, except for what a bucket refilled after ``since_ms``."""
        refilled = (now_ms - since_ms) * self.requests if self.is_bucket else 0
        surplus = max(0, cost * self._unit - refilled)
        return self.add(count._replace(used=count.used - surplus), 0, now_ms)

    def wait_ms(self, count: _Count, cost: int) -> int:
        """Returns how long to wait until the cost fits into the limit, or 0 if it fits now."""
        missing = count.used + (max(cost, 1) - self.capacity) * self._unit
        if missing <= 0:
            return 0
        if self.is_bucket:
            return _ceil_div(missing, self.requests) if self.requests else self.window_ms
        return count.end_ms - count.at_ms

    def decision(self, count: _Count, wait_ms: int, epoch_ms: int) -> LimitDecision:
        """Builds the decision. ``epoch_ms`` is the Unix time at which the counters' clock was 0."""
        remaining = max(0, self.capacity - _ceil_div(count.used, self._unit))
        reset_ms = epoch_ms + count.end_ms
        state = not wait_ms, remaining, reset_ms, wait_ms or None
        return LimitDecision(self.name, self.capacity, *state, reason="outage" if wait_ms else None)


class Claim(NamedTuple):
    """The cost that a check claims from one of its limits."""

    rule: Rule
    identifier: str
    cost: int


class CountedClaim(NamedTuple):
    """A claim that was counted, with its counter's slot, the time, and the start of the window."""

    claim: Claim
    slot: int
    at_ms: int
    start_ms: int


class Counts:
    """A table of counters for each limit. An identifier's own counter uses the identifier's hash as
    its slot. Shared counters have negative slots. Not thread-safe.
    """

    def __init__(self) -> None:
        self._seed = secrets.token_bytes(16)
        self._tables: dict[tuple[Any, ...], dict[int, _Count]] = {}
        self._own = 0
        self._shared = 0
        self._sweep_ms = 0

    def try_count(
        self, claims: Sequence[Claim], now_ms: int, epoch_ms: int
    ) -> tuple[list[LimitDecision], list[CountedClaim]]:
        """Counts all claims, or none. Returns the decision for each, and the counted claims."""
        self._sweep(now_ms)
        changed: dict[tuple[Any, int], _Count] = {}
        zones: dict[tuple[Any, str], str] = {}
        steps = []
        for claim in claims:
            rule = claim.rule
            # Limits in two time zones in one request keep two counts.
            if zones.setdefault((rule.key, claim.identifier), rule.time_zone) != rule.time_zone:
                rule.key += (rule.time_zone,)
            slot, found = self._find(claim, now_ms, len(changed))
            before = rule.add(found, 0, now_ms)
            current = changed.get((rule.key, slot or 0), before)
            after = rule.add(current, claim.cost, now_ms)
            wait_ms = SWEEP_MS if slot is None else rule.wait_ms(current, claim.cost)
            if claim.cost and not wait_ms and slot is not None:
                changed[rule.key, slot] = after
            counted = CountedClaim(claim, slot or 0, now_ms, after.start_ms)
            steps.append((counted, before, after, wait_ms))
        is_allowed = not any(wait_ms for *_, wait_ms in steps)
        if is_allowed:
            for (key, slot), count in changed.items():
                self._put(key, slot, count)
        decisions = [
            counted.claim.rule.decision(after if is_allowed else before, wait_ms, epoch_ms)
            for counted, before, after, wait_ms in steps
        ]
        return decisions, [counted for counted, *_ in steps if is_allowed]

    def settle(self, counted: CountedClaim, cost: int, now_ms: int) -> None:
        """Corrects a counted claim to its real cost."""
        rule, more = counted.claim.rule, cost - counted.claim.cost
        if more > 0:
            slot, count = self._find(counted.claim, now_ms, 0)
            if slot is not None:
                self._put(rule.key, slot, rule.add(count, more, now_ms))
            return
        count = self._tables.get(rule.key, {}).get(counted.slot)
        # Do not refund to a later window, which never counted the claim.
        if count is not None and count.start_ms == counted.start_ms:
            self._put(rule.key, counted.slot, rule.refund(count, -more, counted.at_ms, now_ms))

    def renew(self, counted: CountedClaim, now_ms: int) -> None:
        """Keeps the slots of a concurrency limit for another ttl, unless they have expired."""
        rule = counted.claim.rule
        count = self._tables.get(rule.key, {}).get(counted.slot)
        if count is not None and count.start_ms == counted.start_ms and now_ms < count.end_ms:
            self._put(rule.key, counted.slot, rule.keep_slots(count, now_ms))

    def reset(self, type: str | None, identifier: str, name: str | None) -> None:
        """Deletes the identifier's own counters, or only those of the limit ``name``."""
        slot = self._hash(identifier)
        for key, table in self._tables.items():
            if key[0] == type and name in (None, key[1]) and table.pop(slot, None):
                self._own -= 1

    def _hash(self, identifier: str) -> int:
        digest = hashlib.blake2b(identifier.encode(), digest_size=7, key=self._seed).digest()
        return int.from_bytes(digest)

    def _find(self, claim: Claim, now_ms: int, pending: int) -> tuple[int | None, _Count | None]:
        """Returns the slot (None if full, given ``pending`` new counters) and its current count."""
        table = self._tables.get(claim.rule.key, {})
        own = self._hash(claim.identifier)
        shared = -1 - own % SHARED_PER_LIMIT
        counts = (table.get(own), table.get(shared))
        count = next((one for one in counts if one and one.end_ms > now_ms), None)
        if own in table or self._own + pending < OWN_MAX:
            return own, count
        return shared if shared in table or self._shared + pending < SHARED_MAX else None, count

    def _put(self, key: tuple[Any, ...], slot: int, count: _Count) -> None:
        table = self._tables.setdefault(key, {})
        if slot not in table:
            self._own += slot >= 0
            self._shared += slot < 0
        table[slot] = count

    def _sweep(self, now_ms: int) -> None:
        if self._own < OWN_MAX or now_ms < self._sweep_ms:
            return
        self._sweep_ms = now_ms + SWEEP_MS
        tables, self._tables = self._tables, {}
        self._own = self._shared = 0
        for key, table in tables.items():
            for slot, count in table.items():
                if count.end_ms > now_ms:
                    self._put(key, slot, count)


def _ceil_div(dividend: int, divisor: int) -> int:
    return -(-dividend // divisor)
