"""Erases entries on disks with little room. Each node has its own tmpfs, and all sizes are scaled down."""

import json
import random
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress

from conftest import is_check_decided, run
from sst import read_blocks
from tallykeep_testing.cluster import Cluster
from tallykeep_testing.http import send
from tallykeep_testing.wait import wait_for

MB = 1_000_000
DAY_MS = 86_400_000
USER = "user-gX8vQpL2mZr7"
REDACT = f"redact --user {USER} --reason request --yes"


@contextmanager
def mounted(directory, size_bytes):
    directory.mkdir(parents=True, exist_ok=True)
    options = f"size={size_bytes},mode=700"
    subprocess.run(["mount", "-t", "tmpfs", "-o", options, "none", directory], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", directory], check=True)


@contextmanager
def start_cluster(directory, count, reserve_bytes, mounts=("",)):
    settings = f"[storage]\ndisk_reserve_bytes = {reserve_bytes}\nwrite_buffer_bytes = {2 * MB}\n"
    cluster = Cluster(directory, count, settings)
    with ExitStack() as stack:
        for id in cluster.ids:
            for mount in mounts:
                stack.enter_context(mounted(directory / f"data{id}" / mount, 200 * MB))
        stack.callback(cluster.kill_all)
        cluster.start_all()
        yield cluster


def resize(data, size_bytes):
    subprocess.run(["mount", "-o", f"remount,size={int(size_bytes)}", data], check=True)


def wait_until_settled(data):
    """Returns the used space once it has not changed for three seconds."""
    sizes = []

    def is_settled():
        sizes.append(shutil.disk_usage(data).used)
        return len(sizes) > 6 and len(set(sizes[-6:])) == 1

    wait_for("the files stop changing", is_settled, interval_s=0.5)
    return sizes[-1]


def import_days(cluster, days, entries_per_day):
    """Imports entries of 1 KB. Every block has some of `USER`, so that an erasure rewrites all files."""
    noise = random.Random(1)
    now_ms = time.time_ns() // 1_000_000
    for day in range(days):
        for first in range(0, entries_per_day, 500):
            entries = [
                {
                    "id": f"{day}-{number:06}",
                    "timestamp": now_ms - (days - day) * DAY_MS + 3_600_000,
                    "type": "iam",
                    "action": "granted",
                    "userId": "other" if number % 100 else USER,
                    "details": {"noise": noise.randbytes(500).hex()},
                }
                for number in range(first, first + 500)
            ]
            response = send(
                "POST", f"{cluster.endpoints[0]}/admin/import", {"entries": entries}, 60
            )
            assert response.status == 200, response


def list_files_with_user(data):
    found = []
    for path in data.rglob("*"):
        # A compaction may remove a file, or still be writing it.
        with suppress(FileNotFoundError, IsADirectoryError, AssertionError):
            content = path.read_bytes()
            blocks = read_blocks(content) if path.suffix == ".sst" else [content]
            found += [path] * any(USER.encode() in block for block in blocks)
    return found


def test_three_nodes_with_a_third_of_their_disks_free_erase_a_user_from_30_days(tmp_path):
    with start_cluster(tmp_path, 3, 4 * MB) as cluster, ThreadPoolExecutor() as pool:
        disks = [tmp_path / f"data{id}" for id in cluster.ids]
        import_days(cluster, 30, 4_000)
        for data in disks:
            resize(data, wait_until_settled(data) * 1.5)
            assert any(path.suffix == ".sst" for path in list_files_with_user(data))
        redaction = pool.submit(run, cluster, REDACT)
        while not redaction.done():
            assert any(map(is_check_decided, cluster.endpoints))
            time.sleep(0.05)
        done = redaction.result()
        assert done.returncode == 0 and "1200 entries were redacted" in done.stdout, done.stderr
        assert all(map(is_check_decided, cluster.endpoints))
        assert [list_files_with_user(data) for data in disks] == [[], [], []]
        assert run(cluster, "count --user other").stdout == "118800\n"


def test_erasure_without_room_says_what_it_needs_and_ends_once_it_has_it(tmp_path):
    data = tmp_path / "data1"
    with start_cluster(tmp_path, 1, 20 * MB) as cluster:
        import_days(cluster, 1, 4_000)
        # An erasure replaces the snapshot, so that the next one cannot gain room from that.
        assert run(cluster, "redact --contains 0-000001 --reason request --yes").returncode == 0
        page = json.loads(
            run(cluster, f"export --user {USER} --format ndjson").stdout.split("\n")[0]
        )
        entry = {"id": page["id"], "timestamp": page["timestamp"], "reason": "request"}
        day = time.strftime("%F", time.gmtime(page["timestamp"] // 1000))
        resize(data, wait_until_settled(data) + 20.25 * MB)
        url = f"{cluster.endpoints[0]}/admin/redactions/AUDIT_LOGGER/name/{day}"
        assert send("POST", url, entry).status == 200
        wait_for("status says why", lambda: "MB more free disk" in run(cluster, "status").stdout)
        assert is_check_decided(cluster.endpoints[0])
        resize(data, 200 * MB)
        assert run(cluster, REDACT).returncode == 0
        assert list_files_with_user(data) == []


def test_node_whose_flush_found_no_space_continues_once_there_is_room(tmp_path):
    """The Raft log has a disk of its own, and no reserve keeps writes from the state's disk."""
    data = tmp_path / "data1"
    with start_cluster(tmp_path, 1, 0, ("", "log")) as cluster, ThreadPoolExecutor() as pool:
        resize(data, wait_until_settled(data) + 200_000)
        importing = pool.submit(import_days, cluster, 1, 4_000)
        log = tmp_path / "node1.log"
        wait_for("the disk is full", lambda: "No space left" in log.read_text())
        resize(data, 40 * MB)
        wait_for("checks are decided", lambda: is_check_decided(cluster.endpoints[0]))
        # A request that waits for the disk may time out.
        importing.exception()
        assert run(cluster, REDACT).returncode == 0
        assert list_files_with_user(data) == []
        assert "this node stopped" not in log.read_text()
