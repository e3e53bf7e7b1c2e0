"""Entries in batches, that nobody waits for."""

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

from conftest import Nodes
from support.fake import Asked, Reply
from support.installed import InstalledCluster
from support.ports import dead_endpoint
from support.wait import wait_for
from tallykeep import AuditLog, Client, _loop, _reports


def answer(reply: Reply, asked: Asked) -> None:
    """Logs entries, and gives their actions as ids. Refuses those of the type "wrong"."""
    assert asked.path == "/log/batch"
    refused = {"status": 400, "detail": "type is wrong", "code": "invalid_field"}
    entries = json.loads(asked.body)["entries"]
    reply.json(
        200,
        {
            "results": [
                refused
                if entry["type"] == "wrong"
                else {"status": 200, "success": True, "id": entry["action"]}
                for entry in entries
            ]
        },
    )


@contextmanager
def audit_log(endpoint: str, timeout_s: float = 30, **options: Any) -> Iterator[AuditLog]:
    """A log, and its client."""
    with Client([endpoint], timeout_s=timeout_s) as client, AuditLog(client, **options) as audit:
        yield audit


def sizes(requests: list[Asked]) -> list[int]:
    """How many entries there were in each request."""
    return [len(json.loads(asked.body)["entries"]) for asked in requests]


def lines(caplog: pytest.LogCaptureFixture) -> list[str]:
    """What went to the logger about entries that were given up."""
    assert {record.name for record in caplog.records} <= {"tallykeep.audit"}
    return [line for line in caplog.messages if not line.startswith("batches that must be resent")]


@pytest.fixture(autouse=True)
def quiet(caplog: pytest.LogCaptureFixture) -> None:
    """Only errors are looked at: httpx tells of every request."""
    caplog.set_level(logging.ERROR)


def test_entries_that_wait_go_together_in_their_order(nodes: Nodes) -> None:
    free = threading.Event()

    def slow(reply: Reply, asked: Asked) -> None:
        free.wait(60)
        answer(reply, asked)

    (node,) = nodes(slow)
    with audit_log(node.endpoint) as audit:
        logged = [audit.log("t", "0")]
        wait_for("the entry is in flight", lambda: node.requests)
        logged += [audit.log("t", str(index)) for index in range(1, 1_101)]
        large = {"x": "x" * 600_000}
        logged += [audit.log("t", str(index), details=large) for index in (1_101, 1_102)]
        free.set()
    sent = [one["action"] for asked in node.requests for one in json.loads(asked.body)["entries"]]
    assert [one.result(0) for one in logged] == sent == [str(index) for index in range(1_103)]
    assert sizes(node.requests) == [1, 1_000, 101, 1]


