"""Tests that the limiter checker accepts valid histories and detects planted violations."""

import random
import unittest

from checkers import limiter
from checkers.history import Call, Limiter, Outcome
from checkers.limiter import violation

HOUR_MS = 3_600_000
START_MS = 1_800_000_000_000


def check(began, ended, remaining, start=START_MS, node=1, window_ms=HOUR_MS):
    """Returns a completed check, which was denied if `remaining` is None and allowed otherwise."""
    response = (remaining is not None, remaining or 0, start + window_ms)
    return Call("check", "k", node, began, ended, Outcome.DONE, response)


def reset(began, ended):
    return Call("reset", "k", 1, began, ended, Outcome.DONE)


def unknown(kind, began, ended=99.0):
    return Call(kind, "k", 1, began, ended, Outcome.UNKNOWN, reason="broken connection")


def failed(kind, began, ended):
    return Call(kind, "k", 1, began, ended, Outcome.FAILED, reason="no_leader")


class ValidHistories(unittest.TestCase):
    def assert_valid(self, calls, requests=3, window_ms=HOUR_MS):
        self.assertIsNone(violation(calls, Limiter(requests, window_ms)))

    def test_checker_accepts_a_history_with_no_calls(self):
        self.assert_valid([])

    def test_checker_accepts_sequential_checks_that_are_allowed_up_to_the_limit_then_denied(self):
        self.assert_valid(
            [check(i, i + 0.5, remaining) for i, remaining in enumerate([2, 1, 0, None, None])]
        )

    def test_checker_accepts_concurrent_checks_that_are_counted_out_of_sending_order(self):
        self.assert_valid([check(0, 9, None), check(1, 9, 0), check(2, 9, 2), check(3, 9, 1)])

    def test_checker_accepts_a_new_rate_limit_window_after_a_reset(self):
        self.assert_valid([check(0, 1, 2), reset(2, 3), check(4, 5, 2, START_MS + 4000)])

    def test_checker_accepts_a_concurrent_reset_that_takes_effect_between_two_checks(self):
        self.assert_valid([reset(0, 9), check(1, 2, 2), check(3, 4, 2, START_MS + 3)])

    def test_checker_accepts_a_window_that_starts_in_the_same_millisecond_as_a_reset(self):
        self.assert_valid([check(0, 9, 2), reset(0, 9), check(0, 9, 2)])

    def test_checker_accepts_a_history_in_which_failed_calls_leave_the_count_unchanged(self):
        self.assert_valid(
            [check(0, 1, 2), failed("check", 2, 3), failed("reset", 2, 3), check(4, 5, 1)]
        )

    def test_checker_accepts_a_count_that_includes_a_check_that_got_no_response(self):
        self.assert_valid([check(0, 1, 2), unknown("check", 2), check(3, 4, 0)])

    def test_checker_accepts_a_count_that_excludes_a_check_that_got_no_response(self):
        self.assert_valid([check(0, 1, 2), unknown("check", 2), check(3, 4, 1)])

    def test_checker_accepts_a_check_that_is_counted_after_its_client_timed_out(self):
        self.assert_valid([unknown("check", 0, 1), check(2, 3, 2), check(4, 5, 0)])

    def test_checker_accepts_a_first_window_opened_by_a_check_that_got_no_response(self):
        self.assert_valid([unknown("check", 0), check(1, 2, 1), check(3, 4, 0)])

    def test_checker_accepts_an_unanswered_reset_that_takes_effect_after_a_later_check(self):
        self.assert_valid(
            [check(0, 1, 2), unknown("reset", 2), check(3, 4, 1), check(5, 6, 2, START_MS + 5)]
        )

    def test_checker_accepts_a_new_window_after_a_reset_and_a_check_that_got_no_response(self):
        self.assert_valid(
            [check(0, 1, 2), unknown("reset", 2), unknown("check", 2), check(3, 4, 1, START_MS + 9)]
        )

    def test_checker_accepts_a_new_rate_limit_window_after_the_previous_window_expires(self):
        calls = [check(0, 0.1, 0, window_ms=200), check(0.1, 0.15, None, window_ms=200)]
        calls += [check(0.2, 0.3, 0, START_MS + 200, window_ms=200)]
        self.assert_valid(calls, requests=1, window_ms=200)

    def test_checker_accepts_a_second_window_opened_by_a_check_that_got_no_response(self):
        calls = [check(0, 0.1, 0, window_ms=200), unknown("check", 0.2)]
        calls += [check(0.3, 0.4, None, START_MS + 250, window_ms=200)]
        self.assert_valid(calls, requests=1, window_ms=200)

    def test_checker_accepts_random_histories_of_a_correct_rate_limiter(self):
        for seed in range(300):
            requests = random.Random(seed).choice([1, 2, 5, 1000])
            calls = simulate_history(seed, requests)
            self.assertIsNone(violation(calls, Limiter(requests, HOUR_MS)), f"seed {seed}")


