"""Tests when ``AuditLog.log`` waits for room in its queue, and when it gives up the entry."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from tallykeep import Client
from tallykeep_testing.fake import FakeNode, ReceivedRequest, Reply, list_items
from tallykeep_testing.fixtures import Nodes, unique_name
from tallykeep_testing.installed import InstalledCluster
from tallykeep_testing.wait import wait_for
from test_audit_log import accept_entries, list_error_messages, open_audit_log

# Room for one entry whose action is one letter.
ONE_ENTRY_BYTES = 30


@pytest.fixture
def gate() -> Iterator[threading.Event]:
    yield (event := threading.Event())
    event.set()


@pytest.fixture
def node(nodes: Nodes, gate: threading.Event) -> FakeNode:
    """Returns a node that responds once ``gate`` is set."""

    def respond(reply: Reply, request: ReceivedRequest) -> None:
        gate.wait(60)
        accept_entries(reply, request)

    return nodes(respond)[0]


def test_loop_that_logs_more_than_the_queue_holds_loses_no_entry(nodes: Nodes) -> None:
    def respond_slowly(reply: Reply, request: ReceivedRequest) -> None:
        time.sleep(0.05)
        accept_entries(reply, request)

    (node,), actions = nodes(respond_slowly), [str(index) for index in range(3_000)]
    with open_audit_log(node.endpoint) as audit:
        logged = [audit.log("t", action, details={"text": "x" * 12_000}) for action in actions]
    assert [future.result(0) for future in logged] == actions


def test_log_waits_for_the_first_acknowledgement_and_keeps_the_order(
    node: FakeNode, gate: threading.Event
) -> None:
    with open_audit_log(node.endpoint, 60, queue_max_bytes=ONE_ENTRY_BYTES) as audit:
        audit.log("t", "a")
        with ThreadPoolExecutor() as threads:
            # This entry alone exceeds the size of the queue.
            waiting = threads.submit(audit.log, "t", "b" * 100)
            with pytest.raises(TimeoutError):
                waiting.result(0.2)
            gate.set()
        audit.log("t", "c")
    assert [entry["action"][0] for entry in list_items(node, "entries")] == [*"abc"]


def test_log_does_not_wait_on_an_event_loop(
    node: FakeNode, gate: threading.Event, caplog: pytest.LogCaptureFixture
) -> None:
    async def log() -> list[Future[str | None]]:
        return [audit.log("t", action) for action in "ab"]

    with open_audit_log(node.endpoint, 60, queue_max_bytes=ONE_ENTRY_BYTES) as audit:
        first, second = asyncio.run(log())
        assert (first.done(), second.result(0)) == (False, None)
        gate.set()
    assert list_error_messages(caplog) == [
        "entries that were not sent: 1: too many audit entries are queued",
        '{"type":"t","action":"b"}',
    ]


def test_log_does_not_wait_on_the_thread_that_sends_the_entries(
    node: FakeNode, gate: threading.Event
) -> None:
    inner = Future[Future[str | None]]()
    with open_audit_log(node.endpoint, 60, queue_max_bytes=ONE_ENTRY_BYTES) as audit:
        audit.log("t", "a").add_done_callback(lambda _: inner.set_result(audit.log("t", "b")))
        gate.set()
        assert inner.result(30).result(0) is None


def test_outage_ends_the_wait_and_no_call_waits_until_the_next_acknowledgement(
    nodes: Nodes, gate: threading.Event
) -> None:
    def fail(reply: Reply, _: ReceivedRequest) -> None:
        gate.wait(60)
        reply.problem(503, "no_leader", {"Retry-After": "900"})

    (node,) = nodes(fail)
    with open_audit_log(node.endpoint, 600, queue_max_bytes=ONE_ENTRY_BYTES) as audit:
        audit.log("t", "a")
        with ThreadPoolExecutor() as threads:
            waiting = threads.submit(audit.log, "t", "b")
            wait_for("the call waits", lambda: len(audit._queue) == 2)
            gate.set()
            second = waiting.result(30)
        assert audit.log("t", "c").result(0) is None
        node.handler = accept_entries
        assert second.result(30) == "b"
        wait_for("the queue is empty", lambda: not audit._is_working)
        assert [one.result(30) for one in [audit.log("t", action) for action in "def"]] == [*"def"]


def test_only_one_call_waits_for_the_timeout_if_the_queue_is_stuck(
    node: FakeNode, gate: threading.Event
) -> None:
    is_stuck, resume = threading.Event(), threading.Event()

    def stall(_: object) -> None:
        is_stuck.set()
        resume.wait(60)

    with open_audit_log(node.endpoint, 2, queue_max_bytes=ONE_ENTRY_BYTES) as audit:
        audit.log("t", "a").add_done_callback(stall)
        gate.set()
        assert is_stuck.wait(60)
        start_s = time.monotonic()
        second = audit.log("t", "b")
        assert 2 <= time.monotonic() - start_s < 30
        assert audit.log("t", "c").result(0) is None
        resume.set()
        assert second.result(30) == "b"


START = """
import os, signal, sys, threading, time
from tallykeep import AuditLog, Client
audit = AuditLog(Client(timeout_s=60), queue_max_bytes=100)
log = lambda action: audit.log(sys.argv[1], action)
"""
GEVENT = "import gevent.monkey; gevent.monkey.patch_all()\n"
PROGRAMS = {
    # The handler interrupts its thread while that holds the log's lock.
    "signal": f"""{START}
signal.signal(signal.SIGTERM, lambda *_: (log("b"), log("c"), audit.flush()))
log("a")
with audit._lock:
    signal.raise_signal(signal.SIGTERM)
""",
    # The child inherits a full queue, and a greenlet that waits for room.
    "gevent and fork": f"""{GEVENT}{START}
log("a")
waiting = gevent.spawn(log, "b")
gevent.sleep(0)
if child := os.fork():
    os.waitpid(child, 0)
    waiting.get()
else:
    log("c").result()
    os._exit(0)
""",
    "gevent patches late": f"""{START}{GEVENT}
gevent.joinall([gevent.spawn(log, action) for action in "abc"], raise_error=True)
""",
    # The hub, in which signal handlers usually run, cannot wait.
    "gevent's hub": f"""{GEVENT}{START}
import logging; logging.disable()
log("a")
results = []
gevent.get_hub().loop.run_callback(lambda: results.append(log("given up")))
log("b"), log("c")
assert results[0].result(0) is None
""",
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_full_queue_neither_deadlocks_nor_duplicates_entries(
    cluster: InstalledCluster, name: str
) -> None:
    result = subprocess.run(
        [sys.executable, "-c", PROGRAMS[name], type := unique_name()],
        env=os.environ | {"TALLYKEEP_URL": cluster.url},
        capture_output=True,
        text=True,
        timeout=50,
    )
    assert (result.returncode, result.stderr) == (0, "")
    with Client(cluster.url, timeout_s=60) as client:
        assert sorted(entry.action for entry in client.query(type=type).entries) == [*"abc"]
