"""A child that is forked has nothing of its parent's: no connection, no lock, no entry."""

from __future__ import annotations

import os
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from conftest import Nodes
from support.fake import allow, announcing, checks
from support.installed import InstalledCluster
from support.ports import dead_endpoint
from test_audit_log import answer
from test_transport import drop

pytestmark = pytest.mark.skipif(not hasattr(os, "fork"), reason="this platform does not fork")

# A program of its own, for pytest has threads and hooks that are none of the matter.
HEAD = """
import faulthandler, os, signal, sys, threading
faulthandler.register(signal.SIGALRM, chain=True)
from tallykeep import AsyncClient, AuditLog, Client, _nodes

# Tests count requests, and on a busy machine one would be repeated.
_nodes.HEDGE_S = 30

def forked(work):
    "Runs it in a child, and gives the child's id. A child that hangs says where, and ends."
    id = os.fork()
    if id:
        return id
    signal.alarm(60)
    code = 1
    try:
        code = work() or 0
    except BaseException:
        import traceback
        traceback.print_exc()
    finally:
        sys.stderr.flush()
        os._exit(code)

def ended(ids):
    for id in ids:
        status = os.waitpid(id, 0)[1]
        assert status == 0, f"a child ended with {status}"
"""


def run(tmp_path: Path, program: str, *endpoints: str) -> None:
    """Runs a program that must not fail. It finds the endpoints in ``sys.argv``."""
    file = tmp_path / "program.py"
    file.write_text(HEAD + textwrap.dedent(program))
    # Python warns of a fork while there are threads.
    ran = subprocess.run(
        [sys.executable, "-W", "ignore::DeprecationWarning", str(file), *endpoints],
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert (ran.returncode, ran.stderr) == (0, "")


def test_each_child_gets_its_own_decisions(cluster: InstalledCluster, tmp_path: Path) -> None:
    # Each has a limit that no other has, so that another's answer shows.
    program = """
    client = Client(sys.argv[1], timeout_s=60)
    def count(name, limit):
        for index in range(150):
            decision = client.check(name, "fork", requests=limit, window_ms=3_600_000)
            assert decision.remaining == limit - 1 - index, (name, index, decision)
    for index in range(3):
        client.check("warm", "fork", requests=100, window_ms=3_600_000)
    children = [forked(lambda: count(f"child{n}", 1_000 * n)) for n in range(1, 5)]
    count("parent", 9_000)
    ended(children)
    """
    run(tmp_path, program, cluster.url)


def test_a_parents_connections_outlive_its_children(nodes: Nodes, tmp_path: Path) -> None:
    program = """
    client = Client(sys.argv[1:])
    def check():
        assert client.check("a", requests=1, window_ms=1).allowed
    check()
    # One closes its client, and one ends as a program does, with everything collected.
    ended([forked(lambda: (check(), client.close()) and 0)])
    id = os.fork()
    if not id:
        check()
        sys.exit()
    ended([id])
    check()
    """
    (node,) = nodes(allow)
    run(tmp_path, program, node.endpoint)
    assert (len(node.requests), node.connection_count) == (4, 3)


def test_a_fork_while_other_threads_call(nodes: Nodes, tmp_path: Path) -> None:
    # At any moment one of them holds some lock, or has a request under way.
    program = """
    client = Client(sys.argv[1:], timeout_s=60)
    audit = AuditLog(client)
    is_over = False
    def load():
        while not is_over:
            assert client.check("a", requests=1, window_ms=1).allowed
            assert audit.log("t", "parent").result(60) == "parent"
    threads = [threading.Thread(target=load) for _ in range(4)]
    for thread in threads: thread.start()
    def child():
        assert client.check("a", requests=1, window_ms=1).allowed
        logged = audit.log("t", "child")
        audit.flush()
        assert logged.result(0) == "child"
    for _ in range(20):
        id = os.fork()
        if not id:
            # Ends as a program does, with everything collected, also what was under way.
            child()
            sys.exit()
        ended([forked(child), id])
    is_over = True
    for thread in threads: thread.join()
    """

    (node,) = nodes(lambda reply, asked: (answer if "log" in asked.path else allow)(reply, asked))
    run(tmp_path, program, node.endpoint)


def test_threads_that_fork_at_once(nodes: Nodes, tmp_path: Path) -> None:
    program = """
    client = Client(sys.argv[1:], timeout_s=60)
    def check():
        assert client.check("a", requests=1, window_ms=1).allowed
    def fork():
        for _ in range(20):
            ended([forked(check)])
            check()
    check()
    threads = [threading.Thread(target=fork) for _ in range(4)]
    for thread in threads: thread.start()
    for thread in threads: thread.join()
    """
    (node,) = nodes(allow)
    run(tmp_path, program, node.endpoint)
    counted = {asked.key: len(checks(asked)) for asked in node.requests}
    assert sum(counted.values()) == 1 + 4 * 20 * 2


def test_entries_that_wait_at_the_fork_are_sent_once_and_by_the_parent(
    nodes: Nodes, tmp_path: Path
) -> None:
    program = """
    audit = AuditLog(Client(sys.argv[1:]))
    audit.log("t", "before")
    def child():
        audit.flush()
        logged = [audit.log("t", "child") for _ in range(20)]
        audit.flush()
        assert [one.result(0) for one in logged] == ["child"] * 20
    ended([forked(child) for _ in range(2)])
    audit.log("t", "after")
    audit.flush()
    """
    (node,) = nodes(answer)
    run(tmp_path, program, node.endpoint)
    bodies = b"".join(asked.body for asked in node.requests)
    assert [bodies.count(b'"%s"' % action) for action in (b"before", b"after", b"child")] == [
        *(1, 1, 40)
    ]


def test_a_child_has_its_own_fallback_count_and_its_lock(tmp_path: Path) -> None:
    program = """
    import logging
    logging.disable()
    client = Client(sys.argv[1:])
    def count():
        passed = [client.check("a", requests=3, window_ms=3_600_000).allowed for _ in range(5)]
        assert passed == [True] * 3 + [False] * 2, passed
    count()
    with client._session.fallback._lock:
        ended([forked(count)])
    """
    run(tmp_path, program, dead_endpoint())


def test_children_have_their_own_keys(nodes: Nodes, tmp_path: Path) -> None:
    program = """
    import random
    client = Client(sys.argv[1:])
    def check():
        random.seed(1)
        assert client.check("a", requests=1, window_ms=1).counted
    check()
    ended([forked(check) for _ in range(3)])
    check()
    """
    (node,) = nodes(allow)
    run(tmp_path, program, node.endpoint)
    assert len({asked.key for asked in node.requests}) == 5


def test_a_client_for_asyncio_begins_anew_in_a_child(nodes: Nodes, tmp_path: Path) -> None:
    program = """
    import asyncio
    client = AsyncClient(sys.argv[1:])
    async def check():
        assert (await client.check("a", requests=1, window_ms=1)).allowed
    asyncio.run(check())
    ended([forked(lambda: asyncio.run(check())) for _ in range(3)])
    """
    (node,) = nodes(allow)
    run(tmp_path, program, node.endpoint)
    assert (len(node.requests), node.connection_count) == (4, 4)


def test_children_and_new_event_loops_know_the_members(nodes: Nodes, tmp_path: Path) -> None:
    program = """
    import asyncio
    client = AsyncClient(sys.argv[1:])
    def check():
        assert asyncio.run(client.check("a", requests=1, window_ms=1)).counted
    check()
    ended([forked(check)])
    check()
    """
    (member,) = nodes(allow)
    responses = iter([announcing(member)])
    (node,) = nodes(lambda reply, asked: next(responses, drop)(reply, asked))
    run(tmp_path, program, node.endpoint)
    assert len(member.requests) == 2


def test_a_child_cannot_call_on_its_parents_loop(nodes: Nodes, tmp_path: Path) -> None:
    program = """
    import asyncio, pytest
    client, loop = AsyncClient(sys.argv[1:]), asyncio.new_event_loop()
    def check():
        assert loop.run_until_complete(client.check("a", requests=1, window_ms=1)).counted
    def child():
        with pytest.raises(RuntimeError, match="needs a new event loop"):
            check()
        loop.run_until_complete(client.close())
    check()
    ended([forked(child)])
    check()
    """
    (node,) = nodes(allow)
    run(tmp_path, program, node.endpoint)
    assert (len(node.requests), node.connection_count) == (2, 1)
