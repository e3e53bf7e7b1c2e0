"""Checks that the history of one limiter is linearizable.

A limiter is a register with the operations check and reset. Limiters are independent, so each
history is checked separately (locality; Herlihy and Wing, "Linearizability", 1990). The search
follows Wing and Gong ("Testing and Verifying Concurrent Objects", 1993), with Lowe's memoization of
visited states ("Testing for Linearizability", 2017). It looks for an order of the calls that
respects real time and explains every response.

A response identifies its window, which starts at `resetTime` minus the window's length. A call with
an unknown outcome may take effect at any time after it was sent, or never."""

import dataclasses

from checkers.history import Outcome

# How far the cluster's clock may drift from this machine's. A wrong node clock can shift the
# cluster's clock by up to five seconds (docs/internals/time-and-retries.md). The sixth second is a
# safety margin.
CLOCK_TOLERANCE_S = 6.0
# Maximum number of states that a search visits before it reports `Undecided`.
STATES_MAX = 300_000

# A placeholder for a window's start time, used when the call that opened the window got no
# response.
UNKNOWN_START = -1


class Undecided(Exception):
    """The search exceeded `STATES_MAX`. The message describes how far it got."""


@dataclasses.dataclass(frozen=True, slots=True)
class State:
    """The model's state: the open window, if any, and a lower bound on the cluster's clock."""

    # The number of checks allowed in the open window, or 0 if no window is open.
    count: int
    # The window's start in cluster time, or UNKNOWN_START until a response reports it.
    start_ms: int
    # A lower bound on the cluster's clock, which never goes back.
    clock_ms: int


EMPTY = State(0, UNKNOWN_START, 0)


@dataclasses.dataclass(slots=True)
class _Operation:
    """A completed call, in the form that the model uses."""

    call: object
    began: float
    ended: float
    is_reset: bool = False
    allowed: bool = False
    # The number of checks that were allowed earlier in the same window.
    count_before: int = 0
    start_ms: int = 0


def violation(calls, limiter):
    """Describes why the calls of one limiter are not linearizable, or returns None if they are.

    Raises `Undecided` if the search exceeds `STATES_MAX`."""
    operations, unknown_checks, unknown_resets = [], [], []
    for call in calls:
        if call.outcome is Outcome.FAILED:
            continue
        if call.outcome is Outcome.UNKNOWN:
            (unknown_resets if call.kind == "reset" else unknown_checks).append(call.began)
            continue
        operation = _Operation(call, call.began, call.ended)
        if call.kind == "reset":
            operation.is_reset = True
        else:
            allowed, remaining, reset_ms = call.response
            if not 0 <= remaining < max(limiter.requests, 1) or (remaining and not allowed):
                return f"impossible response: {_format_call(call)}"
            operation.allowed = allowed
            operation.count_before = limiter.requests - remaining - 1
            operation.start_ms = reset_ms - limiter.window_ms
        operations.append(operation)
    operations.sort(key=lambda operation: operation.began)
    return (
        _find_overdue_window(operations, limiter)
        or _Search(operations, sorted(unknown_checks), sorted(unknown_resets), limiter).run()
    )


def _find_overdue_window(operations, limiter):
    """Describes a window that was still open long after its end, or returns None."""
    first = {}
    for operation in operations:
        if not operation.is_reset:
            seen = first.get(operation.start_ms, operation.ended)
            first[operation.start_ms] = min(seen, operation.ended)
    longest_s = limiter.window_ms / 1000 + CLOCK_TOLERANCE_S
    for operation in operations:
        if not operation.is_reset:
            age_s = operation.began - first[operation.start_ms]
            if age_s > longest_s:
                return (
                    f"a window of {limiter.window_ms} ms was still open after {age_s:.1f} s:"
                    f" {_format_call(operation.call)}"
                )
    return None


def _format_call(call):
    """Formats a call for an error message."""
    return (
        f"{call.kind} of {call.key} at node {call.node}, {call.began:.4f} to {call.ended:.4f}:"
        f" {call.outcome.value} {call.response if call.response is not None else call.reason}"
    )


