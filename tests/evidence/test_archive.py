"""Finished days of the audit log are archived in S3, which an emulator plays."""

from __future__ import annotations

import gzip
import json
import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import boto3
import pytest
from moto.server import ThreadedMotoServer
from support.cluster import BINARY, running_cluster
from support.http import get, send
from support.wait import wait_for

DAY_MS = 24 * 60 * 60 * 1000


@pytest.fixture
def bucket(monkeypatch: pytest.MonkeyPatch) -> Iterator[object]:
    """An empty bucket. The environment has what nodes need to write to it."""
    server = ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
    server.start()
    host, port = server.get_host_and_port()
    monkeypatch.setenv("AWS_ENDPOINT", f"http://{host}:{port}")
    monkeypatch.setenv("AWS_ALLOW_HTTP", "true")
    monkeypatch.setenv("AWS_REGION", "us-east-1")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "key")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    s3 = boto3.resource("s3", endpoint_url=f"http://{host}:{port}", region_name="us-east-1")
    yield s3.create_bucket(Bucket="audit")
    server.stop()


def test_a_finished_day_is_in_the_bucket_with_its_proof(bucket, tmp_path: Path) -> None:
    with running_cluster(3, '[archive]\nurl = "s3://audit/prod"\n') as cluster:
        node = cluster.endpoints[0]
        at_ms = int(time.time() * 1000) - 3 * DAY_MS
        # So much that the file is uploaded in parts, although it is compressed.
        entries = [
            {
                "id": f"e{number:03}",
                "timestamp": at_ms,
                "type": "t",
                "action": "a",
                "details": {"text": os.urandom(30_000).hex()},
            }
            for number in range(400)
        ]
        for place in range(0, len(entries), 10):
            answer = send("POST", f"{node}/admin/import", {"entries": entries[place : place + 10]})
            assert json.loads(answer.content)["results"][9]["imported"], answer.content

        def archived() -> object:
            # It may have been written before the import was complete.
            files = [(one.key, gzip.decompress(one.get()["Body"].read())) for one in bucket.objects.all()]
            return next((file for file in files if b'"e399"' in file[1]), None)

        key, day = wait_for("the whole day is archived", archived)
        assert key.startswith("prod/python/")
        (tmp_path / "day").write_bytes(day)
        (tmp_path / "policy").write_bytes(get(f"{node}/ledger/tlog/policy").content)
    verify = [BINARY, "verify", "--policy", tmp_path / "policy", tmp_path / "day"]
    verified = subprocess.run(verify, capture_output=True, text=True)
    assert verified.returncode == 0, verified
    assert "had 400 entries" in verified.stdout
