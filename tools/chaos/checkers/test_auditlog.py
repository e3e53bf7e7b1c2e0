"""Tests that the audit log checker accepts valid histories and detects planted violations."""

import unittest

from checkers.auditlog import Entry, violations
from checkers.history import CLOSED, Call, Outcome


def log(number, began, ended, outcome=Outcome.DONE, reason=""):
    response = f"id-{number}" if outcome is Outcome.DONE else None
    return Call(
        "log", "u", 1, began, ended, outcome, response, client_id=f"own-{number}", reason=reason
    )


def query(began, ended, *numbers):
    return Call("query", "u", 2, began, ended, Outcome.DONE, tuple(f"own-{n}" for n in numbers))


def entry(number, at_ms=None):
    at_ms = 1000 * number if at_ms is None else at_ms
    return Entry(f"id-{number}", at_ms, f"own-{number}", "u")


def exports(*entries):
    return {node: list(entries) for node in (1, 2, 3)}


LOGS = [log(n, n - 0.2, n + 0.2) for n in (1, 2, 3)]
ALL_ENTRIES = [entry(1), entry(2), entry(3)]


class ValidHistories(unittest.TestCase):
    def assert_valid(self, calls, entries, **options):
        self.assertEqual(violations(calls, exports(*entries), **options), [])

    def test_checker_accepts_an_empty_audit_log_if_no_entries_were_sent(self):
        self.assert_valid([], [])

    def test_checker_accepts_a_log_that_contains_every_acknowledged_entry(self):
        self.assert_valid(LOGS, ALL_ENTRIES)

    def test_checker_accepts_a_log_that_contains_only_some_entries_with_unknown_outcomes(self):
        lost = [log(4, 3.5, 4, Outcome.UNKNOWN), log(5, 3.5, 4, Outcome.UNKNOWN)]
        self.assert_valid(LOGS + lost, ALL_ENTRIES + [entry(5, 3900)])

    def test_checker_accepts_a_log_that_omits_a_rejected_entry(self):
        self.assert_valid(LOGS + [log(4, 3.5, 4, Outcome.FAILED)], ALL_ENTRIES)

    def test_checker_accepts_queries_that_return_a_prefix_of_the_log(self):
        responses = [query(0, 0.1), query(1, 1.1), query(1, 1.1, 1), query(4, 5, 1, 2, 3)]
        self.assert_valid(LOGS + responses, ALL_ENTRIES)

    def test_checker_accepts_concurrent_entries_with_equal_timestamps(self):
        self.assert_valid([log(1, 0, 5), log(2, 0, 5)], [entry(1, 50), entry(2, 50)])


