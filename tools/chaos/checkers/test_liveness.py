"""Tests of the checker of liveness: python3 -m unittest discover tools/chaos"""

import unittest

from checkers.history import Call, Outcome
from checkers.liveness import TERMS_MAX, violations

BEGAN, ENDED = 10, 40


def calls(node, seconds, kind="log", outcome=Outcome.DONE):
    return [Call(kind, "k", node, second - 0.1, second, outcome, None) for second in seconds]


def judge(of_node_2, terms=1, healthy=(1, 2)):
    return violations(calls(1, range(50)) + of_node_2, healthy, BEGAN, ENDED, terms)


class Liveness(unittest.TestCase):
    def test_an_election_may_take_some_seconds(self):
        self.assertEqual(judge(calls(2, range(15, 50))), [])

    def test_writes_that_resume_only_after_the_fault_are_found(self):
        (found,) = judge(calls(2, [*range(BEGAN), *range(ENDED + 1, 50)]))
        self.assertIn("node 2, of a healthy majority, took no write for 30.0 s", found)

    def test_writes_that_stop_again_are_found(self):
        (found,) = judge(calls(2, range(20)))
        self.assertIn("21.0 s", found)

    def test_reads_and_failures_are_no_writes(self):
        for other in (
            {"kind": "query"},
            {"outcome": Outcome.FAILED},
            {"outcome": Outcome.UNKNOWN},
        ):
            self.assertEqual(len(judge(calls(2, range(50), **other))), 1, other)

    def test_an_election_storm_is_found_although_writes_get_through(self):
        self.assertEqual(judge(calls(2, range(50)), terms=TERMS_MAX), [])
        self.assertIn("119 terms", judge(calls(2, range(50)), terms=119)[0])

    def test_nothing_is_promised_without_a_healthy_majority(self):
        self.assertEqual(judge([], terms=119, healthy=()), [])
