"""Starts nodes and elects leaders while syncs are slow."""

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from conftest import is_check_decided, run
from tallykeep_testing import ROOT
from tallykeep_testing.cluster import Cluster
from tallykeep_testing.fakeclock import build_shim
from tallykeep_testing.wait import wait_for

ELECTIONS = int(os.environ.get("ELECTIONS", "20"))


def slow_down_disks(cluster, directory):
    """Returns a function that sets the delay of each sync on one node."""
    delays_ns = {}
    for id in cluster.ids:
        (shim := directory / f"shim{id}").mkdir()
        library, file, delays_ns[id] = build_shim(ROOT / "tools/chaos/harness/slowdisk.c", shim)
        cluster.environments[id] = {"LD_PRELOAD": str(library), "CHAOS_DISK": str(file)}

    def set_delay(id, delay_ms):
        delays_ns[id][0] = delay_ms * 1_000_000

    return set_delay


@pytest.fixture
def one_core():
    """Puts the nodes on one core, where a candidate most often handles replies out of order."""
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {max(cores)})
    yield
    os.sched_setaffinity(0, cores)


def wait_for_decision(endpoints, deadline):
    """Returns true if one of the nodes decides a check before the deadline."""
    decided = []

    def probe(endpoint):
        while not decided and time.monotonic() < deadline:
            if is_check_decided(endpoint):
                decided.append(time.monotonic())
            time.sleep(0.1)

    with ThreadPoolExecutor() as pool:
        list(pool.map(probe, endpoints))
    return bool(decided) and decided[0] < deadline


@pytest.mark.usefixtures("one_core")
@pytest.mark.parametrize("delay_ms", [300, 650, 1000])
def test_lost_leader_is_replaced_within_20_s_if_one_follower_is_slow(tmp_path, delay_ms):
    cluster = Cluster(tmp_path, 3)
    set_delay = slow_down_disks(cluster, tmp_path)
    try:
        cluster.start_all()
        for number in range(ELECTIONS):
            assert run(cluster, "status --wait-ready 60s").returncode == 0
            leader = cluster.leader()
            followers = [id for id in cluster.ids if id != leader]
            slow = followers[number % 2]
            set_delay(slow, delay_ms)
            assert is_check_decided(cluster.endpoints[leader - 1])
            # A frozen leader keeps its connections open, so its followers notice the loss later.
            cluster.signal(leader, signal.SIGSTOP if number % 4 == 3 else signal.SIGKILL)
            endpoints = [cluster.endpoints[id - 1] for id in followers]
            assert wait_for_decision(endpoints, time.monotonic() + 20), f"election {number}"
            set_delay(slow, 0)
            if number % 4 == 3:
                cluster.signal(leader, signal.SIGKILL)
            cluster.start(leader)
            cluster.wait_ready(leader)
    finally:
        cluster.kill_all()


def test_node_with_the_default_log_size_starts_within_15_s_at_250_ms_for_each_sync(tmp_path):
    cluster = Cluster(tmp_path, 1, snapshot_log_bytes=None)
    set_delay = slow_down_disks(cluster, tmp_path)
    log = tmp_path / "node1.log"
    try:
        cluster.start_all()
        cluster.signal(1, signal.SIGKILL)
        log.unlink()
        set_delay(1, 250)
        began = time.monotonic()
        cluster.start(1)
        wait_for("the node says what it is doing", lambda: "opening the" in log.read_text(), 5)
        cluster.wait_ready(1)
        assert time.monotonic() - began < 15
    finally:
        cluster.kill_all()