class InvalidHistories(unittest.TestCase):
    def assert_violation(self, message, calls, by_node, **options):
        found = violations(calls, by_node, **options)
        self.assertTrue(
            any(message in line for line in found), found or "no violation was reported"
        )

    def test_checker_detects_an_acknowledged_entry_that_is_missing_from_the_log(self):
        self.assert_violation("own-2, sent to node 1", LOGS, exports(entry(1), entry(3)))
        self.assert_violation("missing", LOGS, exports(entry(1), entry(3)))

    def test_checker_detects_an_acknowledged_entry_that_is_stored_twice(self):
        duplicate = Entry("id-4", 4000, "own-3", "u")
        self.assert_violation("stored 2 times", LOGS, exports(*ALL_ENTRIES, duplicate))

    def test_checker_detects_an_unacknowledged_entry_that_is_stored_twice(self):
        calls = LOGS[:2] + [log(3, 3, 4, Outcome.UNKNOWN)]
        duplicate = Entry("id-4", 4000, "own-3", "u")
        self.assert_violation("stored 2 times", calls, exports(*ALL_ENTRIES, duplicate))

    def test_checker_detects_a_stored_entry_id_that_differs_from_the_acknowledged_id(self):
        changed = Entry("id-9", 3000, "own-3", "u")
        self.assert_violation("is id-9", LOGS, exports(entry(1), entry(2), changed))

    def test_checker_detects_an_entry_that_was_stored_despite_being_rejected(self):
        calls = LOGS[:2] + [log(3, 3, 4, Outcome.FAILED, "no_leader")]
        self.assert_violation("reported as rejected (no_leader)", calls, exports(*ALL_ENTRIES))

    def test_checker_detects_an_unacknowledged_entry_stored_during_graceful_shutdown(self):
        calls = LOGS[:2] + [log(3, 2.9, 3.2, Outcome.UNKNOWN, CLOSED)]
        self.assertEqual(violations(calls, exports(*ALL_ENTRIES)), [])
        self.assert_violation(
            "closed gracefully", calls, exports(*ALL_ENTRIES), closed_is_unchanged=True
        )

    def test_checker_detects_a_stored_entry_that_no_client_sent(self):
        self.assert_violation("never sent", LOGS, exports(*ALL_ENTRIES, entry(4)))

    def test_checker_detects_logs_that_differ_between_nodes(self):
        by_node = exports(*ALL_ENTRIES) | {3: ALL_ENTRIES[:2]}
        self.assert_violation("nodes 1 and 3 differ from entry 2", LOGS, by_node)

    def test_checker_detects_entry_ids_that_are_out_of_order(self):
        self.assert_violation(
            "is ordered after", LOGS, exports(entry(1), entry(3, 2000), entry(2, 2000))
        )

    def test_checker_detects_an_entry_with_an_earlier_timestamp_than_the_previous_entry(self):
        self.assert_violation("earlier time", LOGS, exports(entry(1), entry(2), entry(3, 1999)))

    def test_checker_detects_sequentially_sent_entries_that_are_stored_in_reverse_order(self):
        calls = [log(2, 0, 1), log(1, 2, 3)]
        self.assert_violation(
            "is ordered before own-2", calls, exports(entry(1, 900), entry(2, 900))
        )

    def test_checker_detects_an_unacknowledged_entry_stored_ahead_of_an_older_entry(self):
        calls = [log(2, 0, 1), log(1, 2, 3, Outcome.UNKNOWN)]
        self.assert_violation(
            "is ordered before own-2", calls, exports(entry(1, 900), entry(2, 900))
        )

    def test_checker_detects_entry_timestamps_that_jump_ahead_of_real_time(self):
        by_node = exports(entry(1), entry(2), entry(3, 3_600_000))
        self.assert_violation("clock moved", LOGS, by_node)

    def test_checker_detects_entry_timestamps_that_stall_while_real_time_passes(self):
        calls = LOGS + [log(4, 60, 60.1)]
        self.assert_violation("clock moved", calls, exports(*ALL_ENTRIES, entry(4, 3001)))

    def test_checker_detects_a_query_that_omits_an_already_acknowledged_entry(self):
        self.assert_violation("lacks own-2", LOGS + [query(2.5, 2.6, 1)], exports(*ALL_ENTRIES))

    def test_checker_detects_a_query_that_skips_an_entry(self):
        self.assert_violation(
            "not a prefix of the log", LOGS + [query(4, 5, 1, 3)], exports(*ALL_ENTRIES)
        )

    def test_checker_detects_a_query_that_returns_an_entry_before_it_was_sent(self):
        self.assert_violation(
            "has own-3, sent at", LOGS + [query(2.5, 2.6, 1, 2, 3)], exports(*ALL_ENTRIES)
        )

    def test_checker_detects_a_query_with_fewer_entries_than_an_earlier_query(self):
        calls = [log(n, 0, 9, Outcome.UNKNOWN) for n in (1, 2, 3)]
        calls += [query(1, 2, 1, 2), query(3, 4, 1)]
        self.assert_violation("but an earlier query had 2", calls, exports(*ALL_ENTRIES))
