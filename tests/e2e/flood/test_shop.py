"""Tests that a flood through each client hurts only its sender, while the cluster is healthy."""

import asyncio
import contextlib
import csv
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from relay import Relay
from tallykeep_testing.installed import installed_cluster

HERE = Path(__file__).parent
LIMIT = 20
ROUNDS = 60
# At this distance, a client keeps up with the attacker's logins only if it sends them in batches.
ROUND_TRIP_S = 0.15
SHOPS = {
    "js": ["node", HERE / "shop.mjs"],
    "threads": [sys.executable, HERE / "shop.py"],
    "asyncio": [sys.executable, HERE / "shop.py"],
    "rust": [os.environ["RUST_SHOP"]],
}


async def run_shop(cluster, client):
    """Returns the shop's report, and the customer's usage as CSV."""
    cluster.run("policy", "put", "login", f"{LIMIT}/1h")
    cluster.run("policy", "put", "api", "calls=0/month,metered")
    url = cluster.create_token("check", "billing", options=["--connection-string"])
    environment = os.environ | {"TALLYKEEP_URL": url}
    with contextlib.ExitStack() as stack:
        await Relay(ROUND_TRIP_S).insert(cluster, stack)
        report = await asyncio.to_thread(
            subprocess.check_output, [*SHOPS[client], client], env=environment, timeout=120
        )
        usage = await asyncio.to_thread(cluster.run, "usage", client, "--format", "csv")
    return json.loads(report), usage


@pytest.mark.parametrize("client", SHOPS)
def test_attacker_gets_exactly_its_limit_while_others_are_served_and_billed_exactly(client):
    with installed_cluster(3) as cluster:
        report, usage = asyncio.run(run_shop(cluster, client))
    assert report == {"passed": LIMIT, "served": ROUNDS}
    periods = list(csv.DictReader(usage.splitlines()))
    bill = [sum(int(one[name]) for one in periods) for name in ("granted", "total", "overage")]
    assert bill == [10 * ROUNDS, 4 * ROUNDS, 0]
