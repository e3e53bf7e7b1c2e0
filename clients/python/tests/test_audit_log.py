"""Tests ``AuditLog``, which sends entries in batches in the background."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from tallykeep import AuditLog, Client, _loop, _reports
from tallykeep_testing.fake import ReceivedRequest, Reply
from tallykeep_testing.fixtures import Nodes
from tallykeep_testing.installed import InstalledCluster
from tallykeep_testing.ports import dead_endpoint
from tallykeep_testing.wait import wait_for


def accept_entries(reply: Reply, request: ReceivedRequest) -> None:
    """Rejects entries of type "wrong". Accepts the rest, and uses each entry's action as its id."""
    assert request.path == "/log/batch"
    rejected = {"status": 400, "detail": "type is wrong", "code": "invalid_field"}
    entries = json.loads(request.body)["entries"]
    reply.json(
        200,
        {
            "results": [
                rejected
                if entry["type"] == "wrong"
                else {"status": 200, "success": True, "id": entry["action"]}
                for entry in entries
            ]
        },
    )


@contextmanager
def open_audit_log(endpoint: str, timeout_s: float = 30, **options: Any) -> Iterator[AuditLog]:
    """Opens an audit log with its own client, and closes both afterwards."""
    with Client([endpoint], timeout_s=timeout_s) as client, AuditLog(client, **options) as audit:
        yield audit


def list_batch_sizes(requests: list[ReceivedRequest]) -> list[int]:
    """Returns the number of entries in each request."""
    return [len(json.loads(request.body)["entries"]) for request in requests]


