"""The count in the process. docs/guide/clients.md has the rules. No I/O, and no clock."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from ._checks import Cost
from .results import LimitDecision

OWN_MAX = 100_000
# If the table is full, new identifiers share counts. The most shared counts, per limit and in all.
SHARED_PER_LIMIT = 16_384
SHARED_MAX = 100_000
# How often a full table is searched for counts that have ended.
SWEEP_MS = 1_000
_PERIOD_MS = {"day": 86_400_000, "week": 7 * 86_400_000, "month": 31 * 86_400_000}


class _Count(NamedTuple):
    used: int
    """In a token bucket, times the milliseconds of its window, so that refills are exact."""
    at_ms: int
    end_ms: int


class Rule:
    """One limit of one type."""

    def __init__(self, type: str | None, limit: Mapping[str, Any], ttl_ms: int) -> None:
        algorithm = limit.get("algorithm") or "fixed-window"
        window_ms = limit.get("windowMs") or _PERIOD_MS.get(limit.get("period") or "")
        self.name: str | None = limit.get("name")
        period = (limit.get("period"), limit.get("timeZone") or "UTC", limit.get("anchorDay") or 1)
        self.key = (type, self.name, algorithm, window_ms, period)
        self.is_bucket = algorithm == "token-bucket"
        self.is_concurrency = algorithm == "concurrency"
        self.window_ms: int = window_ms or ttl_ms
        self.requests: int = limit["requests"]
        self.capacity: int = self.requests and (limit.get("burst") or self.requests)
        self._unit = self.window_ms if self.is_bucket else 1

    def part(self, cost: Cost, default: int = 1) -> int:
        """What a cost counts in this limit."""
        if isinstance(cost, dict):
            return cost.get(self.name or "", default)
        return min(cost, 1) if self.is_concurrency else cost

    def add(self, count: _Count | None, cost: int, now_ms: int) -> _Count:
        """Returns `count` at the time `now_ms`, with the cost added."""
        if count is None:
            count = _Count(0, now_ms, now_ms + self.window_ms)
        if not self.is_bucket:
            return _Count(max(0, count.used + cost), now_ms, count.end_ms)
        refilled = max(0, count.used - (now_ms - count.at_ms) * self.requests)
        used = refilled + cost * self._unit
        return _Count(used, now_ms, now_ms + _ceil(used, max(1, self.requests)))

    def give_back(self, count: _Count, cost: int, since_ms: int, now_ms: int) -> _Count:
        """The count without a cost, except for what a bucket has refilled since it was added."""
        refilled = (now_ms - since_ms) * self.requests if self.is_bucket else 0
        surplus = max(0, cost * self._unit - refilled)
        return self.add(count._replace(used=count.used - surplus), 0, now_ms)

    def wait_ms(self, count: _Count, cost: int) -> int:
        """How long it takes until there is room for a cost; 0 if there is."""
        missing = count.used + (max(cost, 1) - self.capacity) * self._unit
        if missing <= 0:
            return 0
        if self.is_bucket:
            return _ceil(missing, self.requests) if self.requests else self.window_ms
        return count.end_ms - count.at_ms

    def decision(self, count: _Count, wait_ms: int, epoch_ms: int) -> LimitDecision:
        """``epoch_ms`` is the Unix time at which the clock of the counts was 0."""
        remaining = max(0, self.capacity - _ceil(count.used, self._unit))
        retry_after_s = _ceil(wait_ms, 1000) or None
        reset_ms = epoch_ms + count.end_ms
        return LimitDecision(
            self.name, self.capacity, not wait_ms, remaining, reset_ms, retry_after_s
        )


class Take(NamedTuple):
    """What a check wants of one of its limits."""

    rule: Rule
    identifier: str
    cost: int


class Held(NamedTuple):
    """A take, and where, when and until when it was counted."""

    take: Take
    slot: int
    at_ms: int
    end_ms: int


class Counts:
    """A table of counts for each limit. An identifier's own count has the hash of the identifier as
    its slot. Shared counts have negative slots. Not for several threads at once.
    """

    def __init__(self) -> None:
        self._seed = os.urandom(16)
        self._tables: dict[tuple[Any, ...], dict[int, _Count]] = {}
        self._own = 0
        self._shared = 0
        self._sweep_ms = 0

    def take(
        self, takes: Sequence[Take], now_ms: int, epoch_ms: int
    ) -> tuple[list[LimitDecision], list[Held]]:
        """Counts all, or none. Returns the decision of each, and what was counted."""
        self._sweep(now_ms)
        changed: dict[tuple[Any, int], _Count] = {}
        steps = []
        for take in takes:
            rule = take.rule
            slot, found = self._find(take, now_ms, len(changed))
            before = rule.add(found, 0, now_ms)
            current = changed.get((rule.key, slot or 0), before)
            after = rule.add(current, take.cost, now_ms)
            wait_ms = SWEEP_MS if slot is None else rule.wait_ms(current, take.cost)
            if take.cost and not wait_ms and slot is not None:
                changed[rule.key, slot] = after
            steps.append((Held(take, slot or 0, now_ms, after.end_ms), before, after, wait_ms))
        is_allowed = not any(wait_ms for *_, wait_ms in steps)
        if is_allowed:
            for (key, slot), count in changed.items():
                self._put(key, slot, count)
        decisions = [
            held.take.rule.decision(after if is_allowed else before, wait_ms, epoch_ms)
            for held, before, after, wait_ms in steps
        ]
        return decisions, [held for held, *_ in steps if is_allowed]

    def settle(self, held: Held, cost: int, now_ms: int) -> None:
        """Sets what a take has really cost."""
        rule, more = held.take.rule, cost - held.take.cost
        if more > 0:
            slot, count = self._find(held.take, now_ms, 0)
            if slot is not None:
                self._put(rule.key, slot, rule.add(count, more, now_ms))
            return
        count = self._tables.get(rule.key, {}).get(held.slot)
        # A later window has not counted it.
        if count is not None and (rule.is_bucket or count.end_ms == held.end_ms):
            self._put(rule.key, held.slot, rule.give_back(count, -more, held.at_ms, now_ms))

    def reset(self, type: str | None, identifier: str) -> None:
        """Deletes the identifier's own counts."""
        slot = self._hash(identifier)
        for key, table in self._tables.items():
            if key[0] == type and table.pop(slot, None):
                self._own -= 1

    def _hash(self, identifier: str) -> int:
        digest = hashlib.blake2b(identifier.encode(), digest_size=7, key=self._seed).digest()
        return int.from_bytes(digest)

    def _find(self, take: Take, now_ms: int, promised: int) -> tuple[int | None, _Count | None]:
        """Where to count, if there is room beside ``promised`` new counts; and the count so far."""
        table = self._tables.get(take.rule.key, {})
        own = self._hash(take.identifier)
        shared = -1 - own % SHARED_PER_LIMIT
        counts = (table.get(own), table.get(shared))
        count = next((one for one in counts if one and one.end_ms > now_ms), None)
        if own in table or self._own + promised < OWN_MAX:
            return own, count
        return shared if shared in table or self._shared + promised < SHARED_MAX else None, count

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


def _ceil(dividend: int, divisor: int) -> int:
    return -(-dividend // divisor)
