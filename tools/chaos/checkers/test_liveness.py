"""Tests the liveness checker."""

import unittest

from checkers.history import Call, Outcome
from checkers.liveness import TERMS_MAX, interruptions, violations

BEGAN, ENDED = 10, 40


def calls(node, seconds, kind="log", outcome=Outcome.DONE):
    return [Call(kind, "k", node, second - 0.1, second, outcome, None) for second in seconds]


def check_liveness(node_2_calls, terms=1, healthy=(1, 2)):
    return violations(calls(1, range(50)) + node_2_calls, healthy, BEGAN, ENDED, terms)


class Liveness(unittest.TestCase):
    def test_checker_accepts_a_five_second_pause_in_writes_during_a_fault(self):
        self.assertEqual(check_liveness(calls(2, range(15, 50))), [])

    def test_checker_detects_a_healthy_node_that_accepts_no_writes_throughout_a_fault(self):
        (found,) = check_liveness(calls(2, [*range(BEGAN), *range(ENDED + 1, 50)]))
        self.assertIn("node 2, of a healthy majority, accepted no write for 30.0 s", found)

    def test_checker_detects_a_healthy_node_that_stops_accepting_writes_midway_in_a_fault(self):
        (found,) = check_liveness(calls(2, range(20)))
        self.assertIn("21.0 s", found)

    def test_checker_detects_a_write_outage_if_a_node_has_only_reads_and_failed_writes(self):
        for other in (
            {"kind": "query"},
            {"outcome": Outcome.FAILED},
            {"outcome": Outcome.UNKNOWN},
        ):
            self.assertEqual(len(check_liveness(calls(2, range(50), **other))), 1, other)

    def test_checker_detects_too_many_elections_even_if_writes_succeed(self):
        self.assertEqual(check_liveness(calls(2, range(50)), terms=TERMS_MAX), [])
        self.assertIn("119 terms", check_liveness(calls(2, range(50)), terms=119)[0])

    def test_checker_accepts_a_write_outage_if_no_majority_is_healthy(self):
        self.assertEqual(check_liveness([], terms=119, healthy=()), [])

    def test_checker_detects_a_pause_a_failure_or_an_election_during_a_fault_of_the_standby(self):
        steady = calls(1, range(50))
        self.assertEqual(interruptions(steady, BEGAN, ENDED, 0), [])
        for history, terms in (
            (steady[:20] + steady[23:], 0),
            (steady + calls(2, [20], outcome=Outcome.FAILED), 0),
            (steady, 1),
        ):
            self.assertEqual(len(interruptions(history, BEGAN, ENDED, terms)), 1)
