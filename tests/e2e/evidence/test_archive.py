"""The audit log is archived in S3, which an emulator plays."""

from __future__ import annotations

import gzip
import json
import os
import subprocess
import time
from pathlib import Path

from support.cluster import BINARY, running_cluster
from support.http import get, send
from support.wait import wait_for

DAY_MS = 24 * 60 * 60 * 1000


def test_a_day_is_archived_redacted_and_read_back(bucket, tmp_path: Path) -> None:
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

        def texts() -> bytes:
            return b"".join(
                gzip.decompress(one.get()["Body"].read()) for one in bucket.objects.all()
            )

        def command(*arguments: str) -> None:
            subprocess.run([BINARY, *arguments, "--endpoint", node], check=True, timeout=120)

        wait_for("the whole day is archived", lambda: b'"e399"' in texts(), timeout_s=180)
        assert all(one.key.startswith("prod/python/") for one in bucket.objects.all())
        day = time.strftime("%Y-%m-%d", time.gmtime(at_ms / 1000))
        command(
            "redact",
            day,
            "--binding",
            "AUDIT_LOGGER",
            "--entry",
            "e007",
            "--time",
            str(at_ms),
            "--reason",
            "r",
        )
        assert entries[7]["details"]["text"].encode() not in texts()

        # The day is read back, and then expires.
        command("settings", "set", "--retention", "1d", "--yes")
        query = {"startTime": 0, "limit": 0}
        wait_for(
            "the day has expired",
            lambda: b"archivedUntil" in send("POST", f"{node}/query", query).content,
        )
        (tmp_path / "policy").write_bytes(get(f"{node}/ledger/tlog/policy").content)
    for one in bucket.objects.all():
        path = tmp_path / "archive" / one.key
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(one.get()["Body"].read())
    verify = [BINARY, "verify", "--trust-policy", tmp_path / "policy", tmp_path / "archive"]
    verified = subprocess.run(verify, capture_output=True, text=True)
    assert verified.returncode == 0, verified
