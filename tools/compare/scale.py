"""Measures a cluster that stores millions of identifiers and audit entries."""

import shutil
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import fill
from load import (
    BENCH_CONNECTIONS,
    MODERATE_RATE,
    SAMPLE_S,
    Load,
    bench,
    compare,
    median,
    sample_checks,
)
from reading import Connection, follow_clocks
from tallykeep_testing import Failure
from tallykeep_testing.fakeclock import FakeClock
from tallykeep_testing.nodes import NODES

# The disk space to budget for one identifier plus one audit entry, summed over the three nodes. It
# covers rows, logs, data awaiting compaction, and a snapshot for a rejoining node.
ROW_DISK_BYTES = 3_000
# The fixed disk usage of Raft logs and write-ahead logs, regardless of the amount of data.
BASE_DISK_BYTES = 3 * 1024**3
DAYS, DAY_S = 30, 86_400
SETTINGS = {
    # No entry may expire during the run.
    "retention": "60d",
    # The cache is oversized, so that all rate limit counters stay in memory.
    "storage__limiter_cache_bytes": 5 * 1024**3,
}
LOAD_TIMEOUT_S = 900
REBUILD_TIMEOUT_S = 1_800

MIB = 1024**2


def measure(testbed):
    needed = testbed.options.size * ROW_DISK_BYTES + BASE_DISK_BYTES
    if shutil.disk_usage(testbed.directory).free < needed:
        raise Failure(f"{needed / 1024**3:.0f} GiB of free space are needed in {testbed.directory}")
    ScaleRun(testbed).run()


class ScaleRun:
    """Benchmarks a cluster that stores `count` identifiers and `count` audit entries."""

    def __init__(self, testbed):
        self.options = testbed.options
        self.count = testbed.options.size
        self.nodes = testbed.create_nodes()
        self._record = testbed.record
        self.peak_bytes = 0
        # Runs background tasks during a measurement. The pool needs no shutdown, because its tasks
        # fail and exit when the nodes are killed.
        self.threads = ThreadPoolExecutor()

    def run(self):
        self.nodes.configure(**SETTINGS)
        self._fill_entries()
        self._fill_identifiers()
        half_rate = self._measure_full_load() // 2
        # Let the compactions caused by the checks finish, so that they do not slow the export.
        self.nodes.wait_until_quiet()
        self._measure_export()
        self._measure_restart()
        self._measure_rebuild(half_rate)
        self._update_peak()
        self._record("peak memory, MiB", self.peak_bytes / MIB)

    def _fill_entries(self):
        """Writes 30 days of audit entries, using a fake clock to move the nodes through time."""
        clock = FakeClock(self.nodes.directory)
        first_s = (int(time.time()) // DAY_S - DAYS) * DAY_S
        clock.set(first_s)
        self.nodes.start(environment=clock.environment())
        seconds, written = 0, 0
        with self._connect(self.nodes.leader()) as connection:
            for day in range(DAYS):
                clock.set(first_s + day * DAY_S)
                follow_clocks(connection)
                share = self.count * (day + 1) // DAYS - written
                began = time.monotonic()
                fill.entries(self.nodes, written, share)
                seconds += time.monotonic() - began
                written += share
        self._record("entries/s in batches", written / seconds)
        self._stop_when_quiet()

    def _fill_identifiers(self):
        """Creates a rate limit counter for each identifier, and records the speed.

        From here on, the nodes use the real clock."""
        self.nodes.start()
        began = time.monotonic()
        fill.identifiers(self.nodes, self.count)
        rate = self.count / (time.monotonic() - began)
        self._record("new identifiers/s in batches", rate)
        self._stop_when_quiet()
        self._start()

    def _stop_when_quiet(self):
        self.nodes.wait_until_quiet()
        self._stop()

    def _measure_full_load(self):
        """Measures the maximum number of checks per second, and returns it."""
        (row,) = compare([self._make_peak_load()], self.options)
        self._record("`/check` per s", rate := median(row["rounds"], "rate"))
        return int(rate)

    def _measure_export(self):
        """Exports all entries from a follower, which is less busy than the leader."""
        node = self.nodes.pick_follower()
        size, lines, began = 0, 0, time.monotonic()
        with self._connect(node) as connection:
            for chunk in connection.download("/export?format=ndjson"):
                size += len(chunk)
                lines += chunk.count(b"\n")
        if lines < self.count:
            raise Failure(f"exported {lines} of {self.count} entries")
        self._record("export, MB/s", size / (time.monotonic() - began) / 1e6)

    def _measure_restart(self):
        # Create unflushed state, which the nodes must replay from the log after the kill.
        self._make_peak_load().run(SAMPLE_S, False, BENCH_CONNECTIONS)
        self._update_peak()
        self.nodes.kill()
        self._record("restart after SIGKILL, s", self._start())

    def _measure_rebuild(self, half_rate):
        """Measures how long a wiped follower takes to rebuild while the cluster is under load."""
        for load, rate in (
            (f"{MODERATE_RATE:,} checks/s", MODERATE_RATE),
            ("half load", half_rate),
        ):
            node = self.nodes.pick_follower()
            self._stop(node)
            self.nodes.wipe(node)
            # The warm-up, in which the connections are opened, is not measured.
            arguments = ["--warm-up", "1s", "--rate", rate, "--distribution", "zipf"]
            send_checks = bench(self.nodes, self.count, *arguments, without=node)
            # Apply load before the node starts.
            send_checks(SAMPLE_S, False, BENCH_CONNECTIONS)
            self.nodes.launch(node)
            is_ready = partial(self.nodes.is_ready, node)
            ready = self._time_until(is_ready, REBUILD_TIMEOUT_S, "the node is rebuilt")
            latencies_ms = sample_checks(send_checks, ready.done)
            self._record(f"rebuild at {load}, s", ready.result())
        self._record("p99 meanwhile, ms", statistics.median(latencies_ms))
        self._record("worst p99, ms", max(latencies_ms))

    def _make_peak_load(self):
        """Returns a load that checks random identifiers as fast as the nodes respond."""
        run = bench(self.nodes, self.count, "--warm-up", "0s")
        return Load(f"{self.count:,} identifiers", self.nodes, BENCH_CONNECTIONS, run)

    def _time_until(self, condition, timeout_s, what):
        """Polls `condition` in a thread until it holds. Returns a future for the seconds taken."""
        began = time.monotonic()

        def poll():
            self.nodes.wait_until(condition, timeout_s, what)
            return time.monotonic() - began

        return self.threads.submit(poll)

    def _connect(self, node):
        return closing(Connection(self.nodes.http[node]))

    def _start(self):
        """Starts the nodes, and waits until they have read all counts into memory.

        Returns the seconds until they were ready."""
        log_offsets = self.nodes.log_sizes()
        ready_s = self.nodes.start()

        def is_loaded():
            return len(
                [*self.nodes.events("all limiter counts are in memory", log_offsets)]
            ) >= len(NODES)

        self.nodes.wait_until(is_loaded, LOAD_TIMEOUT_S, "all nodes have read the counts")
        return ready_s

    def _stop(self, *nodes):
        self._update_peak()
        self.nodes.terminate(*nodes)

    def _update_peak(self):
        """Records the nodes' peak memory use.

        Call this before stopping a node, because /proc has the value only while the process runs.
        """
        self.peak_bytes = max(self.peak_bytes, self.nodes.max_memory_bytes("VmHWM"))
