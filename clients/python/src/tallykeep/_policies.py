"""Caches what the cluster's responses say about policies, terms and blocks. Does no I/O."""

import math
from collections.abc import Iterable, Mapping
from typing import Any, TypeVar

from ._api import Json
from ._checks import Config, ValidCheck
from .results import Decision

# Maximum number of cached policies and plans, of identifiers with terms, and of blocks. The oldest
# is evicted.
CACHED_MAX = 10_000

T = TypeVar("T")
Stage = Mapping[str, Any]


class Policies:
    """The cache of one client. Not thread-safe."""

    def __init__(self) -> None:
        # The elements of `policies`: by type and plan, and by type and identifier.
        self._policies: dict[tuple[str | None, str | None], Mapping[str, Any]] = {}
        self._stages: dict[tuple[str | None, str], list[Stage]] = {}
        # The Unix time at which each block ends, by type and identifier.
        self._block_ends_ms: dict[tuple[str | None, str], float] = {}

    def update(
        self, decided: Iterable[tuple[ValidCheck, Decision]], policies: list[Json], wall_ms: int
    ) -> None:
        """Learns from the cluster's decisions, and from the ``policies`` of their response."""
        for check, decision in decided:
            if decision.reason == "blocked":
                end_ms = wall_ms + (decision.retry_after_ms or math.inf)
                _put_bounded(self._block_ends_ms, (check.type, check.identifier), end_ms)
            elif self._block_ends_ms and (decision.allowed or check.config is None):
                self._block_ends_ms.pop((check.type, check.identifier), None)
            if self._stages and check.config is None:
                self._stages.pop((check.type, check.identifier), None)
        listed: dict[tuple[str | None, str], list[Stage]] = {}
        for one in policies:
            if one.get("identifier") is None:
                _put_bounded(self._policies, (one["type"], one.get("plan")), one)
                continue
            key = one["type"], one["identifier"]
            if _is_block(one):
                _put_bounded(self._block_ends_ms, key, one.get("expiresTime", math.inf))
                one = one | {"limits": None}
            listed.setdefault(key, []).append(one)
        for key, stages in listed.items():
            _put_bounded(self._stages, key, stages)

    def find_limits(self, type: str | None, plan: str | None = None) -> Config | None:
        """Returns the limits of a policy or of one of its plans, if they are cached."""
        return self._policies.get((type, plan), {}).get("limits")

    def find_stage(self, check: ValidCheck, wall_ms: int) -> Stage:
        """Returns the terms that apply to a check. They are empty if none are cached."""
        stages = () if check.config else self._stages.get((check.type, check.identifier), ())
        return next((one for one in stages if wall_ms < one.get("expiresTime", math.inf)), {})

    def measure_block_ms(self, check: ValidCheck, wall_ms: int) -> float:
        """Returns how long the check's identifier stays blocked, which may be 0 or infinite."""
        return max(0, self._block_ends_ms.get((check.type, check.identifier), 0) - wall_ms)


def _is_block(stage: Stage) -> bool:
    """The cluster lists a block as a single unnamed limit of 0 requests a second."""
    match stage.get("limits"):
        case [{"requests": 0, "windowMs": 1_000} as limit]:
            return not any(map(limit.get, ("name", "metered", "soft")))
    return False


def _put_bounded(cache: dict[T, Any], key: T, value: object) -> None:
    cache[key] = value
    if len(cache) > CACHED_MAX:
        del cache[next(iter(cache))]
