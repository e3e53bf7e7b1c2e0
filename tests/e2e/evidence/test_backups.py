"""Scheduled backups go to S3, which an emulator plays."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path

from support.cluster import BINARY, running_cluster
from support.http import get, send
from support.wait import wait_for

SETTINGS = '[backups]\nurl = "s3://audit/backups"\ninterval = "2s"\nkeep = 2\n'
NEW_NODE = """
cluster = "python"
id = 1
data = "data"
nodes = [{ id = 1, http = "127.0.0.1:7001", peer = "127.0.0.1:7101" }]
"""


def test_backups_are_rotated_and_the_newest_is_restored(bucket, tmp_path: Path) -> None:
    def finished() -> dict[int, str]:
        """The keys of the verified backups, by their last log entries."""
        keys = {one.key for one in bucket.objects.all()}
        names = (key for key in keys if key.endswith(".tar") and f"{key}.partial" not in keys)
        return {int(key.split("_")[3]): key for key in sorted(names)}

    with running_cluster(3, SETTINGS) as cluster:
        node = cluster.endpoints[0]
        # Much more than a backup's tar file contains.
        for _ in range(50):
            details = {"text": os.urandom(100_000).hex()}
            send("POST", f"{node}/log", {"type": "t", "action": "a", "details": details})
        logged = json.loads(get(f"{node}/admin/cluster").content)["stateHash"]["applied"]
        wait_for("older backups are rotated away", lambda: min(finished(), default=0) > logged)

    newest = finished()[max(finished())]
    assert bucket.Object(newest).content_length < 1 << 20
    assert sum(one.size for one in bucket.objects.filter(Prefix="backups/files/")) > 5_000_000
    config = tmp_path / "node.toml"
    config.write_text(NEW_NODE)
    restore = [BINARY, "restore", "s3://audit/backups", "--drill", "--config", config]
    restored = subprocess.run(restore, capture_output=True, text=True, timeout=120)
    assert restored.returncode == 0, restored
    assert f"s3://audit/{newest}" in restored.stdout
