"""Every sample of the README does what the README says, on an installed cluster."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from support.cluster import running_cluster
from support.installed import InstalledCluster
from support.readme import README, run_command

# The samples, each with the output that stands behind it.
SAMPLES = re.findall(r"```python\n([^`]*)```\n```text\n(.*?)```\n", README, re.DOTALL)
# What differs from run to run.
PLACEHOLDERS = {
    "id": "[0-9a-f-]{36}",
    "time": r"\d{4}-\d\d-\d\dT[\d:.]{12}Z",
    "token": "[0-9a-f]{16}",
}
# For the text in a sample: the command that ends its section, and a pattern for what that prints.
COUNTED = {
    '"signup"': ("objects limiter", "5/1h +1 "),
    "flask_limiter": ("--name-prefix limits:", "2001:db8:0:0::/64"),
}


@pytest.fixture(scope="module")
def url(cluster: InstalledCluster) -> str:
    return run_command(cluster, "tokens create")


def test_every_program_is_a_sample() -> None:
    # tests/e2e/litellm runs the module for the proxy.
    assert len(SAMPLES) == README.count("```python") - 1 == 11
    assert all(any(text in code for code, _ in SAMPLES) for text in COUNTED)


def test_the_quick_start_needs_no_tls_or_token(tmp_path: Path) -> None:
    code, output = SAMPLES[0]
    with running_cluster(1) as plain:
        assert run(re.sub('127[^"]+', plain.hosts[0], code), tmp_path) == output


@pytest.mark.parametrize("index", range(1, len(SAMPLES)))
def test_sample(
    index: int,
    cluster: InstalledCluster,
    url: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    code, output = SAMPLES[index]
    monkeypatch.setenv("TALLYKEEP_URL", url)
    if "import litellm" in code:
        # To import it again, in a process of its own, would take many seconds.
        exec(code, {})
        printed = capsys.readouterr().out
    else:
        printed = run(code, tmp_path)
    pattern = re.sub(r"<(\w+)>", lambda name: PLACEHOLDERS[name[1]], re.escape(output))
    assert re.fullmatch(pattern, printed), printed
    for text, (command, shown) in COUNTED.items():
        if text in code:
            assert re.search(shown, run_command(cluster, command))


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
    assert (ran.returncode, ran.stderr) == (0, "")
    return ran.stdout
