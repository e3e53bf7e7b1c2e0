"""Measures performance as a cluster grows from 10^4 to 10^7 identifiers and audit entries."""

import contextlib
import random
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path

import fill
from fill import TYPE, TYPES
from load import Load, bench, compare, median
from nodes import Nodes
from reading import Connection, follow_clocks, percentile, query
from report import figure
from tallykeep_testing import Failure
from tallykeep_testing.fakeclock import FakeClock
from tallykeep_testing.nodes import NODES, free_addresses
from tallykeep_testing.run import say
from tallykeep_testing.tables import table

# The disk space to budget for one identifier plus one audit entry, summed over the three nodes. It
# covers rows, logs, data awaiting compaction, and a snapshot for a rejoining node.
ROW_DISK_BYTES = 3_000
# The fixed disk usage of Raft logs and write-ahead logs, regardless of the amount of data.
BASE_DISK_BYTES = 3 * 1024**3
DAYS = 30
HOURS = 24
HOUR_S, DAY_S = 3600, 86_400
CONNECTIONS = 256
PAGE = 100
QUERIES = 1_000
# The number of entries that one hour of the log needs, so that each entry type fills two pages.
HOUR_ENTRIES = 2 * PAGE * TYPES
# The number of identifiers that the baseline workload checks. It stays constant as the data set
# grows, to separate the cost of storing more identifiers from the cost of accessing more of them.
HOT_KEYS = 10_000
SETTINGS = {
    # No entry may expire until the expiry measurement shortens the retention.
    "retention": "60d",
    # The cache is oversized, so that all rate limit counters stay in memory.
    "storage__limiter_cache_bytes": 5 * 1024**3,
}
LOAD_TIMEOUT_S = 900
REBUILD_TIMEOUT_S = 1_800
# A value of `snapshot_log_bytes` that is small enough to trigger a snapshot every few seconds.
SNAPSHOT_LOG_BYTES_SMALL = 4 * 1024 * 1024
# The checks per second that are sent while a node rejoins or a day of entries expires.
MODERATE_RATE = 2_000
# The duration in seconds of one measurement of constant-rate load.
SAMPLE_S = 2
SAMPLES_PER_ROUND = 6
EXPIRY_TIMEOUT_S = 120

MIB = 1024**2


def measure(options, directory):
    """Runs the benchmark for each data set size, and returns the measurements by size."""
    counts = [10**power for power in range(4, 6 if options.quick else 8)]
    needed = counts[-1] * ROW_DISK_BYTES + BASE_DISK_BYTES
    if shutil.disk_usage(directory).free < needed:
        raise Failure(f"{needed / 1024**3:.0f} GiB of free disk space are needed in {directory}")
    return {count: ScaleRun(count, options, directory / str(count)).run() for count in counts}


def describe(_options):
    """Returns a note for the report if the kernel is set to evict idle pages from the page cache.

    Such evictions slow down reads, even when memory is free."""
    for state in Path("/sys/kernel/mm/damon/admin/kdamonds").glob("*/state"):
        with contextlib.suppress(OSError):
            actions = [
                path.read_text() for path in state.parent.glob("contexts/*/schemes/*/action")
            ]
            if state.read_text().strip() == "on" and "pageout\n" in actions:
                return {"page cache": "the kernel (DAMON) pages out file pages that are not in use"}
    return {}


def format_tables(results):
    """Returns a table with a column for each size."""
    rows = [
        [label, *(figure(result[label]) if label in result else "" for result in results.values())]
        for label in results[max(results)]
    ]
    return table(["number of identifiers and of entries", *map(figure, results)], rows, left=1)


