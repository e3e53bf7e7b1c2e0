"""Checks at the end of the year that audit logs and bills match the requests that were served."""

import gzip
import json
import re
from collections import defaultdict
from datetime import timedelta

from world import ARCHIVE
from year import ALLOWANCE, CREDITS, MONTHS, read_time

# The Worker sends a request's audit entry after responding, and retries for at most this long.
WORKER_DELAY_MAX = timedelta(seconds=30)


def collect_entries(year):
    """Returns the audit entries in the archive and in the cluster, without duplicates."""
    by_place = {}
    for file in ARCHIVE.glob("*/*/????-??-??.*/*.gz"):
        header, *lines = map(json.loads, gzip.decompress(file.read_bytes()).splitlines())
        for index, line in enumerate(lines, header.get("from", 0)):
            if entry := line.get("entry"):
                # The archive may wrongly hold both a redacted and an unredacted copy of an entry.
                # Include the content in the key, so that both copies are returned.
                by_place[file.parent.name, index, json.dumps(entry)] = entry
    archived = {text for _, _, text in by_place}
    live = year.operator.read_lines("tallykeep export --format ndjson")
    assert len({entry["id"] for entry in live}) == len(live)
    return [*by_place.values(), *(entry for entry in live if json.dumps(entry) not in archived)]


def assert_each_entry_is_kept_once(year):
    counts = defaultdict(int)
    for entry in collect_entries(year):
        counts[entry["details"].get("path")] += 1
    undelivered, outcomes = year.worker.list_undelivered(), defaultdict(int)
    for application, visits in year.visitors.visits.items():
        delay = WORKER_DELAY_MAX if application is year.worker else timedelta()
        for visit in visits:
            if visit.user in year.erased:
                outcome, allowed = "erased", {0}
            elif not visit.is_acknowledged or visit.path in undelivered:
                outcome, allowed = "not acknowledged", {0, 1}
            elif (
                visit.response_time + delay >= year.loss.backup_time
                and visit.time <= year.loss.time
            ):
                outcome, allowed = "after the last backup", {0, 1}
            else:
                outcome, allowed = "kept", {1}
            assert counts[visit.path] in allowed, f"{counts[visit.path]} entries of {visit}"
            outcomes[outcome] += 1
    year.world.report(f"entries: {dict(outcomes)}")
    # Most entries must be acknowledged, or the assertions above would prove little.
    assert outcomes["erased"] > 0 and outcomes["kept"] > 10 * outcomes["not acknowledged"]


def assert_auditor_proves_the_year(year):
    loss = year.loss
    for month in MONTHS:
        is_proven, report = year.auditor.verify(month)
        assert "the cluster was restored at" in report, report
        assert is_proven != month.includes(loss.time), f"{month.start:%B}:\n{report}"
        if not is_proven:
            year.world.report(f"the auditor's report of {month.start:%B}:\n{report}")
            _assert_reports_loss(year, report)


def _assert_reports_loss(year, report):
    findings = re.findall("NOT PROVEN: (.*)", report)
    assert all(finding.startswith("the restore has lost") for finding in findings)
    lost = re.search(rf"has lost entries (\d+) to (\d+) of the log {year.loss.log}\b", report)
    assert lost, "the day's log is not named"
    times = [read_time(entry["timestamp"]) for entry in collect_entries(year)]
    restored = sum(time.date() == year.loss.time.date() and time < year.loss.time for time in times)
    first, last = map(int, lost.groups())
    assert first <= restored + 1 <= year.loss.recorded_size <= last


def assert_statements_equal_what_was_served(year):
    for customer, bought in CREDITS.items():
        usage = f"tallykeep usage {customer} --period-status closed --format ndjson"
        statements = sorted(year.operator.read_lines(usage), key=lambda one: one["startTime"])
        assert [read_time(one["startTime"]) for one in statements] == [one.start for one in MONTHS]
        visits = [one for one in year.visitors.visits[year.shop] if one.customer == customer]
        balance = 0
        for month, statement in zip(MONTHS, statements, strict=True):
            credits = statement["credits"]
            assert statement["incomplete"] == month.includes(year.loss.time), statement
            assert (credits["opening"], credits["granted"]) == (balance, bought), statement
            assert credits["returned"] == credits["expired"] == credits["revoked"] == 0, statement
            balance += bought - credits["used"]
            assert credits["closing"] == balance, statement
            if statement["incomplete"]:
                continue
            own = [visit for visit in visits if month.includes(visit.time)]
            assert all(visit.is_counted for visit in own if visit.is_allowed)
            served = sum(visit.cost for visit in own if visit.is_allowed)
            # A check without a response may still have been billed
            # (docs/reference/client-behaviour.md).
            undecided = sum(visit.cost for visit in own if not visit.is_counted)
            assert 0 < served <= statement["total"] <= served + undecided, statement
            assert credits["used"] + statement["overage"] == max(0, statement["total"] - ALLOWANCE)
        totals = [statement["total"] for statement in statements]
        undecided = sum(not visit.is_counted for visit in visits)
        year.world.report(f"{customer} is billed {totals}; {undecided} checks got no decision")
