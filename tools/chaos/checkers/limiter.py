"""The checker of one limiter: is there an order of its calls that explains every response?

A limiter is a register with the operations check and reset. Limiters are independent of each other,
so each history is checked by itself (Herlihy and Wing, "Linearizability", 1990: locality). The search
is that of Wing and Gong ("Testing and Verifying Concurrent Objects", 1993) with Lowe's memory of what
was tried ("Testing for Linearizability", 2017): among the calls that no other pending call precedes
in real time it takes one after the other, as far as the model allows it.

Which window a check fell into is not guessed: `resetTime` less the window's length is its start. A
call of unknown outcome may take effect at any time after its beginning, or never.
"""

import dataclasses

from checkers.history import Outcome

# A cluster's clock may be so far from this machine's: it slews towards clocks that are within five
# seconds of the others' (docs/internals/time-and-retries.md).
CLOCK_TOLERANCE_S = 6.0
# Maximum number of states that a search visits before it reports `Undecided`.
STATES_MAX = 300_000

# The start of a window that a call of unknown outcome opened, until a response reveals it.
UNKNOWN_START = -1


class Undecided(Exception):
    """The search was given up; the message says where."""


@dataclasses.dataclass(frozen=True, slots=True)
class State:
    """The model's state: the open window, if any, and a lower bound on the cluster's clock."""

    # Admitted checks in the window; 0 if none is open.
    count: int
    # When it started, in the cluster's ms; UNKNOWN_START until a response reports it.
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
    # Admitted checks before this one.
    before: int = 0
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
                return f"an answer that no limiter gives: {_format_call(call)}"
            operation.allowed = allowed
            operation.before = limiter.requests - remaining - 1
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
        f" {call.outcome.value} {call.response if call.response is not None else call.why}"
    )


class _Search:
    def __init__(self, operations, unknown_checks, unknown_resets, limiter):
        self.operations = operations
        # Sorted start times. These calls differ only in their start, so the search always tries the
        # earliest.
        self.unknown_checks = unknown_checks
        self.unknown_resets = unknown_resets
        self.limiter = limiter
        began = [operation.began for operation in operations] + unknown_checks[:1]
        self.began = min(began, default=0.0)

    def run(self):
        every = (1 << len(self.operations)) - 1
        # (operations taken, as bits; unknown checks taken; unknown resets taken; state)
        first = (0, 0, 0, EMPTY)
        stack, seen, furthest = [first], {first}, first
        while stack:
            node = stack.pop()
            if node[0] == every:
                return None
            if node[0].bit_count() > furthest[0].bit_count():
                furthest = node
            for successor in self._successors(node):
                if successor not in seen:
                    seen.add(successor)
                    stack.append(successor)
            if len(seen) > STATES_MAX:
                raise Undecided(f"no answer after {STATES_MAX} states; {self._explain(furthest)}")
        return f"no order explains the answers; {self._explain(furthest)}"

    def _successors(self, node):
        """Returns the next search nodes. The most likely is last, so that it is tried first."""
        taken, checks, resets, state = node
        candidates, earliest_end = self._candidates(taken)
        found = []
        if resets < len(self.unknown_resets) and self.unknown_resets[resets] <= earliest_end:
            if state.count:
                found.append((taken, checks, resets + 1, State(0, UNKNOWN_START, state.clock_ms)))
        if checks < len(self.unknown_checks) and self.unknown_checks[checks] <= earliest_end:
            for after in self._unknown_check(state, earliest_end):
                found.append((taken, checks + 1, resets, after))
        for position in reversed(candidates):
            for after in self._apply(state, self.operations[position]):
                successor = (taken | 1 << position, checks, resets, after)
                if after == state and not self.operations[position].is_reset:
                    # A denial changes nothing, so linearizing it now loses no order. That is not
                    # true of a reset, which could have an effect later.
                    return [successor]
                found.append(successor)
        return found

    def _candidates(self, taken):
        """Returns the operations that may be linearized next, and the earliest of their ends."""
        candidates, earliest_end = [], float("inf")
        # The first that is not taken: all before it are.
        position = (~taken & (taken + 1)).bit_length() - 1
        while position < len(self.operations):
            operation = self.operations[position]
            if operation.began > earliest_end:
                break
            if not taken >> position & 1:
                candidates.append(position)
                earliest_end = min(earliest_end, operation.ended)
            position += 1
        return candidates, earliest_end

    def _apply(self, state, operation):
        """Yields the states after a completed operation, or none if its result is impossible
        now."""
        if operation.is_reset:
            # It is taken even where there is nothing to reset.
            yield State(0, UNKNOWN_START, state.clock_ms)
            return
        start_ms, limit = operation.start_ms, self.limiter.requests
        is_start_known = state.start_ms != UNKNOWN_START
        if state.count and (
            start_ms == state.start_ms or (not is_start_known and start_ms >= state.clock_ms)
        ):
            # In the open window.
            if operation.allowed and operation.before == state.count < limit:
                yield State(state.count + 1, start_ms, start_ms)
            elif not operation.allowed and state.count >= limit:
                yield State(state.count, start_ms, start_ms)
        if operation.allowed and operation.before == 0:
            # The first of a new window.
            if not state.count:
                if start_ms >= state.clock_ms:
                    yield State(1, start_ms, start_ms)
            elif self._may_have_ended(operation.ended):
                if start_ms >= state.clock_ms + self.limiter.window_ms:
                    yield State(1, start_ms, start_ms)

    def _unknown_check(self, state, until):
        """Yields the states after a check of unknown outcome that was applied before `until`."""
        if not state.count:
            yield State(1, UNKNOWN_START, state.clock_ms)
            return
        if state.count < self.limiter.requests:
            yield State(state.count + 1, state.start_ms, state.clock_ms)
        if self._may_have_ended(until):
            yield State(1, UNKNOWN_START, state.clock_ms + self.limiter.window_ms)

    def _may_have_ended(self, now):
        """Returns true if a window can have ended by `now`. A clock jump must not end one."""
        return now - self.began >= self.limiter.window_ms / 1000 - CLOCK_TOLERANCE_S

    def _explain(self, node):
        taken, checks, resets, state = node
        candidates, _ = self._candidates(taken)
        window = "no window" if not state.count else f"{state.count} counted since {state.start_ms}"
        lines = [
            f"limit {self.limiter.requests} in {self.limiter.window_ms} ms:"
            f" {taken.bit_count()} of {len(self.operations)} calls, {checks} of"
            f" {len(self.unknown_checks)} unknown checks and {resets} of"
            f" {len(self.unknown_resets)} unknown resets can be placed, which gives {window};"
            " none of these fits then:"
        ]
        lines += [_format_call(self.operations[position].call) for position in candidates[:6]]
        return "\n    ".join(lines)
