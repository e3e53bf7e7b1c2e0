"""Follows "Skip releases" in docs/operations/upgrade.md, from 0.3.0 to the working tree."""

import json
import os
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from signal import SIGKILL, SIGTERM

import pytest

from tallykeep_testing import BINARY
from tallykeep_testing.installed import InstalledCluster, installed_cluster
from tallykeep_testing.wait import wait_for

EARLIEST = {"TALLYKEEP_BIN": os.environ["TALLYKEEP_EARLIEST_BIN"]}
# These commands show the counts, the balances, the statements and the entries.
INSPECTIONS = [
    "check alice --type login --cost 0 --json",
    "check acme --type models --cost 0 --json",
    "grants list --json",
    "usage --format ndjson",
    "query --json",
    "query --binding tallykeep.usage --json",
]


@pytest.fixture
def old() -> Iterator[InstalledCluster]:
    """A cluster of 0.3.0 with a customer who has a statement and credits."""
    with installed_cluster(3, **EARLIEST) as cluster:
        now = datetime.now(UTC)
        for line in [
            "policy put login 5/1h",
            "policy put models tokens=100/month,metered",
            f"terms billing-period models acme --anchor {now - timedelta(days=2):%F}",
            "grants create models acme tokens 1000 --grant-id payment",
            "check acme --type models --cost 400",
            f"terms billing-period models acme --anchor {now - timedelta(days=1):%F} --yes",
            "check acme --type models --cost 30",
            "check alice --type login --cost 2",
            "log --type shop --action sale --user alice",
        ]:
            cluster.run(*line.split())
        yield cluster


def use_new_program(cluster: InstalledCluster) -> InstalledCluster:
    return InstalledCluster(cluster.folder, len(cluster.ids), {})


def inspect(cluster: InstalledCluster) -> list[object]:
    outputs = [cluster.run(*line.split()).splitlines() for line in INSPECTIONS]
    return [[json.loads(line) for line in lines] for lines in outputs]


def test_stopped_cluster_opens_with_the_same_data_once_a_majority_runs(
    old: InstalledCluster,
) -> None:
    before = inspect(old)
    assert all(before)
    # The killed nodes must replay their logs.
    for node, signal in [(1, SIGKILL), (2, SIGTERM), (3, SIGKILL)]:
        old.signal(node, signal)

    new = use_new_program(old)
    for nodes in [(1, 2), (3,)]:
        new.start(*nodes)
        assert inspect(new) == before
    assert json.loads(new.run("status", "--json", "--wait-ready", "60s"))["canLoseNode"]


def test_node_beside_old_ones_says_so_and_can_be_rolled_back(old: InstalledCluster) -> None:
    before = inspect(old)
    old.signal(1, SIGTERM)
    access = ["--endpoint", old.endpoints[0], "--ca", old.ca]
    access += ["--token-file", old.folder / "operator.token"]

    def ask_new_node(line: str) -> str:
        command = [BINARY, *line.split(), *access]
        result = subprocess.run(command, capture_output=True, text=True, timeout=60)
        return result.stdout + result.stderr if result.returncode != 0 else ""

    with subprocess.Popen([BINARY, "serve", "--config", old.folder / "1/etc/node.toml"]) as node:
        try:
            wait_for("status names the cause", lambda: "is too old" in ask_new_node("status"))
            assert "is too old" in ask_new_node("check alice --type login --timeout 2s")
            assert inspect(old) == before
        finally:
            node.terminate()

    old.start(1)
    old.signal(2, SIGTERM)
    assert inspect(old) == before