class InvalidHistories(unittest.TestCase):
    def assert_violation(self, calls, requests=3, window_ms=HOUR_MS, message="no order"):
        self.assertIn(
            message, violation(calls, Limiter(requests, window_ms)) or "no violation was reported"
        )

    def test_checker_detects_a_request_that_is_allowed_above_the_limit(self):
        self.assert_violation(
            [check(i, i + 0.5, remaining) for i, remaining in enumerate([2, 1, 0, 0])]
        )

    def test_checker_detects_an_allowed_check_that_leaves_the_full_limit_remaining(self):
        self.assert_violation([check(0, 1, 3)], message="impossible response")

    def test_checker_detects_two_allowed_checks_that_return_the_same_remaining_count(self):
        self.assert_violation([check(0, 9, 2), check(0, 9, 1), check(0, 9, 1)])

    def test_checker_detects_a_lost_counter_update(self):
        self.assert_violation([check(0, 1, 2), check(2, 3, 1), check(4, 5, 1)])

    def test_checker_detects_a_count_that_increases_without_a_request(self):
        self.assert_violation([check(0, 1, 2), check(2, 3, 0)])

    def test_checker_detects_a_check_that_is_counted_twice(self):
        self.assert_violation(
            [
                check(0, 1, 2),
                unknown("check", 2),
                check(3, 4, 0),
                check(5, 6, None),
                check(7, 8, None),
            ],
            requests=4,
        )

    def test_checker_detects_a_request_that_is_denied_below_the_limit(self):
        self.assert_violation([check(0, 1, 2), check(2, 3, None)])

    def test_checker_detects_a_denial_of_the_first_request_after_a_reset(self):
        calls = [check(0, 1, 0), check(1.1, 1.2, None), reset(2, 3), check(4, 5, None, node=2)]
        self.assert_violation(calls, requests=1)

    def test_checker_detects_a_count_that_an_acknowledged_reset_did_not_clear(self):
        self.assert_violation([check(0, 1, 2), reset(2, 3), check(4, 5, 1)])

    def test_checker_detects_a_counter_reset_that_no_client_requested(self):
        self.assert_violation([check(0, 1, 2), check(2, 3, 2, START_MS + 2000)])

    def test_checker_detects_a_check_that_was_counted_despite_an_error_response(self):
        self.assert_violation([check(0, 1, 2), failed("check", 2, 3), check(4, 5, 0)])

    def test_checker_detects_a_reset_that_took_effect_despite_an_error_response(self):
        self.assert_violation(
            [check(0, 1, 2), failed("reset", 2, 3), check(4, 5, 2, START_MS + 4000)]
        )

    def test_checker_detects_sequential_checks_that_are_counted_in_reverse_order(self):
        self.assert_violation([check(0, 1, 1), check(2, 3, 2)])

    def test_checker_detects_a_window_that_starts_earlier_than_the_previous_window(self):
        self.assert_violation([check(0, 1, 2), reset(2, 3), check(4, 5, 2, START_MS - 1)])

    def test_checker_detects_a_rate_limit_window_that_a_clock_jump_ends_early(self):
        self.assert_violation([check(0, 1, 0), check(2, 3, 0, START_MS + HOUR_MS)], requests=1)

    def test_checker_detects_a_rate_limit_window_that_stays_open_past_its_end(self):
        calls = [check(0, 0.1, 0, window_ms=200), check(9, 9.1, None, window_ms=200)]
        self.assert_violation(calls, requests=1, window_ms=200, message="still open")

    def test_checker_detects_overlapping_rate_limit_windows(self):
        calls = [check(0, 0.1, 0, window_ms=200), check(0.2, 0.3, 0, START_MS + 199, window_ms=200)]
        self.assert_violation(calls, requests=1, window_ms=200)

    def test_wrong_count_planted_in_random_histories_is_detected(self):
        """Plants an off-by-one error in one response's `remaining`, in each valid history."""
        detected = tried = 0
        for seed in range(200):
            calls = simulate_history(seed, 1000, unknown_share=0)
            admitted = [call for call in calls if call.kind == "check" and call.response[0]]
            if len(admitted) < 3:
                continue
            tried += 1
            call = random.Random(seed).choice(admitted)
            allowed, remaining, end = call.response
            call.response = (allowed, remaining - 1 if remaining else 1, end)
            detected += violation(calls, Limiter(1000, HOUR_MS)) is not None
        self.assertGreater(tried, 150)
        self.assertEqual(detected, tried)

    def test_checker_raises_an_undecided_error_if_its_search_visits_too_many_states(self):
        original_max, limiter.STATES_MAX = limiter.STATES_MAX, 10
        self.addCleanup(setattr, limiter, "STATES_MAX", original_max)
        calls = [unknown("check", 0) for _ in range(30)] + [check(1, 2, 0)]
        with self.assertRaises(limiter.Undecided):
            violation(calls, Limiter(50, HOUR_MS))


def simulate_history(seed, requests, unknown_share=0.1):
    """Returns a random history of a correct limiter, which applies each call atomically."""
    rng = random.Random(seed)
    moments = []
    for _ in range(5):
        now = rng.random()
        for _ in range(12):
            began = now
            at = began + rng.expovariate(3)
            now = at + rng.expovariate(3)
            kind = "reset" if rng.random() < 0.08 else "check"
            moments.append((at, kind, began, now, rng.random() < unknown_share))
    calls, count, start = [], 0, 0
    for at, kind, began, ended, is_lost in sorted(moments):
        if kind == "reset":
            count = 0
            calls.append(unknown("reset", began, ended) if is_lost else reset(began, ended))
            continue
        if is_lost and rng.random() < 0.5:
            calls.append(unknown("check", began, ended))
            continue
        if count == 0:
            start = START_MS + round(at * 1000)
        remaining = requests - count - 1 if count < requests else None
        count = min(count + 1, requests)
        calls.append(
            unknown("check", began, ended) if is_lost else check(began, ended, remaining, start)
        )
    return calls