class ScaleRun:
    """Benchmarks a cluster that stores `count` identifiers and `count` audit entries."""

    def __init__(self, count, options, directory):
        self.count = count
        self.options = options
        self.nodes = Nodes(options.binary, directory, free_addresses())
        today = int(time.time()) // DAY_S * DAY_S
        # The start of the oldest day of entries. All the days are in the past.
        self.first_s = today - DAYS * DAY_S
        self.hours = max(1, min(HOURS, count // DAYS // HOUR_ENTRIES))
        self.figures = {}
        self.peak_bytes = 0
        # Runs background tasks during a measurement. The pool needs no shutdown, because its tasks
        # fail and exit when the nodes are killed.
        self.threads = ThreadPoolExecutor()

    def run(self):
        """Runs all measurements, and returns a dictionary that maps each label to its value."""
        try:
            self.nodes.configure(**SETTINGS)
            self._fill_entries()
            self._fill_identifiers()
            half_rate = self._measure_full_load() // 2
            self._measure_half_load(half_rate)
            # Let the compactions caused by the checks finish, so that they do not slow the queries.
            self.nodes.wait_until_quiet()
            self._measure_queries()
            self._measure_export()
            self._measure_restarts()
            self._measure_snapshots(half_rate)
            self._measure_rebuild(half_rate)
            self._measure_expiry()
            self._update_peak()
            self._record("peak memory, MiB", self.peak_bytes / MIB)
            return self.figures
        finally:
            self.nodes.kill()
            shutil.rmtree(self.nodes.directory, ignore_errors=True)

    # --- filling ------------------------------------------------------------------------------

    def _fill_entries(self):
        """Writes 30 days of audit entries, using a fake clock to move the nodes through time."""
        clock = FakeClock(self.nodes.directory)
        clock.set(self.first_s)
        self.nodes.start(environment=clock.environment())
        slots = [day * DAY_S + hour * HOUR_S for day in range(DAYS) for hour in range(self.hours)]
        seconds, written = 0, 0
        with self._connect(self.nodes.leader()) as connection:
            for number, slot in enumerate(slots):
                clock.set(self.first_s + slot)
                follow_clocks(connection)
                share = self.count * (number + 1) // len(slots) - written
                began = time.monotonic()
                fill.entries(self.nodes, written, share)
                seconds += time.monotonic() - began
                written += share
        self._record("entries written per second, in batches", written / seconds)
        self._stop_when_quiet()
        self._record("table files, bytes per entry", self.nodes.rows_bytes() / written)

    def _fill_identifiers(self):
        """Creates a rate limit counter for each identifier, and records the speed and disk usage.

        From here on, the nodes use the real clock."""
        self.nodes.start()
        before, began = self.nodes.rows_bytes(), time.monotonic()
        fill.identifiers(self.nodes, self.count)
        rate = self.count / (time.monotonic() - began)
        self._record("identifiers created per second, in batches", rate)
        self._stop_when_quiet()
        # Record the growth only if it is positive. In a small data set, compaction can free more
        # space than the new identifiers take.
        if (grown := self.nodes.rows_bytes() - before) > 0:
            self._record("table files, bytes per identifier", grown / self.count)
        self._record("data directory, MiB", max(map(self.nodes.disk_bytes, NODES)) / MIB)
        self._start()

    def _stop_when_quiet(self):
        """Waits for compactions, and then stops the nodes so that their files can be measured."""
        self.nodes.wait_until_quiet()
        self._stop()

    # --- measuring ----------------------------------------------------------------------------

    def _measure_full_load(self):
        """Measures the maximum number of checks per second, and returns it."""
        loads = [self._make_peak_load(count) for count in (self.count, HOT_KEYS)]
        all_keys, hot_keys = (row["rounds"] for row in compare(loads, self.options))
        counts_bytes = self.nodes.max_metric("limiter_cache_bytes")
        self._record("memory used for counts, MiB", counts_bytes / MIB)
        self._record("checks per second at full load", median(all_keys, "rate"))
        self._record("check at full load, p99 ms", median(all_keys, "p99_ms"))
        self._record("CPU per check, µs", median(all_keys, "servers_cpu_us"))
        self._record(
            f"CPU per check with {HOT_KEYS:,} active, µs", median(hot_keys, "servers_cpu_us")
        )
        self._record(
            "CPU share of other processes",
            max(result["others_share"] for result in all_keys + hot_keys),
        )
        return int(median(all_keys, "rate"))

    def _measure_half_load(self, rate):
        self._run_at_rate(self.options.warm_up, rate)
        samples = self._sample_at_rate(rate)
        self._record("check at half load, p50 ms", median(samples, "p50_ms"))
        self._record("check at half load, p99 ms", median(samples, "p99_ms"))

    def _measure_queries(self):
        """Measures the latency of audit log queries and of Merkle inclusion proofs."""
        connections = [Connection(address) for address in self.nodes.http.values()]
        rng, ids, queries_ms = random.Random(self.count), [], []
        for number in range(QUERIES):
            slot = rng.randrange(DAYS) * DAY_S + rng.randrange(self.hours) * HOUR_S
            start_ms = (self.first_s + slot) * 1000
            kind = TYPE.format(rng.randrange(TYPES))
            hour = {"startTime": start_ms, "endTime": start_ms + HOUR_S * 1000 - 1}
            ms, entries = query(connections[number % len(NODES)], **hour, type=kind, limit=PAGE)
            for entry in entries:
                if entry["type"] != kind or not start_ms <= entry["timestamp"] <= hour["endTime"]:
                    raise Failure(f"asked for {kind} in the hour from {start_ms}, got {entry}")
            ids.extend(entry["id"] for entry in entries[:1])
            queries_ms.append(ms)
        # Time an inclusion proof for each entry. The first proof from each day's log is slower,
        # because the nodes must sign that log's Merkle tree. Later proofs reuse the signatures.
        proofs_ms = [
            connections[number % len(NODES)].get(f"/proof?id={id}")[0] * 1000
            for number, id in enumerate(ids)
        ]
        for connection in connections:
            connection.close()
        self._record("query, p50 ms", percentile(queries_ms, 0.5))
        self._record("query, p99 ms", percentile(queries_ms, 0.99))
        self._record("proof of an entry, p99 ms", percentile(proofs_ms, 0.99))

    def _measure_export(self):
        """Exports all entries from a follower, which is less busy than the leader."""
        node = self._pick_follower()
        memory, size, lines, began = [self.nodes.memory_bytes(node)], 0, 0, time.monotonic()
        with self._connect(node) as connection:
            for chunk in connection.download("/export?format=ndjson"):
                size += len(chunk)
                lines += chunk.count(b"\n")
                memory.append(self.nodes.memory_bytes(node))
        if lines < self.count:
            raise Failure(f"exported {lines} of {self.count} entries")
        self._record("export, MB/s", size / (time.monotonic() - began) / 1e6)
        self._record("additional memory for an export, MiB", (max(memory) - memory[0]) / MIB)

    def _measure_restarts(self):
        self._stop()
        self._record("restart after SIGTERM, s", self.nodes.start())
        # Create unflushed state, which the nodes must replay from the log after the kill.
        self._make_peak_load(self.count).run(SAMPLE_S, False, CONNECTIONS)
        self._update_peak()
        self.nodes.kill()
        self._record("restart after SIGKILL, s", self.nodes.start())

    def _measure_snapshots(self, rate):
        """Measures snapshot duration and check latency, with a snapshot every few seconds."""
        self._stop()
        self.nodes.configure(**SETTINGS, snapshot_log_bytes=SNAPSHOT_LOG_BYTES_SMALL)
        self._start()
        log_offsets = self.nodes.log_sizes()
        samples = self._sample_at_rate(rate)
        if not (built := list(self.nodes.events("built a snapshot", log_offsets))):
            raise Failure("no snapshot was built")
        self._record("building a snapshot, ms", median(built, "elapsed_ms"))
        self._record("check during a snapshot, p99 ms", median(samples, "p99_ms"))

    def _measure_rebuild(self, half_rate):
        """Measures how long a wiped follower takes to rebuild while the cluster is under load."""
        for load, rate in (
            (f"{MODERATE_RATE:,} checks/s", MODERATE_RATE),
            ("half load", half_rate),
        ):
            node = self._pick_follower()
            self._stop(node)
            self.nodes.wipe(node)
            # Apply load before the node starts.
            before = self._run_at_rate(SAMPLE_S, rate, without=node)
            self.nodes.launch(node)
            is_ready, during = partial(self.nodes.is_ready, node), []
            ready = self._time_until(is_ready, REBUILD_TIMEOUT_S, "the node is rebuilt")
            while not (during and ready.done()):
                during.append(self._run_at_rate(SAMPLE_S, rate, without=node))
            self._record(f"rebuilding a node at {load}, s", ready.result())
        self._record("check during that rebuild, p99 ms", median(during, "p99_ms"))
        self._record(
            "check in its worst two seconds, p99 ms", max(result["p99_ms"] for result in during)
        )
        self._record(
            "failed checks meanwhile", sum(result["errors"] for result in [before, *during])
        )

    def _measure_expiry(self):
        """Shortens the retention under load, so that the whole first day expires at once."""
        self._stop()
        self.nodes.configure(**SETTINGS)
        self._start()
        self.nodes.wait_until_quiet()
        self._run_at_rate(self.options.warm_up, MODERATE_RATE)
        # Choose a retention that expires the first day, but not the second.
        retention_s = int(time.time()) - self.first_s - DAY_S + HOUR_S // 2

        def is_stored(day):
            start_ms = (self.first_s + day * DAY_S) * 1000
            end_ms = start_ms + DAY_S * 1000 - 1
            return bool(query(connection, startTime=start_ms, endTime=end_ms, limit=1)[1])

        with self._connect(self.nodes.leader()) as connection:
            follow_clocks(connection)
            if not is_stored(0):
                raise Failure("the first day's entries are missing")
            load = self.threads.submit(self._run_at_rate, 5 * SAMPLE_S, MODERATE_RATE)
            time.sleep(SAMPLE_S)
            deletion = self._time_until(
                lambda: not is_stored(0), EXPIRY_TIMEOUT_S, "the day expires"
            )
            self.nodes.command("settings", "set", "--retention", f"{retention_s}s", "--yes")
            self._record("deleting an expired day, s", deletion.result())
            self._record("check during that deletion, p99 ms", load.result()["p99_ms"])
            if not is_stored(1):
                raise Failure("the second day was deleted together with the first")

    # --- helpers ------------------------------------------------------------------------------

    def _make_peak_load(self, identifiers):
        """Returns a load that checks random identifiers as fast as the nodes respond."""
        run = bench(self.nodes, identifiers, "--warm-up", "0s")
        return Load(f"{identifiers:,} identifiers", self.nodes, CONNECTIONS, run)

    def _run_at_rate(self, seconds, rate, without=None):
        """Sends `rate` checks per second for Zipf-distributed identifiers. Returns the report."""
        # The warm-up, in which the connections are opened, is not measured.
        arguments = ["--warm-up", "1s", "--rate", rate, "--distribution", "zipf"]
        run = bench(self.nodes, self.count, *arguments, without=without)
        return run(seconds, False, CONNECTIONS)

    def _sample_at_rate(self, rate):
        """Runs the load at `rate` several times, and returns one report for each run."""
        sample_count = SAMPLES_PER_ROUND * self.options.rounds
        return [self._run_at_rate(SAMPLE_S, rate) for _ in range(sample_count)]

    def _time_until(self, condition, timeout_s, what):
        """Polls `condition` in a thread until it holds. Returns a future for the seconds taken."""
        began = time.monotonic()

        def poll():
            self.nodes.wait_until(condition, timeout_s, what)
            return time.monotonic() - began

        return self.threads.submit(poll)

    def _connect(self, node):
        return closing(Connection(self.nodes.http[node]))

    def _pick_follower(self):
        return self.nodes.leader() % len(NODES) + 1

    def _start(self):
        """Starts the nodes, and waits until they have read all counts into memory."""
        log_offsets = self.nodes.log_sizes()
        self.nodes.start()

        def is_loaded():
            return len(
                [*self.nodes.events("all limiter counts are in memory", log_offsets)]
            ) >= len(NODES)

        self.nodes.wait_until(is_loaded, LOAD_TIMEOUT_S, "all nodes have read the counts")

    def _stop(self, *nodes):
        self._update_peak()
        self.nodes.terminate(*nodes)

    def _update_peak(self):
        """Records the nodes' peak memory use.

        Call this before stopping a node, because /proc has the value only while the process runs.
        """
        self.peak_bytes = max(self.peak_bytes, self.nodes.max_memory_bytes("VmHWM"))

    def _record(self, label, value):
        self.figures[label] = value
        say(f"{self.count:>10,}  {label}: {figure(value)}")
