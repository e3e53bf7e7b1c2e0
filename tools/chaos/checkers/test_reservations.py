"""Tests of the checker of reservations: python3 -m unittest discover tools/chaos"""

import unittest

from checkers.history import Call, Outcome
from checkers.reservations import expected, violation


def commit(outcome, own_id="a"):
    return Call("commit", "k", 1, 0.0, 1.0, outcome, own_id=own_id)


class Reservations(unittest.TestCase):
    def test_each_counts_once_however_often_it_was_sent(self):
        calls = [
            commit(Outcome.UNKNOWN),
            commit(Outcome.DONE),
            commit(Outcome.UNKNOWN),
            commit(Outcome.DONE, "b"),
        ]
        self.assertEqual(expected(calls), {"k": (2, 2)})

    def test_one_of_unknown_fate_may_count(self):
        calls = [commit(Outcome.UNKNOWN), commit(Outcome.FAILED, "b")]
        self.assertEqual(expected(calls), {"k": (0, 1)})

    def test_what_is_lost_counted_twice_or_held_for_ever_is_found(self):
        self.assertIsNone(violation(2, 3, 2))
        self.assertIsNone(violation(2, 3, 3))
        self.assertIn("1 counted", violation(2, 3, 1))
        self.assertIn("5 counted", violation(2, 3, 5))
