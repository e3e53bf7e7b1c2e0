"""Tests ``examples/replay.py``, which replays a web server's access log against a cluster.

Set ``ACCESS_LOG`` to replay a file other than ``examples/access.log``.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

from tallykeep import Client
from tallykeep_testing import ROOT
from tallykeep_testing.fixtures import Stop
from tallykeep_testing.installed import InstalledCluster
from tallykeep_testing.wait import wait_for

ACCESS_LOG = Path(os.environ.get("ACCESS_LOG", ROOT / "examples/access.log"))
LIMIT = 20
DAY_MS = 24 * 60 * 60 * 1000


def name_visitor(address: str, time: str) -> str:
    """Returns the identifier under which an address is counted at a time of the access log."""
    return f"{address} {time[:11]}"


def test_access_log_replay_counts_each_day_separately(cluster: InstalledCluster) -> None:
    times = ["17/May/2015:00:00:00", "17/May/2015:23:59:59", "18/May/2015:00:00:00"]
    log = "".join(f'192.0.2.1 - - [{time} +0000] "GET / HTTP/1.1" 200 1\n' for time in times)
    command = [sys.executable, str(ROOT / "examples/replay.py"), "/dev/stdin"]
    command += ["--requests", "1", "--type", "days"]
    environment = os.environ | {"TALLYKEEP_URL": cluster.url}
    stdout = subprocess.check_output(command, env=environment, input=log, text=True)
    assert stdout.split() == ["allowed", "2", "denied", "1", "malformed", "0"]


def test_access_log_replay_counts_and_logs_each_line_once_despite_a_killed_leader(
    cluster: InstalledCluster, stop: Stop
) -> None:
    lines = ACCESS_LOG.read_text().splitlines(keepends=True)
    addresses = [line.split()[0] for line in lines]
    visitors = [name_visitor(line.split()[0], line.partition("[")[2]) for line in lines]
    allowed = {visitor: min(count, LIMIT) for visitor, count in Counter(visitors).items()}
    total = sum(allowed.values())
    command = [sys.executable, str(ROOT / "examples/replay.py"), "/dev/stdin"]
    command += ["--requests", str(LIMIT), "--concurrency", "16"]

    with Client(cluster.url, timeout_s=60) as client:
        environment = os.environ | {"TALLYKEEP_URL": cluster.url}
        with subprocess.Popen(
            command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        ) as replay:
            assert replay.stdin is not None
            leader, half = cluster.leader(), len(lines) // 2
            # Hold back the second half of the input until the leader is killed, so that the replay
            # cannot finish before the failover.
            replay.stdin.writelines(lines[:half])
            replay.stdin.flush()
            wait_for("an entry is logged", lambda: client.query(type="visits", limit=1).entries)
            stop(leader, signal.SIGKILL)
            stdout, _ = replay.communicate("".join(lines[half:]), timeout=300)

        assert replay.returncode == 0
        expected = f"allowed {total} denied {len(lines) - total} malformed 0"
        assert stdout.split() == expected.split()

        with client.export("ndjson", type="visits") as parts:
            entries = [json.loads(line) for line in b"".join(parts).splitlines()]
        logged = sorted((entry["details"]["line"], entry["ip"]) for entry in entries)
        assert logged == list(enumerate(addresses, start=1))
        served = [entry for entry in entries if entry["details"]["allowed"]]
        assert Counter(name_visitor(one["ip"], one["details"]["time"]) for one in served) == allowed
        # Compare each address's remaining count, to verify that no check was counted twice.
        for visitor, count in allowed.items():
            decision = client.check(visitor, "visits", requests=LIMIT, window_ms=DAY_MS, cost=0)
            assert (decision.counted, decision.remaining) == (True, LIMIT - count)
