"""Every sample of the README, as it stands but for the endpoints, does what the README says."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from support.cluster import Cluster
from support.ports import dead_endpoint

README = (Path(__file__).parents[1] / "README.md").read_text()
# The samples, each with the output that stands behind it.
SAMPLES = re.findall(r"```python\n(.*?)```\n```text\n(.*?)```\n", README, re.DOTALL)
# What differs from run to run.
PLACEHOLDERS = {
    "id": "[0-9a-f-]{36}",
    "time": r"\d{4}-\d\d-\d\dT[\d:.]{12}Z",
}


def test_there_are_samples_and_no_code_that_is_none() -> None:
    assert len(SAMPLES) == 12
    fences = re.findall(r"^```\w+$", README, re.MULTILINE)
    assert fences == ["```python", "```text"] * len(SAMPLES)


@pytest.mark.parametrize("index", range(len(SAMPLES)))
def test_sample(
    index: int, cluster: Cluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    code, output = SAMPLES[index]
    dead = dead_endpoint()
    real = code.replace('"http://127.0.0.1:1"', repr(dead))
    real = re.sub(r'\["http://127\.0\.0\.1:7001".*?\]', repr(cluster.endpoints), real)
    real = re.sub(r"(?<=tallykeep://)127[^\"]+", ",".join(cluster.hosts), real)
    assert real != code
    if "import litellm" in code:
        # To import it again, in a process of its own, would take many seconds.
        exec(real, {})
        printed = capsys.readouterr().out
    else:
        printed = run(real, tmp_path)
    pattern = re.sub(r"<(\w+)>", lambda name: PLACEHOLDERS[name[1]], re.escape(output))
    assert re.fullmatch(pattern, printed), printed


def run(code: str, folder: Path) -> str:
    """Runs a program that must not fail, and gives what it prints."""
    file = folder / "sample.py"
    file.write_text(code)
    ran = subprocess.run(
        [sys.executable, "-W", "error::SyntaxWarning", str(file)],
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=60,
    )
    errors = re.sub("checks without a decision: .*\n", "", ran.stderr)
    assert (ran.returncode, errors) == (0, "")
    return ran.stdout
