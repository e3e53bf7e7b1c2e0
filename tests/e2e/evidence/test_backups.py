"""Tests scheduled backups against an S3 emulator."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path

from tallykeep_testing import BINARY
from tallykeep_testing.cluster import running_cluster
from tallykeep_testing.http import get, send
from tallykeep_testing.wait import wait_for

SETTINGS = '[backups]\nurl = "s3://audit/backups"\ninterval = "2s"\nkeep = 2\n'
NEW_NODE = """
cluster = "python"
id = 1
data = "data"
nodes = [{ id = 1, http = "127.0.0.1:7001", peer = "127.0.0.1:7101" }]
"""


def test_newest_s3_backup_can_be_restored_after_older_backups_are_pruned(
    bucket, tmp_path: Path
) -> None:
    def list_backups() -> dict[int, str]:
        """Maps the last Raft log index of each completed backup to the backup's S3 key."""
        keys = {file.key for file in bucket.objects.all()}
        names = (key for key in keys if key.endswith(".tar") and f"{key}.partial" not in keys)
        return {int(key.split("_")[3]): key for key in sorted(names)}

    with running_cluster(3, SETTINGS) as cluster:
        node = cluster.endpoints[0]
        # Log 10 MB of entries. The backup's tar file must stay under 1 MiB, because the entries
        # belong in separate S3 objects.
        for _ in range(50):
            details = {"text": os.urandom(100_000).hex()}
            send("POST", f"{node}/log", {"type": "t", "action": "a", "details": details})
        logged = json.loads(get(f"{node}/admin/cluster").content)["stateHash"]["applied"]
        wait_for("older backups are rotated away", lambda: min(list_backups(), default=0) > logged)

    newest = list_backups()[max(list_backups())]
    assert bucket.Object(newest).content_length < 1 << 20
    assert sum(file.size for file in bucket.objects.filter(Prefix="backups/files/")) > 5_000_000
    config = tmp_path / "node.toml"
    config.write_text(NEW_NODE)
    restore = [BINARY, "restore", "s3://audit/backups", "--drill", "--config", config]
    restored = subprocess.run(restore, capture_output=True, text=True, timeout=120)
    assert restored.returncode == 0, restored
    assert f"s3://audit/{newest}" in restored.stdout
