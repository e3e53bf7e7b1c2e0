"""Tests that a third-party witness detects a rollback of all three nodes' disks.

A witness is an external server that cosigns a log's checkpoints, but only if each one extends the
previous one."""

from __future__ import annotations

import json
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tallykeep_testing import BINARY
from tallykeep_testing.cluster import Cluster, running_cluster
from tallykeep_testing.http import fetch, get, send
from tallykeep_testing.ports import free_address
from tallykeep_testing.wait import wait_for

NAME = "witness.example/w1"


class Witness:
    """Runs aics-witness, a third-party witness server. It starts with no logs registered."""

    def __init__(self, folder: Path) -> None:
        self._config = folder / "witness.json"
        address = free_address()
        self.url = f"http://{address}"
        self.key = self.run("init", "--name", NAME, "--listen", address).strip()
        self.process = subprocess.Popen(self._command("serve"))

    def run(self, *arguments: str) -> str:
        """Runs an aics-witness command, and returns the output."""
        return subprocess.check_output(self._command(*arguments), text=True)

    def _command(self, *arguments: str) -> list[str]:
        return [sys.executable, "-m", "aics_witness", *arguments, "--config", str(self._config)]


@pytest.fixture
def witness(tmp_path: Path) -> Iterator[Witness]:
    """Starts a witness, and waits until it is healthy."""
    witness = Witness(tmp_path)
    try:
        wait_for("the witness runs", lambda: get(f"{witness.url}/healthz").status == 200)
        yield witness
    finally:
        witness.process.kill()
        witness.process.wait()


@pytest.fixture
def cluster(tmp_path: Path, witness: Witness) -> Iterator[Cluster]:
    """Yields three nodes that are configured to use the witness. The test must start them."""
    (tmp_path / "nodes").mkdir()
    settings = '[ledger]\ninterval = "1s"\n'
    settings += f'[[ledger.witnesses]]\nurl = "{witness.url}"\nkey = "{witness.key}"\n'
    cluster = Cluster(tmp_path / "nodes", 3, settings)
    yield cluster
    cluster.kill_all()


def wait_for_outcome(cluster: Cluster, outcome: str) -> None:
    metric = f'tallykeep_witness_requests_total{{outcome="{outcome}",witness="{NAME}"}}'.encode()
    nodes = cluster.endpoints
    wait_for(outcome, lambda: any(metric in get(f"{node}/metrics").content for node in nodes))


def test_nodes_reach_a_witness_through_https_proxy(
    witness: Witness, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = witness.url.removeprefix("http://")
    settings = f'[[ledger.witnesses]]\nurl = "https://{address}"\nkey = "{witness.key}"\n'
    with socket.create_server(("127.0.0.1", 0)) as proxy:
        monkeypatch.setenv("HTTPS_PROXY", "http://%s:%d" % proxy.getsockname())
        monkeypatch.setenv("NO_PROXY", "")
        proxy.settimeout(60)
        with running_cluster(1, settings), proxy.accept()[0] as connection:
            assert connection.makefile().readline().startswith(f"CONNECT {address} ")


def test_witness_reports_a_conflict_after_all_nodes_are_rolled_back_to_older_data(
    witness: Witness, cluster: Cluster, tmp_path: Path
) -> None:
    node = cluster.endpoints[0]
    log = f"{node}/do/AUDIT_LOGGER/name/payments"

    def append(action: str) -> None:
        assert send("POST", f"{log}/log", {"type": "t", "action": action}).status == 200

    def verify(*kept: str) -> subprocess.CompletedProcess[str]:
        """Exports the cluster's logs, and runs `tallykeep verify` on the exported files.

        `kept` names earlier exports that the verifier should compare with the new ones."""
        (tmp_path / "log.bundle").write_bytes(fetch(f"{log}/tlog/bundle"))
        (tmp_path / "ledger.bundle").write_bytes(fetch(f"{node}/ledger/tlog/bundle"))
        command = [
            BINARY,
            "verify",
            "--trust-policy",
            "policy",
            "ledger.bundle",
            "log.bundle",
            *kept,
        ]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)

    cluster.start_all()
    policy = wait_for("the nodes have keys", lambda: fetch(f"{node}/ledger/tlog/policy"))
    (tmp_path / "policy").write_bytes(policy)
    wait_for_outcome(cluster, "rejected")
    key = policy.decode().split()[1]
    witness.run("add-log", "--origin", key.partition("+")[0], "--vkey", key)
    witness.process.send_signal(signal.SIGHUP)
    append("first")
    wait_for("the first entry is witnessed", lambda: verify().returncode == 0)

    cluster.kill_all()
    shutil.copytree(tmp_path / "nodes", tmp_path / "earlier")
    cluster.start_all()
    append("theft")
    wait_for("the theft is witnessed", lambda: verify().returncode == 0)
    assert b"theft" in (tmp_path / "log.bundle").read_bytes()
    shutil.copy(tmp_path / "ledger.bundle", tmp_path / "kept.bundle")

    cluster.kill_all()
    shutil.rmtree(tmp_path / "nodes")
    shutil.copytree(tmp_path / "earlier", tmp_path / "nodes")
    cluster.start_all()
    # After the rollback, the cluster has fewer events than the witness has signed, so the witness
    # reports a conflict.
    wait_for_outcome(cluster, "conflict")
    append("harmless")
    # Grow the rolled-back history past the size that the witness signed. The witness must then
    # detect that the history has forked.
    for number in range(10):
        send("POST", f"{log}{number}/log", {"type": "t", "action": "filler"})
    wait_for("the witness has evidence of the fork", lambda: json.loads(witness.run("evidence")))
    forged = verify()
    assert b"harmless" in (tmp_path / "log.bundle").read_bytes()
    assert forged.returncode == 1 and "witness" in forged.stderr, forged
    compared = verify("kept.bundle")
    assert compared.returncode == 1 and "fork: another file" in compared.stderr, compared
