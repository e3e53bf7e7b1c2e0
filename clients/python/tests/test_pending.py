"""Tests that work which an outage delays is in the local log, in case the process is killed."""

from __future__ import annotations

import json
import logging
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from conftest import Connect
from tallykeep import AuditLog, Client, _fallback, _reports
from tallykeep_testing.fake import grant, list_items
from tallykeep_testing.fixtures import Nodes
from tallykeep_testing.ports import dead_endpoint
from tallykeep_testing.wait import wait_for
from test_audit_log import accept_entries, open_audit_log
from test_fallback import FAULTS

NO_ENTRIES = "tallykeep: no entries are pending"


@pytest.fixture(autouse=True)
def fast_resend(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_reports, "RESEND_PAUSE_S", 0.01)


def list_lines(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Returns the lines about pending work, and the plain lines of work that was given up."""
    return [line for line in caplog.messages if line.startswith(("tallykeep: ", "{"))]


def format_entry(action: str, prefix: str = "tallykeep: pending entry: ") -> str:
    return f'{prefix}{{"type":"t","action":"{action}"}}'


def test_entries_are_marked_once_from_a_failed_call_until_the_next_acknowledgement(
    nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    (node,) = nodes(FAULTS["overloaded"])
    with open_audit_log(node.endpoint, timeout_s=5) as audit:
        logged = [audit.log("t", action) for action in "ab"]
        wait_for("the batch is resent", lambda: len(node.requests) > 2)
        logged.append(audit.log("t", "c"))
        assert list_lines(caplog) == [*map(format_entry, "abc")]
        node.handler = accept_entries
        assert [future.result(60) for future in logged] == [*"abc"]
        assert audit.log("t", "d").result(60) == "d"
    assert list_lines(caplog) == [*map(format_entry, "abc"), NO_ENTRIES]


def test_failover_marks_no_entry(nodes: Nodes, caplog: pytest.LogCaptureFixture) -> None:
    (node,) = nodes(accept_entries)
    with Client([dead_endpoint(), node.endpoint], timeout_s=60) as client:
        assert AuditLog(client).log("t", "a").result(60) == "a"
    assert caplog.messages == []


def test_entries_that_are_given_up_get_plain_lines_and_the_last_log_says_that_none_is_pending(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with open_audit_log(dead_endpoint()) as first, open_audit_log(dead_endpoint()) as second:
        first.log("t", "a")
        wait_for("the first mark", lambda: list_lines(caplog))
        second.log("t", "b")
        wait_for("the second mark", lambda: list_lines(caplog)[1:])
    wait_for("the last line", lambda: NO_ENTRIES in caplog.messages)
    plain = [format_entry(action, "") for action in "ba"]
    assert list_lines(caplog) == [*map(format_entry, "ab"), *plain, NO_ENTRIES]


def test_handler_that_copies_the_local_log_to_the_audit_log_causes_no_endless_loop(
    caplog: pytest.LogCaptureFixture,
) -> None:
    class Forwarder(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            if '"action"' in record.getMessage():
                audit.log("copy", record.getMessage())

    logger, handler = logging.getLogger("tallykeep"), Forwarder()
    logger.addHandler(handler)
    try:
        with open_audit_log(dead_endpoint()) as audit:
            audit.log("t", "a")
            wait_for("the mark", lambda: list_lines(caplog))
        wait_for("the sender ends", lambda: not audit._is_working)
    finally:
        logger.removeHandler(handler)
    assert list_lines(caplog) == [format_entry("a"), format_entry("a", ""), NO_ENTRIES]


def test_lines_of_pending_charges_add_up_to_the_usage_that_is_billed_later(
    connect: Connect,
    nodes: Nodes,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(_reports, "MARK_S", 0.01)
    monkeypatch.setattr(_fallback, "read_clock", lambda: (7_500, 0))
    prefix = "tallykeep: pending charge: "

    def list_marked() -> Iterator[int]:
        for line in list_lines(caplog):
            charge = json.loads(line.removeprefix(prefix))
            assert charge | {"cost": 0} == {"type": "t", "identifier": "a", "cost": 0, "time": 7000}
            yield charge["cost"]["tokens"]

    (node,) = nodes(FAULTS["disk"])
    client = connect([node.endpoint], fallback="allow", timeout_s=60)
    for cost in (1, 2):
        client.check("a", "t", cost={"tokens": cost})
    wait_for("the first sum", lambda: sum(list_marked()) == 3)
    client.check("a", "t", cost={"tokens": 4})
    wait_for("the second sum", lambda: sum(list_marked()) == 7)
    count = len(list_lines(caplog))
    node.handler = grant
    wait_for("the last line", lambda: list_lines(caplog)[count:])
    assert list_lines(caplog)[count:] == ["tallykeep: no charges are pending"]
    assert [charge["cost"] for charge in list_items(node, "charges")] == [{"tokens": 7}]


KILLED = """
import sys, time
from tallykeep import AuditLog, Client, OutageError

client = Client([sys.argv[1]], fallback="allow", timeout_s=1)
audit = AuditLog(client)
for index in range(200):
    audit.log("t", str(index))
client.check("a", "t", cost=7)
try:
    client.reservation("job").commit(5)
except OutageError:
    time.sleep(600)
"""


def test_killed_process_without_a_logging_configuration_has_written_its_pending_work(
    tmp_path: Path,
) -> None:
    log = tmp_path / "log"
    with log.open("w") as file:
        process = subprocess.Popen([sys.executable, "-c", KILLED, dead_endpoint()], stderr=file)
    try:
        wait_for("all work is marked", lambda: log.read_text().count("tallykeep: pending") == 202)
    finally:
        process.kill()
        process.wait()
    lines = log.read_text().splitlines()
    assert {format_entry(str(index)) for index in range(200)} <= {*lines}
    for start in ('charge: {"type":"t","identifier":"a","cost":7,', 'commit: {"reservation":"job"'):
        assert any(line.startswith(f"tallykeep: pending {start}") for line in lines)
