"""Tests the reservation checker."""

import unittest

from checkers.history import Call, Outcome
from checkers.reservations import expected, violation


def commit(outcome, client_id="a"):
    return Call("commit", "k", 1, 0.0, 1.0, outcome, client_id=client_id)


class Reservations(unittest.TestCase):
    def test_checker_expects_a_retried_commit_to_be_counted_exactly_once(self):
        calls = [
            commit(Outcome.UNKNOWN),
            commit(Outcome.DONE),
            commit(Outcome.UNKNOWN),
            commit(Outcome.DONE, "b"),
        ]
        self.assertEqual(expected(calls), {"k": (2, 2)})

    def test_checker_expects_a_commit_with_an_unknown_outcome_to_be_counted_at_most_once(self):
        calls = [commit(Outcome.UNKNOWN), commit(Outcome.FAILED, "b")]
        self.assertEqual(expected(calls), {"k": (0, 1)})

    def test_checker_detects_a_final_count_outside_the_range_that_the_commits_allow(self):
        self.assertIsNone(violation(2, 3, 2))
        self.assertIsNone(violation(2, 3, 3))
        self.assertIn("1 counted", violation(2, 3, 1))
        self.assertIn("5 counted", violation(2, 3, 5))
