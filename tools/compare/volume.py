"""Measures a request log of millions of realistic entries, on three nodes and on PostgreSQL."""

import json
import re
import statistics
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any, NamedTuple

import fill
from load import IDENTIFIERS, MODERATE_RATE, SAMPLE_S, bench, sample_checks
from nodes import Nodes
from peers import Postgres
from reading import Connection
from scenarios import Testbed
from tallykeep_testing import Failure
from tallykeep_testing.entries import Entries, encode_request_id
from tallykeep_testing.processes import CpuMeter, run_program

# The median of three runs does not depend on the first run's cold cache.
SCAN_RUNS = 3
PAGE_RUNS = 21
USER_PAGE = {"userId": "user-500", "limit": 100}
COUNT_BY_STATUS = {"by": "details.status"}
# The time for which checks are sent during counts.
CHECKS_S = 5 * SAMPLE_S


class Scan(NamedTuple):
    """A query that has no index in PostgreSQL, and the number of entries that it must find."""

    label: str
    path: str
    body: dict[str, Any]
    sql: str
    matches: int


def list_scans(total: int) -> list[Scan]:
    request = encode_request_id(total // 2)
    search = f"select count(*) from log where details->>'requestId' = '{request}'"
    groups = "select sum(n) from (select count(*) n from log group by %s) groups"
    by_status = groups % "details->>'status'"
    return [
        Scan("search in `details`, s", "/query", {"details": {"requestId": request}}, search, 1),
        Scan("count by action, s", "/count", {"by": "action"}, groups % "action", total),
        Scan("count by user, s", "/count", {"by": "userId"}, groups % "user_id", total),
        Scan("count by `details.status`, s", "/count", COUNT_BY_STATUS, by_status, total),
    ]


def measure(testbed: Testbed) -> None:
    total, nodes, entries = testbed.options.size, testbed.nodes(), Entries()
    meter = CpuMeter(nodes.pids())
    fill.post_batches(
        nodes, "/log/batch", "entries", entries.format, range(total), b'"success":true'
    )
    nodes.wait_for_compactions()
    cpu_s = meter.elapsed_s()[0] / len(nodes.http)
    disk_bytes = statistics.mean(map(nodes.disk_bytes, nodes.http))

    # A follower is less busy than the leader.
    follower = nodes.pick_follower()
    # The first query makes RocksDB rewrite the new table files, which would slow the others.
    _time_query(nodes, follower, "/query", USER_PAGE)
    nodes.wait_for_compactions()
    for scan in list_scans(total):
        runs = [_time_query(nodes, follower, scan.path, scan.body) for _ in range(SCAN_RUNS)]
        # A batch that `fill` has retried may be stored twice.
        if (found := min(found for _, found in runs)) < scan.matches:
            raise Failure(f"{scan.label}: {found} entries instead of {scan.matches}")
        testbed.record(scan.label, statistics.median(time_s for time_s, _ in runs))
    times_s = [_time_query(nodes, follower, "/query", USER_PAGE)[0] for _ in range(PAGE_RUNS)]
    testbed.record("a user's last 100, ms", statistics.median(times_s) * 1000)

    testbed.record("CPU per entry, µs", cpu_s / total * 1e6)
    testbed.record("disk per entry, bytes", disk_bytes / total)
    with closing(Connection(nodes.http[1])) as connection:
        backup_bytes = sum(map(len, connection.download("/admin/backup")))
    testbed.record("backup per entry, bytes", backup_bytes / total)
    latencies_ms = _sample_checks_during_counts(nodes, follower)
    testbed.record("p99 during counts, ms", statistics.median(latencies_ms))


def _time_query(nodes: Nodes, node: int, path: str, body: dict[str, Any]) -> tuple[float, int]:
    """Reads pages up to the body's `limit`. Returns the seconds of waiting, and the matches."""
    waited_s, found = 0.0, 0
    with closing(Connection(nodes.http[node])) as connection:
        while True:
            time_s, content = connection.post(path, json.dumps(body).encode())
            page = json.loads(content)
            waited_s += time_s
            found += page["total" if path == "/count" else "count"]
            if "cursor" not in page or ("limit" in body and found >= body["limit"]):
                return waited_s, found
            body = body | {"cursor": page["cursor"]}


def _sample_checks_during_counts(nodes: Nodes, node: int) -> list[float]:
    stop = threading.Event()

    def repeat_count() -> None:
        while not stop.is_set():
            _time_query(nodes, node, "/count", COUNT_BY_STATUS)

    send_checks = bench(nodes, IDENTIFIERS, "--warm-up", "0s", "--rate", MODERATE_RATE)
    with ThreadPoolExecutor(1) as threads:
        counts, end_s = threads.submit(repeat_count), time.monotonic() + CHECKS_S
        try:
            latencies_ms = sample_checks(send_checks, lambda: time.monotonic() > end_s)
        finally:
            stop.set()
        counts.result()
    return latencies_ms


def measure_postgres(testbed: Testbed) -> None:
    total, postgres = (
        testbed.options.size,
        Postgres(testbed.servers("postgres"), is_replicated=False),
    )
    psql = ["psql", "-XqAt", "--variable=ON_ERROR_STOP=1", postgres.url]
    # Loading is not measured, so the indexes are built last, which is faster.
    statements = [
        """create table log (id uuid default uuidv7(), at timestamptz default clock_timestamp(),
            type text, action text, user_id text, ip text, details jsonb)""",
        "copy log (type, action, user_id, ip, details) from stdin (freeze)",
        "alter table log add primary key (id)",
        *(f"create index on log ({column}, at)" for column in ("type", "action", "user_id", "ip")),
    ]
    command = [*psql, "--single-transaction", *(f"--command={sql}" for sql in statements)]
    entries = Entries()
    with subprocess.Popen(command, stdin=subprocess.PIPE, text=True) as copy:
        assert copy.stdin
        for start in range(0, total, fill.BATCH):
            drawn = entries.draw(range(start, min(start + fill.BATCH, total)))
            rows = "".join(
                f'{kind}\t{action}\t{user}\t{ip}\t{details},"requestId":"{request}"}}\n'
                for (kind, action, details), (user, ip), request in drawn
            )
            copy.stdin.write(rows.replace("\\", "\\\\"))
    postgres.send("vacuum analyze log")
    for scan in list_scans(total):
        output = run_program([*psql, "-c", r"\timing on", *["-c", scan.sql] * SCAN_RUNS])
        if output.split()[0] != str(scan.matches):
            raise Failure(f"{scan.label}: PostgreSQL responded {output}")
        times_ms = map(float, re.findall(r"Time: ([\d.]+)", output))
        testbed.record(scan.label, statistics.median(times_ms) / 1000)
