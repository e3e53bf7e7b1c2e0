"""Tests Django under gunicorn's gevent worker, in which the client's threads are greenlets."""

import os
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tallykeep import Client
from tallykeep_testing.fixtures import unique_name
from tallykeep_testing.installed import InstalledCluster

CONFIGS = {
    "default": "",
    # The application is loaded before gevent patches the standard library, so the client has
    # unpatched locks and an unpatched TLS context.
    "preload": "preload_app = True",
    # gevent patches the standard library before the application is loaded. The client's threads are
    # then greenlets, which survive the fork into the gunicorn worker.
    "patched preload": "import gevent.monkey; gevent.monkey.patch_all(); preload_app = True",
}


@pytest.mark.parametrize("config", CONFIGS)
def test_django_under_gunicorn_counts_and_logs_each_request_once(
    cluster: InstalledCluster, config: str, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    type = unique_name()
    (tmp_path / "gunicorn.conf.py").write_text(CONFIGS[config])
    command = [sys.executable, "-m", "gunicorn", "-k", "gevent", "--no-control-socket"]
    command += ["--timeout=120", "--pythonpath", str(Path(__file__).parent), "support.shop"]
    with socket.create_server(("127.0.0.1", 0)) as listener:
        host, port = listener.getsockname()
        server = subprocess.Popen(
            [*command, f"--bind=fd://{listener.fileno()}"],
            cwd=tmp_path,
            env=os.environ | {"TALLYKEEP_URL": cluster.url, "SHOP_TYPE": type},
            pass_fds=[listener.fileno()],
            start_new_session=True,
        )

    def get(path: str) -> int:
        with closing(HTTPConnection(host, port, timeout=60)) as connection:
            connection.request("GET", path)
            return int(connection.getresponse().read())

    try:
        with ThreadPoolExecutor(20) as threads:
            counts = sorted(threads.map(get, (["/page"] * 4 + ["/subprocess"]) * 4))
        counts += map(get, ["/fork", "/page", "/outage"])
        server.terminate()
        assert server.wait(60) == 0
    finally:
        with suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        server.wait()

    log = capfd.readouterr().err
    assert "Traceback" not in log, log
    # At exit, the worker gives up resending, and writes the undelivered entry to its error log.
    plain_lines = [line for line in log.splitlines() if line.startswith("{")]
    assert sum('"action":"undelivered"' in line for line in plain_lines) == 1, log
    with Client(cluster.url, timeout_s=60) as client:
        logged = sorted(int(entry.action) for entry in client.query(type=type).entries)
    assert counts == logged == list(range(1, 24))


FORK_WHILE_SENDING = """
import gevent.monkey; gevent.monkey.patch_all()
import os, sys, threading
from tallykeep import AuditLog, Client

audit = AuditLog(Client(timeout_s=60))
is_reporting, has_forked = threading.Event(), threading.Event()
# This callback blocks the greenlet that sends entries. The fork therefore happens after the entry
# was sent, but before it is removed from the queue.
logged = audit.log(sys.argv[1], "parent")
logged.add_done_callback(lambda _: is_reporting.set() or has_forked.wait())
is_reporting.wait()
child = os.fork()
has_forked.set()
if not child:
    assert audit.log(sys.argv[1], "child").result(60)
else:
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


def test_forked_child_does_not_resend_audit_entries_that_its_parent_has_sent(
    cluster: InstalledCluster,
) -> None:
    type = unique_name()
    result = subprocess.run(
        [sys.executable, "-c", FORK_WHILE_SENDING, type],
        env=os.environ | {"TALLYKEEP_URL": cluster.url},
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert (result.returncode, result.stderr) == (0, "")
    with Client(cluster.url, timeout_s=60) as client:
        assert [entry.action for entry in client.query(type=type).entries] == ["child", "parent"]


KILL_WHILE_STREAMING = """
import gevent.monkey; gevent.monkey.patch_all()
import gevent, gevent.event, sys
from tallykeep import Client, Limit

client, limits = Client(timeout_s=60), [Limit(100, 3_600_000, name="tokens")]
is_streaming = gevent.event.Event()

def stream():
    with client.reserve(sys.argv[1], limits=limits, cost={"tokens": 50})[1] as reservation:
        reservation.record({"tokens": 7})
        is_streaming.set()
        gevent.sleep(600)

request = gevent.spawn(stream)
is_streaming.wait()
# The first kill makes the greenlet leave the `with` block, which starts the commit. The second kill
# interrupts the greenlet while it waits for that commit.
request.kill(block=False)
request.kill()
client.close()
print(Client(timeout_s=60).check(sys.argv[1], limits=limits, cost=0).remaining)
"""


def test_killed_greenlet_commits_the_cost_recorded_on_its_reservation(
    cluster: InstalledCluster,
) -> None:
    result = subprocess.run(
        [sys.executable, "-c", KILL_WHILE_STREAMING, unique_name()],
        env=os.environ | {"TALLYKEEP_URL": cluster.url},
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert (result.returncode, result.stderr, result.stdout) == (0, "", "93\n")
