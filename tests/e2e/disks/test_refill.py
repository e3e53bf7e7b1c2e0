"""A node whose disk was full continues by itself once there is room. Each node has its own tmpfs."""

import os
import random
import re
import shutil
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest

from conftest import is_check_decided, run
from tallykeep_testing.http import send
from tallykeep_testing.wait import wait_for
from test_full import MB, REDACT, import_days, resize, start_cluster, wait_until_settled

ROUNDS = int(os.environ.get("DISK_ROUNDS", "2"))


@contextmanager
def repeating(action, threads=1):
    done = threading.Event()

    def repeat():
        while not done.wait(0.01):
            with suppress(OSError):
                action()

    with ThreadPoolExecutor(threads) as pool:
        running = [pool.submit(repeat) for _ in range(threads)]
        try:
            yield
        finally:
            done.set()
        for each in running:
            each.result()


def take_free_space(path):
    with path.open("ab") as file:
        os.posix_fallocate(file.fileno(), file.tell(), shutil.disk_usage(path).free or 1)


@contextmanager
def filled(data):
    """Acts as another program, which also takes the space that the node frees."""
    path = data / "other-program"
    with repeating(lambda: take_free_space(path)):
        yield
    path.unlink()


def log_batch(endpoint):
    entry = {"type": "t", "action": "a"}
    entries = [entry | {"details": {"noise": os.urandom(2000).hex()}} for _ in range(100)]
    if send("POST", f"{endpoint}/log/batch", {"entries": entries}, 3).status != 200:
        time.sleep(0.2)


@pytest.mark.parametrize("seed", range(ROUNDS))
@pytest.mark.parametrize("mounts", [("",), ("", "log")], ids=["one-disk", "log-apart"])
def test_disk_that_another_program_fills_and_frees_stops_no_node(tmp_path, mounts, seed):
    """Only a failed write of the Raft log may end the process, which then needs only to be started."""
    chance = random.Random(seed)
    data, log = tmp_path / "data1", tmp_path / "node1.log"
    with start_cluster(tmp_path, 1, 8 * MB, mounts) as cluster:
        endpoint = cluster.endpoints[0]
        with repeating(lambda: log_batch(endpoint), threads=4):
            wait_for("entries are flushed", lambda: any(data.glob("snapshots/*/*.sst")))
            time.sleep(chance.random())
            with filled(data):
                noticed = re.compile("the disk is full|waiting for disk space|this node stopped")
                wait_for("the node notices", lambda: noticed.search(log.read_text()))
                time.sleep(chance.uniform(3, 12))
        wait_for("the node serves or ends", lambda: has_stopped(log) or is_check_decided(endpoint))
        print(
            "ROUND", "exited" if has_stopped(log) else "served", "No space left" in log.read_text()
        )
        if has_stopped(log):
            reason = log.read_text().rpartition("this node stopped")[2]
            assert mounts == ("",) and re.search(r"data1/log.*No space left", reason), reason
            cluster.signal(1, signal.SIGKILL)
            cluster.start_all()
        entry = {"type": "t", "action": "a"}
        wait_for("it logs", lambda: send("POST", f"{endpoint}/log", entry).status == 200)
        wait_for("the disk is ample", lambda: " ample " in run(cluster, "status").stdout)


def has_stopped(log):
    return "this node stopped" in log.read_text()


def test_disk_is_reported_as_full_while_the_state_cannot_be_flushed(tmp_path):
    """Without a reserve, no amount of free space counts as full."""
    data = tmp_path / "data1"
    with start_cluster(tmp_path, 1, 0, ("", "log")) as cluster:
        with filled(data), repeating(lambda: log_batch(cluster.endpoints[0])):
            wait_for("status says so", lambda: " full " in run(cluster, "status").stdout, 30)
        wait_for("the disk is ample", lambda: " ample " in run(cluster, "status").stdout)
        wait_for("checks are decided", lambda: is_check_decided(cluster.endpoints[0]))


def test_node_starts_although_a_partial_snapshot_fills_its_disk(tmp_path):
    with start_cluster(tmp_path, 1, 4 * MB) as cluster:
        cluster.signal(1, signal.SIGKILL)
        partial = tmp_path / "data1/incoming/0"
        partial.mkdir(exist_ok=True)
        take_free_space(partial / "000012.sst")
        cluster.start_all()
        assert is_check_decided(cluster.endpoints[0])


def test_snapshot_that_does_not_fit_is_refused_until_the_missing_space_is_added(tmp_path):
    data, reserve_bytes = tmp_path / "data3", 2 * MB
    with start_cluster(tmp_path, 3, reserve_bytes) as cluster, ThreadPoolExecutor() as pool:
        # Node 3 stops while it is empty, or it could make room by compacting its own files.
        cluster.signal(3, signal.SIGTERM)
        import_days(cluster, 6, 4_000)
        # The erasure purges the logs, and then waits for node 3.
        redaction = pool.submit(run, cluster, REDACT)
        logs = [tmp_path / f"node{id}.log" for id in cluster.ids]
        wait_for(
            "two nodes erase", lambda: all("erased redacted" in it.read_text() for it in logs[:2])
        )
        size_bytes = wait_until_settled(data) + 8 * MB
        resize(data, size_bytes)
        cluster.start(3)
        wait_for(
            "the log says why", lambda: re.search(r"needs \d+ MB more", logs[2].read_text()), 30
        )
        wait_until_settled(data)
        found = wait_for(
            "status says why",
            lambda: re.search(r"node 3.* needs (\d+) MB more", run(cluster, "status").stdout),
        )
        assert shutil.disk_usage(data).free > reserve_bytes
        assert "receiving a snapshot" not in logs[2].read_text()
        resize(data, size_bytes + (int(found[1]) + 1) * MB)
        cluster.wait_ready(3)
        redaction.result()
        assert is_check_decided(cluster.endpoints[2])
