"""Tests the audit log's archive against an S3 emulator."""

from __future__ import annotations

import gzip
import json
import os
import subprocess
import time
from pathlib import Path

from tallykeep_testing import BINARY
from tallykeep_testing.cluster import running_cluster
from tallykeep_testing.http import get, send
from tallykeep_testing.wait import wait_for

DAY_MS = 24 * 60 * 60 * 1000


def test_s3_archive_passes_verification_after_entries_are_redacted_and_expire(
    bucket, tmp_path: Path
) -> None:
    with running_cluster(3, '[archive]\nurl = "s3://audit/prod"\n') as cluster:
        node = cluster.endpoints[0]
        at_ms = int(time.time() * 1000) - 3 * DAY_MS
        # Use enough random data that the compressed archive file needs a multipart upload.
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
        for start in range(0, len(entries), 10):
            response = send(
                "POST", f"{node}/admin/import", {"entries": entries[start : start + 10]}
            )
            assert json.loads(response.content)["results"][9]["imported"], response.content

        def read_archive() -> bytes:
            return b"".join(
                gzip.decompress(file.get()["Body"].read()) for file in bucket.objects.all()
            )

        def command(*arguments: str) -> None:
            subprocess.run([BINARY, *arguments, "--endpoint", node], check=True, timeout=120)

        wait_for("the whole day is archived", lambda: b'"e399"' in read_archive(), timeout_s=180)
        assert all(file.key.startswith("prod/python/") for file in bucket.objects.all())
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
        assert entries[7]["details"]["text"].encode() not in read_archive()

        # Shorten the retention, so that the entries expire. This also tests downloads from S3,
        # because the leader reads the archived copy before it deletes entries from the cluster.
        command("settings", "set", "--retention", "1d", "--yes")
        query = {"startTime": 0, "limit": 0}
        wait_for(
            "the day has expired",
            lambda: b"archivedUntil" in send("POST", f"{node}/query", query).content,
        )
        (tmp_path / "policy").write_bytes(get(f"{node}/ledger/tlog/policy").content)
    for file in bucket.objects.all():
        path = tmp_path / "archive" / file.key
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(file.get()["Body"].read())
    verify = [BINARY, "verify", "--trust-policy", tmp_path / "policy", tmp_path / "archive"]
    verified = subprocess.run(verify, capture_output=True, text=True)
    assert verified.returncode == 0, verified
