"""DuckDB reads the archive, with the commands of docs/guide/search.md."""

from __future__ import annotations

import gzip
import json
import os
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path

from support.cluster import ROOT, running_cluster
from support.http import send
from support.wait import wait_for

PAGE = (ROOT / "docs/guide/search.md").read_text()
ENTRIES = [json.loads(line) for line in re.findall(r'(?m)^\{"type":"order".*', PAGE)]
MAKE_VIEW, ASK = re.findall(r"```sh\n(duckdb .*?)```", PAGE, re.DOTALL)
ANSWER = re.findall(r"```text\n(.*?)```", PAGE, re.DOTALL)[-1]
DAY_MS = 24 * 60 * 60 * 1000


def test_the_page(tmp_path: Path) -> None:
    archive = tmp_path / "archive"
    at_ms = int(time.time() * 1000) - 3 * DAY_MS
    # Values on which a reader that guesses types would fail.
    odd = {"type": "odd", "action": "a", "details": {"order": "none", "n": 2**70}}
    entries = [
        entry | {"id": f"e{number}", "timestamp": at_ms}
        for number, entry in enumerate([*ENTRIES, odd])
    ]
    with running_cluster(1, f'[archive]\nurl = "{archive.as_uri()}"\n') as cluster:
        answer = send("POST", f"{cluster.endpoints[0]}/admin/import", {"entries": entries})
        assert json.loads(answer.content)["results"][3]["imported"], answer.content
        wait_for(
            "the day is archived",
            lambda: any(
                b'"e3"' in gzip.decompress(file.read_bytes())
                for file in archive.rglob("*.ndjson.gz")
            ),
        )
    # After a restore, another incarnation has the same entries.
    [incarnation] = archive.glob("*/*")
    shutil.copytree(incarnation, incarnation.with_name("restored"))

    def output(commands: str) -> str:
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        environment = os.environ | {"HOME": str(tmp_path), "PATH": path}
        done = subprocess.run(
            ["bash", "-ec", commands], cwd=archive, env=environment, capture_output=True, text=True
        )
        assert done.returncode == 0, done
        return done.stdout

    output(MAKE_VIEW)
    assert output(ASK) == ANSWER
    times = "SELECT count(*), epoch_ms(max(time)) FROM entries"
    assert output(f"duckdb -csv -noheader ~/audit.duckdb '{times}'") == f"4,{at_ms}\n"