def list_error_messages(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Returns the log messages about entries that could not be delivered."""
    assert {record.name for record in caplog.records} <= {"tallykeep.audit"}
    return drop_notices(caplog.messages)


def drop_notices(lines: list[str]) -> list[str]:
    """Removes the lines about entries that are still being resent."""
    notices = "batches that must be resent", "tallykeep: "
    return [line for line in lines if not line.startswith(notices)]


@pytest.fixture(autouse=True)
def capture_only_errors(caplog: pytest.LogCaptureFixture) -> None:
    """Captures only errors, so that routine messages do not affect the assertions."""
    caplog.set_level(logging.ERROR)


def test_queued_entries_are_batched_in_order(nodes: Nodes) -> None:
    unblock = threading.Event()

    def slow(reply: Reply, request: ReceivedRequest) -> None:
        unblock.wait(60)
        accept_entries(reply, request)

    (node,) = nodes(slow)
    with open_audit_log(node.endpoint) as audit:
        logged = [audit.log("t", "0")]
        wait_for("the entry is in flight", lambda: node.requests)
        logged += [audit.log("t", str(index)) for index in range(1, 1_101)]
        large = {"x": "x" * 600_000}
        logged += [audit.log("t", str(index), details=large) for index in (1_101, 1_102)]
        unblock.set()
    sent = [
        entry["action"]
        for request in node.requests
        for entry in json.loads(request.body)["entries"]
    ]
    assert [future.result(0) for future in logged] == sent == [str(index) for index in range(1_103)]
    assert list_batch_sizes(node.requests) == [1, 1_000, 101, 1]


def test_rejected_entry_does_not_block_other_entries(
    nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    (node,) = nodes(accept_entries)
    with open_audit_log(node.endpoint) as audit:
        logged = [audit.log(type, type) for type in ("one", "wrong", "two")]
        audit.flush()
    assert [future.result(0) for future in logged] == ["one", None, "two"]
    assert list_error_messages(caplog) == [
        "entries that were not sent: 1: tallykeep returned 400: type is wrong",
        '{"type":"wrong","action":"wrong"}',
    ]


def test_undeliverable_entries_are_written_to_the_logger_as_json_lines(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with open_audit_log(dead_endpoint()) as audit:
        logged = [audit.log("t", "a", details={"é": 1}), audit.log("t", "b")]
    assert [future.result(0) for future in logged] == [None, None]
    reason, *entries = list_error_messages(caplog)
    assert re.match(
        r"entries that were not sent: [12]: tallykeep at .* cannot be reached: ", reason
    )
    assert entries == [
        '{"type":"t","action":"a","details":{"é":1}}',
        '{"type":"t","action":"b"}',
    ]


def test_audit_log_raises_on_an_invalid_argument(nodes: Nodes) -> None:
    (node,) = nodes(accept_entries)
    wrong: Any = None
    with (
        open_audit_log(node.endpoint) as audit,
        pytest.raises(TypeError, match="type must be a string"),
    ):
        audit.log(wrong, "a")
    assert node.requests == []


def test_resent_audit_batch_keeps_its_original_idempotency_key_and_token(nodes: Nodes) -> None:
    # Retry-After exceeds the client's timeout, so the client fails at once instead of retrying. Any
    # further request must therefore come from the resend logic of AuditLog.
    (node,) = nodes(lambda reply, _: reply.problem(503, "no_leader", {"Retry-After": "60"}))
    with Client([node.endpoint], token="old") as client, AuditLog(client) as audit:
        first = audit.log("t", "a")
        wait_for("the batch is resent", lambda: len(node.requests) > 1)
        client.set_token("new")
        second = audit.log("t", "b")
        node.handler = accept_entries
        assert (first.result(30), second.result(30)) == ("a", "b")
    *attempts, last = [(request.key, request.headers["authorization"]) for request in node.requests]
    ((key, token),) = set(attempts)
    assert str(key).endswith(";ttl=365")
    assert (token, last[1]) == ("Bearer old", "Bearer new")


def test_delivery_timeout_is_logged_once_followed_by_each_undelivered_entry(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_reports, "RESEND_S", 0.05)
    monkeypatch.setattr(_reports, "RESEND_PAUSE_S", 0.01)
    with open_audit_log(dead_endpoint()) as audit:
        for action in "abc":
            assert audit.log("t", action).result(30) is None
    reason, *entries = list_error_messages(caplog)
    assert "no acknowledgement within" in reason
    assert [json.loads(entry)["action"] for entry in entries] == ["a", "b", "c"]


def test_entry_is_written_to_the_error_log_if_the_sender_thread_cannot_start(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    _loop.start()
    with open_audit_log(dead_endpoint()) as audit:
        monkeypatch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError("shutdown")))
        assert [audit.log("t", action).result(0) for action in "ab"] == [None, None]
    assert len(list_error_messages(caplog)) == 3


def test_flush_during_an_outage_gives_up_after_the_first_failed_batch(
    nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    (node,) = nodes(lambda reply, _: reply.hang())
    with open_audit_log(node.endpoint, timeout_s=2) as audit:
        logged = [audit.log("t", "0")]
        wait_for("the entry is in flight", lambda: node.requests)
        logged += [audit.log("t", str(index)) for index in range(1, 9)]
        audit.flush()
    assert [future.result(0) for future in logged] == [None] * 9
    assert list_batch_sizes(node.requests) == [1]
    reason, *entries = list_error_messages(caplog)
    assert reason.startswith("entries that were not sent: 9: ")
    assert entries == [f'{{"type":"t","action":"{index}"}}' for index in range(9)]


def test_malformed_batch_response_marks_entries_as_undelivered(
    nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    (node,) = nodes(lambda reply, _: reply.json(200, {"results": []}))
    with open_audit_log(node.endpoint) as audit:
        logged = [audit.log("t", action) for action in "ab"]
    assert [future.result(0) for future in logged] == [None, None]
    assert "does not have one result per item" in list_error_messages(caplog)[0]


def test_future_returned_by_log_resolves_to_the_entry_id_and_cannot_be_cancelled(
    nodes: Nodes,
) -> None:
    (node,) = nodes(accept_entries)
    with open_audit_log(node.endpoint) as audit:

        async def run() -> str | None:
            logged = audit.log("t", "a")
            assert not logged.cancel()
            return await asyncio.wrap_future(logged)

        assert asyncio.run(run()) == "a"


def test_concurrent_threads_lose_no_audit_entries(nodes: Nodes) -> None:
    (node,) = nodes(accept_entries)
    results: list[str | None] = []
    with open_audit_log(node.endpoint) as audit:

        def log_entries(name: str) -> None:
            logged = [audit.log("t", f"{name}{index}") for index in range(50)]
            results.extend(future.result(30) for future in logged)

        threads = [threading.Thread(target=log_entries, args=[name]) for name in "abcdefgh"]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    assert sorted(map(str, results)) == sorted(f"{n}{i}" for n in "abcdefgh" for i in range(50))
    assert sum(list_batch_sizes(node.requests)) == 400


# The "localhost" case needs a DNS lookup during interpreter shutdown. Python cannot start threads
# at that point, so the lookup must work without a new thread.
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_queued_entries_are_sent_at_process_exit(nodes: Nodes, tmp_path: Path, host: str) -> None:
    (node,) = nodes(accept_entries)
    endpoint = node.endpoint.replace("127.0.0.1", host)
    file = tmp_path / "program.py"
    file.write_text(
        "from tallykeep import AuditLog, Client\n"
        f"audit = AuditLog(Client(['{endpoint}']))\n"
        "for action in 'ab': audit.log('t', action)\n"
    )
    result = subprocess.run(
        [sys.executable, str(file)], env=os.environ, capture_output=True, text=True, timeout=60
    )
    assert (result.returncode, result.stdout, result.stderr) == (0, "", "")
    assert sum(list_batch_sizes(node.requests)) == 2


@pytest.mark.parametrize("patch", ["", "import gevent.monkey; gevent.monkey.patch_all()"])
def test_process_exit_during_an_outage_gives_up_after_the_first_failed_batch(
    nodes: Nodes, tmp_path: Path, patch: str
) -> None:
    (node,) = nodes(lambda reply, _: reply.hang())
    file = tmp_path / "program.py"
    file.write_text(
        f"{patch}\nfrom tallykeep import AuditLog, Client\n"
        f"audit = AuditLog(Client(['{node.endpoint}'], timeout_s=2))\n"
        "for action in 'abcdefghi': audit.log('t', action)\n"
    )
    result = subprocess.run(
        [sys.executable, str(file)], env=os.environ, capture_output=True, text=True, timeout=60
    )
    reason, *entries = result.stderr.splitlines()
    assert reason.startswith("entries that were not sent: 9: ")
    assert entries == [f'{{"type":"t","action":"{action}"}}' for action in "abcdefghi"]
    assert len(node.requests) == 1


def test_audit_log_rejects_a_queue_size_of_zero() -> None:
    with Client(["http://127.0.0.1:1"]) as client, pytest.raises(ValueError, match="max_bytes"):
        AuditLog(client, queue_max_bytes=0)


def test_audit_batch_rejected_for_missing_permission_is_not_resent(
    cluster: InstalledCluster, caplog: pytest.LogCaptureFixture
) -> None:
    with Client(cluster.url, token=cluster.create_token("check")) as client:
        assert AuditLog(client).log("t", "a").result(60) is None
    reason, entry = list_error_messages(caplog)
    assert re.search("403: .*scope", reason)
    assert entry == '{"type":"t","action":"a"}'