def test_an_entry_that_is_rejected_does_not_hold_the_others_back(
    nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    (node,) = nodes(answer)
    with audit_log(node.endpoint) as audit:
        logged = [audit.log(type, type) for type in ("one", "wrong", "two")]
        audit.flush()
    assert [one.result(0) for one in logged] == ["one", None, "two"]
    assert lines(caplog) == [
        "entries that were not sent: 1: tallykeep returned 400: type is wrong",
        '{"type":"wrong","action":"wrong"}',
    ]


def test_what_cannot_be_logged_goes_to_the_logger_as_lines_that_log_takes(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with audit_log(dead_endpoint()) as audit:
        logged = [audit.log("t", "a", details={"é": 1}), audit.log("t", "b")]
    assert [one.result(0) for one in logged] == [None, None]
    reason, *entries = lines(caplog)
    assert re.match(
        r"entries that were not sent: [12]: tallykeep at .* cannot be reached: ", reason
    )
    assert entries == [
        '{"type":"t","action":"a","details":{"é":1}}',
        '{"type":"t","action":"b"}',
    ]


def test_a_mistake_of_the_program_raises(nodes: Nodes) -> None:
    (node,) = nodes(answer)
    wrong: Any = None
    with audit_log(node.endpoint) as audit, pytest.raises(TypeError, match="type must be a string"):
        audit.log(wrong, "a")
    assert node.requests == []


def test_a_batch_is_resent_with_its_key_and_token(nodes: Nodes) -> None:
    # The Retry-After ends each series of attempts at once.
    (node,) = nodes(lambda reply, _: reply.problem(503, "no_leader", {"Retry-After": "60"}))
    with Client([node.endpoint], token="old") as client, AuditLog(client) as audit:
        first = audit.log("t", "a")
        wait_for("the batch is resent", lambda: len(node.requests) > 1)
        client.set_token("new")
        second = audit.log("t", "b")
        node.answer = answer
        assert (first.result(30), second.result(30)) == ("a", "b")
    *attempts, last = [(one.key, one.headers["authorization"]) for one in node.requests]
    ((key, token),) = set(attempts)
    assert str(key).endswith(";ttl=365")
    assert (token, last[1]) == ("Bearer old", "Bearer new")


def test_every_expired_entry_has_a_line_and_the_reason_has_one(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_reports, "RESEND_S", 0.05)
    monkeypatch.setattr(_reports, "RESEND_PAUSE_S", 0.01)
    with audit_log(dead_endpoint()) as audit:
        for action in "abc":
            assert audit.log("t", action).result(30) is None
    reason, *entries = lines(caplog)
    assert "no acknowledgement within" in reason
    assert [json.loads(entry)["action"] for entry in entries] == ["a", "b", "c"]


def test_an_entry_goes_to_the_logger_if_no_thread_can_start(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    _loop.start()
    with audit_log(dead_endpoint()) as audit:
        monkeypatch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError("shutdown")))
        assert [audit.log("t", action).result(0) for action in "ab"] == [None, None]
    assert len(lines(caplog)) == 3


def test_a_flush_in_an_outage_waits_for_one_batch_only(
    nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    (node,) = nodes(lambda reply, _: reply.hang())
    with audit_log(node.endpoint, timeout_s=2) as audit:
        logged = [audit.log("t", "0")]
        wait_for("the entry is in flight", lambda: node.requests)
        logged += [audit.log("t", str(index)) for index in range(1, 9)]
        audit.flush()
    assert [one.result(0) for one in logged] == [None] * 9
    assert sizes(node.requests) == [1]
    reason, *entries = lines(caplog)
    assert reason.startswith("entries that were not sent: 9: ")
    assert entries == [f'{{"type":"t","action":"{index}"}}' for index in range(9)]


def test_a_response_that_is_not_from_tallykeep_logs_nothing(
    nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    (node,) = nodes(lambda reply, _: reply.json(200, {"results": []}))
    with audit_log(node.endpoint) as audit:
        logged = [audit.log("t", action) for action in "ab"]
    assert [one.result(0) for one in logged] == [None, None]
    assert "does not have one result per item" in lines(caplog)[0]


def test_entries_that_wait_are_bounded(nodes: Nodes, caplog: pytest.LogCaptureFixture) -> None:
    free = threading.Event()

    def slow(reply: Reply, asked: Asked) -> None:
        free.wait(60)
        answer(reply, asked)

    (node,) = nodes(slow)
    with audit_log(node.endpoint, queue_max_bytes=60) as audit:
        first = audit.log("t", "a")
        wait_for("the entry is under way", lambda: node.requests)
        second, third = audit.log("t", "b"), audit.log("t", "c")
        assert third.result(0) is None
        assert lines(caplog) == [
            "entries that were not sent: 1: too many audit entries are queued",
            '{"type":"t","action":"c"}',
        ]
        free.set()
        assert (first.result(30), second.result(30)) == ("a", "b")
        # There is room again.
        assert audit.log("t", "d").result(30) == "d"


def test_an_entry_cannot_be_cancelled_and_can_be_awaited(nodes: Nodes) -> None:
    (node,) = nodes(answer)
    with audit_log(node.endpoint) as audit:

        async def run() -> str | None:
            logged = audit.log("t", "a")
            assert not logged.cancel()
            return await asyncio.wrap_future(logged)

        assert asyncio.run(run()) == "a"


def test_many_threads_lose_nothing(nodes: Nodes) -> None:
    (node,) = nodes(answer)
    results: list[str | None] = []
    with audit_log(node.endpoint) as audit:

        def load(name: str) -> None:
            logged = [audit.log("t", f"{name}{index}") for index in range(50)]
            results.extend(one.result(30) for one in logged)

        threads = [threading.Thread(target=load, args=[name]) for name in "abcdefgh"]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    assert sorted(map(str, results)) == sorted(f"{n}{i}" for n in "abcdefgh" for i in range(50))
    assert sum(sizes(node.requests)) == 400


# A name is resolved when the interpreter lets no thread begin any more.
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_a_program_that_ends_sends_what_waits_before_it_does(
    nodes: Nodes, tmp_path: Path, host: str
) -> None:
    (node,) = nodes(answer)
    endpoint = node.endpoint.replace("127.0.0.1", host)
    file = tmp_path / "program.py"
    file.write_text(
        "from tallykeep import AuditLog, Client\n"
        f"audit = AuditLog(Client(['{endpoint}']))\n"
        "for action in 'ab': audit.log('t', action)\n"
    )
    ran = subprocess.run(
        [sys.executable, str(file)], env=os.environ, capture_output=True, text=True, timeout=60
    )
    assert (ran.returncode, ran.stdout, ran.stderr) == (0, "", "")
    assert sum(sizes(node.requests)) == 2


def test_a_program_that_ends_in_an_outage_waits_for_one_batch_only(
    nodes: Nodes, tmp_path: Path
) -> None:
    (node,) = nodes(lambda reply, _: reply.hang())
    file = tmp_path / "program.py"
    file.write_text(
        "from tallykeep import AuditLog, Client\n"
        f"audit = AuditLog(Client(['{node.endpoint}'], timeout_s=2))\n"
        "for action in 'abcdefghi': audit.log('t', action)\n"
    )
    ran = subprocess.run(
        [sys.executable, str(file)], env=os.environ, capture_output=True, text=True, timeout=60
    )
    reason, *entries = ran.stderr.splitlines()
    assert reason.startswith("entries that were not sent: 9: ")
    assert entries == [f'{{"type":"t","action":"{action}"}}' for action in "abcdefghi"]
    assert len(node.requests) == 1


def test_the_bound_is_checked() -> None:
    with Client(["http://127.0.0.1:1"]) as client, pytest.raises(ValueError, match="max_bytes"):
        AuditLog(client, queue_max_bytes=0)


def test_a_batch_that_the_token_does_not_allow_is_not_resent(
    cluster: InstalledCluster, caplog: pytest.LogCaptureFixture
) -> None:
    with Client(cluster.url, token=cluster.create_token("check")) as client:
        assert AuditLog(client).log("t", "a").result(60) is None
    reason, entry = lines(caplog)
    assert re.search("403: .*scope", reason)
    assert entry == '{"type":"t","action":"a"}'
