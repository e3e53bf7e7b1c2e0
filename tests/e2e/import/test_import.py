"""Moves a PostgreSQL table into a cluster with the commands of docs/guide/import.md.

`IMPORT_ROWS` sets the size of the table."""

from __future__ import annotations

import json
import os
import select
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from threading import Event
from typing import Any

import psycopg
import pytest

from tallykeep_testing import BINARY
from tallykeep_testing.cluster import running_cluster
from tallykeep_testing.http import fetch, send
from tallykeep_testing.manual import find_command
from tallykeep_testing.ports import free_port
from tallykeep_testing.processes import Servers, run_program
from tallykeep_testing.wait import wait_for

ROWS = int(os.environ.get("IMPORT_ROWS", "200000"))
PAGE = "guide/import.md"
# The rows span 13 months. One in 100 is from today.
TABLE = rf"""
CREATE TABLE history AS SELECT
    n::bigint AS event_id,
    now() - (n * 0.618034 % 1) * CASE
        WHEN n % 100 = 0 THEN now() - date_trunc('day', now(), 'UTC')
        ELSE interval '396 days' END AS created_at,
    (ARRAY['signed', 'amended', 'résilié'])[n % 3 + 1] AS event,
    nullif(n % 7000, 1) AS actor_id,
    nullif(n % 40, 2) AS org_id,
    CASE WHEN n % 11 > 0
        THEN jsonb_build_object('n', n, 'price', 10.25, 'note', E'"20 €", a\\b;\n日本') END AS payload,
    (ARRAY['web', E'two\r\nlines', '''=1', '4.0', NULL])[n % 5 + 1] AS source,
    md5(n::text)::uuid AS request_id,
    '192.0.2.0'::inet + n % 256 AS ip
FROM generate_series(1, {ROWS}) n
"""
# Both parts have rows of every day, and a third of the rows are in both.
PARTS = ["event_id % 3 <> 0", "event_id % 3 <> 1"]

Shell = Callable[[str], str]


@pytest.fixture(scope="module")
def database(tmp_path_factory: pytest.TempPathFactory) -> Iterator[psycopg.Connection]:
    """Starts PostgreSQL with the table `history`, and points `PGHOST` and its relatives to it."""
    servers, port = Servers(tmp_path_factory.mktemp("postgresql")), str(free_port())
    # PostgreSQL refuses to run as root.
    user = ["unshare", "--map-user=nobody"] if os.getuid() == 0 else []
    data = ["-D", servers.data(1)]
    run_program([*user, "initdb", *data, "-U", "postgres", "--no-locale", "-E", "UTF8"])
    servers.spawn(1, [*user, "postgres", *data, "-h", "127.0.0.1", "-k", "", "-p", port])
    variables = {"HOST": "127.0.0.1", "PORT": port, "USER": "postgres", "DATABASE": "postgres"}
    try:
        with pytest.MonkeyPatch.context() as patch:
            for name, value in variables.items():
                patch.setenv(f"PG{name}", value)
            # The offset changes with the season.
            patch.setenv("PGTZ", "Europe/Berlin")
            wait_for("PostgreSQL starts", lambda: subprocess.call(["pg_isready", "-q"]) == 0)
            with psycopg.connect(autocommit=True) as connection:
                connection.execute(TABLE)
                yield connection
    finally:
        servers.terminate()


@pytest.fixture
def node() -> Iterator[str]:
    """Starts three nodes, and yields the URL of one."""
    with running_cluster(3) as cluster:
        yield cluster.endpoints[0]


@pytest.fixture
def shell(node: str, tmp_path: Path) -> Shell:
    """Returns a function that runs a command of the manual, and returns its output."""
    (tmp_path / "tallykeep").symlink_to(Path(BINARY).resolve())
    path = f"{tmp_path}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = {"PATH": path, "TALLYKEEP_ENDPOINT": node}
    return lambda command: run_program(["bash", "-ec", command], None, environment, tmp_path)