class _Search:
    def __init__(self, operations, unknown_checks, unknown_resets, limiter):
        self.operations = operations
        # For calls with unknown outcomes, only the start times are kept, in sorted order. Two such
        # calls of the same kind have the same effect, so the search always tries the earlier one.
        self.unknown_checks = unknown_checks
        self.unknown_resets = unknown_resets
        self.limiter = limiter
        began = [operation.began for operation in operations] + unknown_checks[:1]
        self.began = min(began, default=0.0)

    def run(self):
        all_linearized = (1 << len(self.operations)) - 1
        # A search node is a tuple: (bit set of the linearized operations, number of unknown checks
        # applied, number of unknown resets applied, model state).
        first = (0, 0, 0, EMPTY)
        stack, seen, furthest = [first], {first}, first
        while stack:
            node = stack.pop()
            if node[0] == all_linearized:
                return None
            if node[0].bit_count() > furthest[0].bit_count():
                furthest = node
            for successor in self._successors(node):
                if successor not in seen:
                    seen.add(successor)
                    stack.append(successor)
            if len(seen) > STATES_MAX:
                raise Undecided(f"no verdict after {STATES_MAX} states; {self._explain(furthest)}")
        return f"no order explains the responses; {self._explain(furthest)}"

    def _successors(self, node):
        """Returns the next search nodes. The most promising is last, so `run` pops it first."""
        linearized, checks, resets, state = node
        candidates, earliest_end = self._candidates(linearized)
        found = []
        if resets < len(self.unknown_resets) and self.unknown_resets[resets] <= earliest_end:
            if state.count:
                found.append(
                    (linearized, checks, resets + 1, State(0, UNKNOWN_START, state.clock_ms))
                )
        if checks < len(self.unknown_checks) and self.unknown_checks[checks] <= earliest_end:
            for after in self._unknown_check(state, earliest_end):
                found.append((linearized, checks + 1, resets, after))
        for position in reversed(candidates):
            for after in self._apply(state, self.operations[position]):
                successor = (linearized | 1 << position, checks, resets, after)
                if after == state and not self.operations[position].is_reset:
                    # This is a denied check. It never changes the state, so the search can
                    # linearize it now without trying other orders.
                    return [successor]
                found.append(successor)
        return found

    def _candidates(self, linearized):
        """Returns the indices of the operations that can go next, and their earliest end time."""
        candidates, earliest_end = [], float("inf")
        # Start at the lowest clear bit, which is the first operation not yet linearized.
        position = (~linearized & (linearized + 1)).bit_length() - 1
        while position < len(self.operations):
            operation = self.operations[position]
            if operation.began > earliest_end:
                break
            if not linearized >> position & 1:
                candidates.append(position)
                earliest_end = min(earliest_end, operation.ended)
            position += 1
        return candidates, earliest_end

    def _apply(self, state, operation):
        """Yields each model state that can follow `operation`, given its recorded response.

        Yields nothing if that response is impossible in `state`."""
        if operation.is_reset:
            # A reset succeeds even if no window is open.
            yield State(0, UNKNOWN_START, state.clock_ms)
            return
        start_ms, limit = operation.start_ms, self.limiter.requests
        is_start_known = state.start_ms != UNKNOWN_START
        if state.count and (
            start_ms == state.start_ms or (not is_start_known and start_ms >= state.clock_ms)
        ):
            # The check belongs to the open window.
            if operation.allowed and operation.count_before == state.count < limit:
                yield State(state.count + 1, start_ms, start_ms)
            elif not operation.allowed and state.count >= limit:
                yield State(state.count, start_ms, start_ms)
        if operation.allowed and operation.count_before == 0:
            # The check may have opened a new window.
            if not state.count:
                if start_ms >= state.clock_ms:
                    yield State(1, start_ms, start_ms)
            elif self._may_have_ended(operation.ended):
                if start_ms >= state.clock_ms + self.limiter.window_ms:
                    yield State(1, start_ms, start_ms)

    def _unknown_check(self, state, until):
        """Yields each state that could result from applying a check whose outcome is unknown.

        `until` is the latest local time at which the check could have been applied."""
        if not state.count:
            yield State(1, UNKNOWN_START, state.clock_ms)
            return
        if state.count < self.limiter.requests:
            yield State(state.count + 1, state.start_ms, state.clock_ms)
        if self._may_have_ended(until):
            yield State(1, UNKNOWN_START, state.clock_ms + self.limiter.window_ms)

    def _may_have_ended(self, now):
        """Returns true if enough real time has passed by `now` for a rate limit window to expire.

        This uses the local clock, in order to catch windows that end early because the cluster's
        clock jumped."""
        return now - self.began >= self.limiter.window_ms / 1000 - CLOCK_TOLERANCE_S

    def _explain(self, node):
        linearized, checks, resets, state = node
        candidates, _ = self._candidates(linearized)
        window = "no window" if not state.count else f"{state.count} counted since {state.start_ms}"
        lines = [
            f"limit {self.limiter.requests} in {self.limiter.window_ms} ms:"
            f" {linearized.bit_count()} of {len(self.operations)} calls, {checks} of"
            f" {len(self.unknown_checks)} unknown checks and {resets} of"
            f" {len(self.unknown_resets)} unknown resets can be placed, which gives {window};"
            " none of these calls can come next:"
        ]
        lines += [_format_call(self.operations[position].call) for position in candidates[:6]]
        return "\n    ".join(lines)
