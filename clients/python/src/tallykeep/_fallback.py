"""What decides if the cluster does not. docs/guide/clients.md has the rules. No I/O."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, TypeVar

from . import _loop
from ._checks import REQUESTS_MAX, Config, Cost, Valid, has_unknown_name
from ._counts import Counts, Held, Rule, Take
from ._quiet_log import QuietLog
from ._settings import Settings
from .errors import RequestError
from .results import Decision, LimitDecision

# Of types, and of identifiers with exceptions. Beyond it the oldest is forgotten.
REMEMBERED_MAX = 10_000

T = TypeVar("T")
Decided = TypeVar("Decided", Decision, LimitDecision)


def clock() -> tuple[int, int]:
    """Milliseconds of the monotonic clock, and the Unix time at which that was 0."""
    now_ns = time.monotonic_ns()
    return now_ns // 10**6, (time.time_ns() - now_ns) // 10**6


def hopeless(count: int = 0) -> Decision:
    """The refusal of a cost that no waiting helps, for ``count`` checks together or for one."""
    refusal = Decision(False, 0, sum(clock()), counted=False)
    return replace(refusal, results=(refusal,) * count)


class Fallback:
    """The fallback of one client. Threads may share it."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._policies: dict[str | None, Config] = {}
        self._exceptions: dict[tuple[str | None, str], list[Mapping[str, Any]]] = {}
        self._begin_anew()
        _loop.begin_anew_after_fork(self)

    def _begin_anew(self) -> None:
        """Has no counts, and a lock that nobody holds."""
        self._lock = threading.Lock()
        self._counts = Counts()
        self._log = QuietLog(logging.getLogger("tallykeep"), "checks without a decision")

    def learn(self, checks: Sequence[Valid], policies: Sequence[Mapping[str, Any]]) -> None:
        """Remembers the ``policies`` of the answer to these checks."""
        with self._lock:
            for check in checks if self._exceptions else ():
                if check.config is None:
                    self._exceptions.pop((check.type, check.identifier), None)
            listed: dict[tuple[str | None, str], list[Mapping[str, Any]]] = {}
            for one in policies:
                if one.get("identifier") is None:
                    _remember(self._policies, one["type"], one["limits"])
                else:
                    listed.setdefault((one["type"], one["identifier"]), []).append(one)
            for key, exceptions in listed.items():
                _remember(self._exceptions, key, exceptions)

    def decide(
        self, checks: Sequence[Valid], ttl_ms: int | None, reason: Exception
    ) -> tuple[Decision, list[Held] | None]:
        """Decides checks together; ``results`` has the decision of each. With ``ttl_ms``, what is
        allowed comes with what to :meth:`settle`.

        Raises:
            RequestError: a limit of concurrency needs a reservation.
        """
        self._log.add(f"{reason} (the fallback is {self._settings.fallback!r})")
        with self._lock:
            now_ms, epoch_ms = clock()
            takes = [self._takes(check, ttl_ms, now_ms + epoch_ms) for check in checks]
            flat = [take for each in takes for take in each or ()]
            is_too_costly = any(take.cost > take.rule.capacity > 0 for take in flat)
            if is_too_costly or any(self._is_misnamed(one, now_ms + epoch_ms) for one in checks):
                return hopeless(len(checks)), None
            if ttl_ms is None and any(take.rule.is_concurrency and take.cost for take in flat):
                message = "a limit of concurrency needs a reservation"
                raise RequestError(message, status=400, code="only_reserved")
            if self._settings.fallback == "local" and None not in takes:
                limits, held = self._counts.take(flat, now_ms, epoch_ms)
                rest = iter(limits)
                decided = [[next(rest) for _ in each or ()] for each in takes]
                results = [_of_limits(each, now_ms + epoch_ms) for each in decided]
            elif self._settings.fallback == "allow":
                results, held = [_of_limits([], now_ms + epoch_ms)] * len(checks), []
            else:
                refusal = Decision(False, 0, now_ms + epoch_ms + 1000, 1, counted=False)
                results, held = [refusal] * len(checks), []
            decision = replace(_strictest(results), limits=(), results=tuple(results))
            return decision, held if ttl_ms is not None and decision.allowed else None

    def settle(self, unsettled: list[Held], cost: Cost | None) -> None:
        """Sets what a reservation of the process has cost, once. None is what was reserved."""
        with self._lock:
            while unsettled:
                held = unsettled.pop()
                rule, reserved = held.take.rule, held.take.cost
                used = reserved if cost is None else rule.part(cost, reserved)
                self._counts.settle(held, 0 if rule.is_concurrency else used, clock()[0])

    def reset(self, type: str | None, identifier: str) -> None:
        """Deletes the counts of an identifier."""
        with self._lock:
            self._counts.reset(type, identifier)

    def _takes(self, check: Valid, ttl_ms: int | None, wall_ms: int) -> list[Take] | None:
        """None if the limits are not known."""
        config = check.config or self._policy(check, wall_ms)
        if config is None or check.cost is None:
            return None
        rules = [Rule(check.type, limit, ttl_ms or 0) for limit in config]
        return [Take(rule, check.identifier, rule.part(check.cost)) for rule in rules]

    def _is_misnamed(self, check: Valid, wall_ms: int) -> bool:
        """An exception may lack a name of its policy. A shadow policy does not tell its names."""
        limits = check.config is None and self._policy(check, wall_ms)
        policy = self._policies.get(check.type, ())
        return has_unknown_name(check.cost, [*limits, *policy]) if limits else False

    def _policy(self, check: Valid, wall_ms: int) -> Config | None:
        for exception in self._exceptions.get((check.type, check.identifier), ()):
            if wall_ms < (exception.get("expiresTime") or wall_ms + 1):
                limits: Config = exception["limits"]
                return limits
        return self._policies.get(check.type, self._settings.fallback_limits)


def _remember(known: dict[T, Any], key: T, value: object) -> None:
    known[key] = value
    if len(known) > REMEMBERED_MAX:
        del known[next(iter(known))]


def _of_limits(limits: list[LimitDecision], wall_ms: int) -> Decision:
    if not limits:
        return Decision(True, REQUESTS_MAX, wall_ms, counted=False)
    one, each = _strictest(limits), tuple(limits) if len(limits) > 1 else ()
    return Decision(
        one.allowed, one.remaining, one.reset_time_ms, one.retry_after_s, each, counted=False
    )


def _strictest(decisions: list[Decided]) -> Decided:
    """That with the longest wait, or else with the fewest requests left."""
    return min(decisions, key=lambda one: (-(one.retry_after_s or 0), one.remaining))
