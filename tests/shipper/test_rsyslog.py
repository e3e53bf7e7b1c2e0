"""The recipe of docs/guide/feed.md: the files in cluster/rsyslog, with real nodes and a real rsyslog."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from support.cluster import BINARY, ROOT, running_cluster
from support.http import send
from support.wait import wait_for

RECIPE = ROOT / "cluster/rsyslog"


@contextmanager
def running(*command: str, **environment: str) -> Iterator[None]:
    """Runs a program, and stops it as systemd would."""
    with subprocess.Popen(command, env=os.environ | environment) as process:
        try:
            yield
        finally:
            process.terminate()
    assert process.returncode == 0


def test_the_siem_gets_every_entry_once(tmp_path: Path) -> None:
    def local(name: str) -> str:
        text = (RECIPE / name).read_text()
        return re.sub(r"/var/(log/tallykeep|lib/tallykeep-feed)", str(tmp_path), text)

    with running_cluster(3) as cluster, socket.socket() as siem:
        # It has its port, but refuses connections until it listens.
        siem.bind(("127.0.0.1", 0))
        siem.settimeout(60)
        target = f'"127.0.0.1" port="{siem.getsockname()[1]}"'
        config = local("tallykeep.conf").replace('"siem.example.com" port="514"', target)
        (tmp_path / "rsyslog.conf").write_text(f'global(workDirectory="{tmp_path}")\n{config}')
        rsyslog = [os.environ["RSYSLOGD"], "-n", "-iNONE", "-f", str(tmp_path / "rsyslog.conf")]
        (script,) = re.findall(r"ExecStart=/bin/sh -c '(.*)'", local("tallykeep-feed.service"))
        environment = {
            "PATH": f"{Path(BINARY).parent}:{os.environ['PATH']}",
            "TALLYKEEP_ENDPOINT": ",".join(cluster.endpoints),
        }
        sent = []

        def log(node: int, name: str, text: str) -> None:
            url = f"{cluster.endpoints[node - 1]}/do/AUDIT_LOGGER/name/{name}/log"
            entry = {"type": "t", "action": "a", "details": {"text": text}}

            def logged() -> str:
                answer = send("POST", url, entry, {"Idempotency-Key": str(len(sent))})
                return json.loads(answer.content)["id"]

            sent.append((name, wait_for("the entry is logged", logged), text))

        def until_in_file() -> None:
            file = tmp_path / "feed.ndjson"
            wait_for("the file has the last entry", lambda: sent[-1][1] in file.read_text())

        with running(*rsyslog):
            with running("sh", "-c", script, **environment):
                log(1, "a", 'two\nlines, "é"')
                until_in_file()
                cluster.signal(1, signal.SIGKILL)
                log(2, "b", "x" * 100_000)
                until_in_file()
            log(3, "a", "while the command is stopped")
            with running("sh", "-c", script, **environment):
                log(2, "b", "last")
                until_in_file()
            siem.listen()
            connection, _ = siem.accept()
            connection.settimeout(60)
            with connection, connection.makefile(encoding="utf-8") as lines:
                received = []
                while len(received) < len(sent):
                    item = json.loads(lines.readline().split(" ", 7)[7])
                    entry = item["entry"]
                    if entry["type"] == "t":
                        received.append((item["log"], entry["id"], entry["details"]["text"]))
        assert received == sent
