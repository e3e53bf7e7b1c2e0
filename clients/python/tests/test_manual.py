"""Runs each code sample of the README and the manual on a real cluster, and checks its output."""

from __future__ import annotations

import os
import re
import signal
import socket
import subprocess
import sys
from itertools import pairwise
from pathlib import Path

import pytest

from tallykeep_testing import ROOT
from tallykeep_testing.client_pages import PAGES, run_command
from tallykeep_testing.cluster import running_cluster
from tallykeep_testing.installed import InstalledCluster
from tallykeep_testing.markdown import code_blocks, parse_code
from tallykeep_testing.ports import free_port
from tallykeep_testing.wait import wait_for

TEXT = (ROOT / "clients/python/README.md").read_text() + PAGES
# The titles of the sections that start a web server.
FRAMEWORKS = ("Django", "Django REST framework", "Flask", "FastAPI")
# Each code sample, paired with the expected output that follows it.
SAMPLES = [
    (code.text, output.text)
    for code, output in pairwise(parse_code(TEXT))
    if (code.language, output.language) == ("python", "text")
]
# Patterns for the parts of the output that differ between runs.
PLACEHOLDERS = {
    "id": "[0-9a-f-]{36}",
    "time": r"\d{4}-\d\d-\d\dT[\d:.]{12}Z",
    "token": "[0-9a-f]{16}",
}
# Some samples are followed by a `tallykeep` command. Each key here is a substring of
# such a sample. Each value is (substring of the command, regex for its output).
FOLLOW_UP_COMMANDS = {
    '"signup"': ("objects limiter", "5/1h +1 "),
    "flask_limiter": ("--name-prefix limits:", "2001:db8:0:0::/64"),
}


@pytest.fixture(scope="module")
def url(cluster: InstalledCluster) -> str:
    return run_command(cluster, "tokens create")


def test_every_python_block_is_tested() -> None:
    # tests/e2e/litellm runs the module for the LiteLLM proxy, and tests/e2e/proxies the four
    # blocks for nginx.
    assert len(SAMPLES) == len(code_blocks(TEXT, "python")) - len(FRAMEWORKS) - 1 - 4 == 6
    assert all(any(text in code for code, _ in SAMPLES) for text in FOLLOW_UP_COMMANDS)


def test_the_quick_start_needs_no_tls_or_token(tmp_path: Path) -> None:
    code, output = SAMPLES[0]
    with running_cluster(1) as plain:
        assert run(re.sub('127[^"]+', plain.hosts[0], code), tmp_path) == output


@pytest.mark.parametrize("index", range(1, len(SAMPLES)))
def test_sample_prints_its_documented_output(
    index: int,
    cluster: InstalledCluster,
    url: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    code, output = SAMPLES[index]
    # One sample sends 10,000 checks at once, which can exceed its timeout on a busy machine.
    code = code.replace("timeout_s=10)", "timeout_s=60)")
    monkeypatch.setenv("TALLYKEEP_URL", url)
    if "import litellm" in code:
        # Run the sample in this process, because a new one takes many seconds to import LiteLLM.
        exec(code, {})
        stdout = capsys.readouterr().out
    else:
        stdout = run(code, tmp_path)
    pattern = re.sub(r"<(\w+)>", lambda name: PLACEHOLDERS[name[1]], re.escape(output))
    assert re.fullmatch(pattern, stdout), stdout
    for text, (command, expected) in FOLLOW_UP_COMMANDS.items():
        if text in code:
            assert re.search(expected, run_command(cluster, command))


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_web_server_sends_its_documented_responses(
    framework: str, url: str, tmp_path: Path
) -> None:
    port = free_port()
    section = PAGES.split(f"\n## {framework}\n")[1].split("\n## ")[0].replace("8000", str(port))
    *setup, serve, request = code_blocks(section, "sh")
    (code,), (output,) = code_blocks(section, "python"), code_blocks(section, "text")
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    env = {**os.environ, "PATH": path, "TALLYKEEP_URL": url}
    for command in setup:
        subprocess.run(command, shell=True, cwd=tmp_path, env=env, check=True)
    (tmp_path / code.splitlines()[0].removeprefix("# ")).write_text(code)

    def is_listening() -> bool:
        with socket.create_connection(("127.0.0.1", port)):
            return True

    with subprocess.Popen(serve, shell=True, cwd=tmp_path, env=env, process_group=0) as server:
        try:
            wait_for("the server listens", is_listening)
            assert subprocess.check_output(request, shell=True, text=True) == output
        finally:
            # Django's server runs in a child process.
            os.killpg(server.pid, signal.SIGKILL)


def run(code: str, directory: Path) -> str:
    """Runs a program, asserts that it succeeds, and returns its stdout."""
    file = directory / "sample.py"
    file.write_text(code)
    result = subprocess.run(
        [sys.executable, "-W", "error::SyntaxWarning", str(file)],
        cwd=directory,
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert (result.returncode, result.stderr) == (0, "")
    return result.stdout
