"""Tests the archive and backups in a bucket that is behind a slow or silent link."""

from __future__ import annotations

import contextlib
import gzip
import json
import os
import re
import socket
import socketserver
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tallykeep_testing import BINARY
from tallykeep_testing.cluster import Cluster, running_cluster
from tallykeep_testing.http import send
from tallykeep_testing.wait import wait_for

DAY_MS = 24 * 60 * 60 * 1000
# 2 Mbit/s.
BYTES_PER_S = 250_000


class Link(socketserver.ThreadingTCPServer):
    """A proxy whose connections share `BYTES_PER_S` in each direction."""

    daemon_threads = True

    def __init__(self, port: int) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self._target = ("127.0.0.1", port)
        self._uplink, self._downlink = threading.Lock(), threading.Lock()
        self.uploaded_bytes = 0

    def finish_request(self, request: Any, client_address: Any) -> None:
        with socket.create_connection(self._target) as server:
            back = threading.Thread(target=self._carry, args=(server, request, self._downlink))
            back.start()
            self._carry(request, server, self._uplink)
            back.join()

    def _carry(self, source: socket.socket, target: socket.socket, wire: threading.Lock) -> None:
        with contextlib.suppress(OSError):
            while chunk := source.recv(16_384):
                with wire:
                    time.sleep(len(chunk) / BYTES_PER_S)
                    if wire is self._uplink:
                        self.uploaded_bytes += len(chunk)
                target.sendall(chunk)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


@pytest.fixture
def link(bucket: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Link]:
    """Creates the bucket, and puts the link between it and the nodes."""
    bucket.create()
    with Link(int(os.environ["AWS_ENDPOINT"].rpartition(":")[2])) as link:
        threading.Thread(target=link.serve_forever).start()
        monkeypatch.setenv("AWS_ENDPOINT", "http://%s:%d" % link.server_address)
        yield link
        link.shutdown()


def import_day(node: str, megabytes: int) -> None:
    """Imports Ann's entry, after others that take about `megabytes` once compressed."""
    common = {"timestamp": int(time.time() * 1000) - 3 * DAY_MS, "type": "t", "action": "a"}
    filler = ({"details": {"text": os.urandom(100_000).hex()}} for _ in range(megabytes * 10))
    for number, fields in enumerate([*filler, {"userId": "ann@"}]):
        entry = {"id": f"e{number:04}"} | common | fields
        response = send("POST", f"{node}/admin/import", {"entries": [entry]})
        assert json.loads(response.content)["results"][0].get("imported"), response.content


def run(node: str, line: str) -> None:
    subprocess.run([BINARY, *line.split(), "--endpoint", node], check=True, timeout=600)


def wait_for_segment(bucket: Any) -> Any:
    def find() -> list[Any]:
        return [file for file in bucket.objects.all() if file.size > 1_000_000]

    return wait_for("the segment arrives", find, 600, interval_s=1)[0]


def test_segment_of_several_parts_arrives_at_the_first_attempt(bucket: Any, link: Link) -> None:
    with running_cluster(1) as cluster:
        node = cluster.endpoints[0]
        import_day(node, 22)
        run(node, "settings set --archive s3://audit-logs/prod")
        segment = wait_for_segment(bucket)
        assert link.uploaded_bytes < 1.05 * segment.size


def test_redaction_reads_and_rewrites_a_segment(bucket: Any, link: Link) -> None:
    with running_cluster(1) as cluster:
        node = cluster.endpoints[0]
        import_day(node, 8)
        run(node, "settings set --archive s3://audit-logs/prod")
        segment = wait_for_segment(bucket)
        run(node, "redact --user ann@ --reason r --yes")
        assert b"ann@" not in gzip.decompress(segment.get()["Body"].read())


@pytest.mark.usefixtures("link")
def test_backup_of_a_large_file_succeeds(bucket: Any, tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1)
    config = tmp_path / "node1.toml"
    # Each snapshot would write a small file.
    settings = re.sub(r"snapshot_log_bytes = .*\n", "", config.read_text())
    config.write_text(settings)
    try:
        cluster.start_all()
        import_day(cluster.endpoints[0], 8)
        cluster.kill_all()
        config.write_text(settings + '[backups]\nurl = "s3://audit-logs/backups"\n')
        cluster.start_all()
        wait_for(
            "a backup is complete",
            lambda: any(file.key.endswith(".tar") for file in bucket.objects.all()),
            300,
            interval_s=1,
        )
    finally:
        cluster.kill_all()
    # A smaller file would arrive within the timeout of a small request.
    assert max(file.size for file in bucket.objects.all()) > 30 * BYTES_PER_S


@pytest.mark.usefixtures("bucket")
def test_request_to_a_silent_server_is_given_up_within_a_minute(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        monkeypatch.setenv("AWS_ENDPOINT", "http://%s:%d" % server.getsockname())
        server.settimeout(60)
        settings = '[archive]\nurl = "s3://audit-logs/prod"\n'
        with running_cluster(1, settings), server.accept()[0] as connection:
            connection.settimeout(60)
            assert connection.makefile("rb").read().startswith(b"GET /audit-logs")