@contextmanager
def logging_application(node: str) -> Iterator[list[str]]:
    """Logs entries until the block ends. Yields the growing list of their ids."""
    ids: list[str] = []
    stop = Event()

    def log() -> None:
        while not stop.wait(0.01):
            response = send("POST", f"{node}/log", {"type": "live", "action": "visited"})
            ids.append(json.loads(response.content)["id"])

    with ThreadPoolExecutor() as pool:
        application = pool.submit(log)
        try:
            wait_for("the application logs", lambda: ids)
            yield ids
        finally:
            stop.set()
        application.result()


def read_table(database: psycopg.Connection) -> dict[str, dict[str, Any]]:
    """Returns the entry that each row must become, by id."""
    rows = database.execute("""
        SELECT jsonb_strip_nulls(jsonb_build_object(
            'id', event_id::text, 'timestamp', floor(extract(epoch FROM created_at) * 1000),
            'type', 'contract', 'action', event, 'userId', actor_id::text, 'tenant', org_id::text,
            'details', payload, 'source', source, 'request_id', request_id, 'ip', host(ip)))
        FROM history""")
    return {entry["id"]: entry for (entry,) in rows}


def parse_lines(text: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in text.split("\n") if line]


@pytest.mark.parametrize(
    ("tool", "file"),
    [("\\copy (", "audit.csv"), ("row_to_json(", "audit.ndjson"), ("pandas.", "audit.json")],
    ids=["copy", "row_to_json", "pandas"],
)
def test_a_table_moves_in_as_two_overlapping_parts_while_an_application_logs(
    database: psycopg.Connection, node: str, shell: Shell, tmp_path: Path, tool: str, file: str
) -> None:
    shell(find_command(PAGE, "--retention"))
    commands = [
        find_command(PAGE, words, {"audit.csv": f"--json {file}"})
        for words in ("import --dry-run", "import audit.csv")
    ]
    imported = repeated = 0
    with logging_application(node) as live_ids:
        for part in PARTS:
            database.execute(
                f"CREATE OR REPLACE VIEW audit_events AS SELECT * FROM history WHERE {part}"
            )
            shell(find_command(PAGE, tool))
            preview, summary = (json.loads(shell(command)) for command in commands)
            assert (preview["imported"], preview["altered"]) == (summary["imported"], {})
            imported += summary["imported"]
            repeated += summary["alreadyThere"]
    assert (imported, repeated) == (ROWS, (ROWS + 1) // 3)

    exported = parse_lines(shell("tallykeep export --format ndjson"))
    assert len(exported) == ROWS + len(live_ids)
    assert {entry["id"] for entry in exported if entry["type"] == "live"} == set(live_ids)
    # CSV omits a missing value of a further column, and JSON has null.
    by_id = {
        entry["id"]: {name: value for name, value in entry.items() if value is not None}
        for entry in exported
    }
    for id, entry in read_table(database).items():
        assert by_id[id] == entry

    (tmp_path / "policy").write_bytes(fetch(f"{node}/ledger/tlog/policy"))
    days = {datetime.fromtimestamp(entry["timestamp"] // 1000, UTC).date() for entry in exported}
    for day in days:
        shell(f"tallykeep export --bundle --binding AUDIT_LOGGER --object {day} {day}.bundle")
    shell("tallykeep export --bundle ledger.bundle")
    shell("tallykeep verify --trust-policy policy *.bundle")
    lines = (line for day in days for line in parse_lines((tmp_path / f"{day}.bundle").read_text()))
    proven = {line["entry"]["id"]: line["entry"] for line in lines if "entry" in line}
    assert proven == {entry["id"]: entry for entry in exported}


def test_a_long_import_prints_its_progress_without_a_terminal(node: str) -> None:
    row = {"id": 1, "timestamp": int(time.time() - 60) * 1000, "type": "t", "action": "a"}
    command = [BINARY, "import", "-", "--dry-run", "--endpoint", node]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE) as process:

        def send_rows_until_progress() -> bool:
            process.stdin.write(f"{json.dumps(row)}\n".encode() * 1000)
            return bool(select.select([process.stderr], [], [], 0.2)[0])

        wait_for("the command prints a line", send_rows_until_progress)
        assert process.communicate()[1].startswith(b"checked ")
    assert process.returncode == 0
