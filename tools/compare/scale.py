"""Fills clusters with 10^4 to 10^7 identifiers and entries, and measures each of them."""

import contextlib
import random
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path

import fill
from fakeclock import FakeClock
from fill import TYPE, TYPES
from load import Load, bench, compare, median
from nodes import NODES, Nodes, free_addresses
from processes import Failure
from reading import Connection, follow_clocks, percentile, query
from report import figure, table
from run import say

# What an identifier and an entry may take on the disks of three nodes, at the worst moment: rows,
# logs, what compactions have not removed yet, and a snapshot for a node that rejoins.
ROW_DISK_BYTES = 3_000
# Logs and write-ahead logs, however little there is.
LEAST_DISK_BYTES = 3 * 1024**3
DAYS = 30
HOURS = 24
HOUR_S, DAY_S = 3600, 86_400
CONNECTIONS = 256
PAGE = 100
QUERIES = 1_000
# Where there are fewer entries, they fill fewer hours of each day, so that an hour has about this
# many: twice as many of each type as a page takes.
HOUR_ENTRIES = 2 * PAGE * TYPES
# The control: as many identifiers whatever the decade.
HOT_KEYS = 10_000
SETTINGS = {
    # Longer than the entries are old, until it is their age that is measured.
    "retention": "60d",
    # The counts must fit into half of the cache, with a margin because its partitions fill unevenly.
    "storage__limiter_cache_bytes": 5 * 1024**3,
}
LOAD_TIMEOUT_S = 900
REBUILD_TIMEOUT_S = 1_800
# Beside the usual, for snapshots that come every few seconds.
SNAPSHOT_LOG_BYTES_SMALL = 4 * 1024 * 1024
# A node rejoins, and a day expires, under so many checks a second.
MODERATE_RATE = 2_000
# Load at a constant rate is made of pieces as long as this: so many for each round, or as many as
# fit beside something that takes an unknown time.
PIECE_S = 2
PIECES_A_ROUND = 6
EXPIRY_TIMEOUT_S = 120

MIB = 1024**2


def measure(options, directory):
    """Returns the figures of each size."""
    counts = [10**power for power in range(4, 6 if options.quick else 8)]
    needed = counts[-1] * ROW_DISK_BYTES + LEAST_DISK_BYTES
    if shutil.disk_usage(directory).free < needed:
        raise Failure(f"{needed / 1024**3:.0f} GiB of free disk space are needed in {directory}")
    return {count: Decade(count, options, directory / str(count)).run() for count in counts}


def describe(_options):
    """Reports if this kernel takes file pages away though memory is free, which makes reads that a
    larger machine's memory would serve go to the disk."""
    for state in Path("/sys/kernel/mm/damon/admin/kdamonds").glob("*/state"):
        with contextlib.suppress(OSError):
            actions = [it.read_text() for it in state.parent.glob("contexts/*/schemes/*/action")]
            if state.read_text().strip() == "on" and "pageout\n" in actions:
                return {"page cache": "the kernel (DAMON) pages out file pages that are not in use"}
    return {}


def format_tables(results):
    """Returns a table with a column for each size."""
    rows = [
        [label, *(figure(it[label]) if label in it else "" for it in results.values())]
        for label in results[max(results)]
    ]
    return table(["number of identifiers and of entries", *map(figure, results)], rows, left=1)


class Decade:
    """The measurements at one size."""

    def __init__(self, count, options, directory):
        self.count = count
        self.options = options
        self.nodes = Nodes(options.binary, directory, free_addresses())
        today = int(time.time()) // DAY_S * DAY_S
        # The first of the days, all of which are over.
        self.first_s = today - DAYS * DAY_S
        self.hours = max(1, min(HOURS, count // DAYS // HOUR_ENTRIES))
        self.figures = {}
        self.peak_bytes = 0
        # For what runs beside a measurement. It fails, and so ends, when the nodes are killed.
        self.threads = ThreadPoolExecutor()

    def run(self):
        """Returns the figures by their labels. Always kills the nodes and removes their data."""
        try:
            self.nodes.configure(**SETTINGS)
            self._fill_entries()
            self._fill_identifiers()
            half_rate = self._full_load() // 2
            self._half_load(half_rate)
            # Files that the checks have left to merge are not a cost of reading.
            self.nodes.wait_until_quiet()
            self._queries()
            self._export()
            self._restarts()
            self._snapshots(half_rate)
            self._rebuild(half_rate)
            self._expiry()
            self._update_peak()
            self._record("peak memory, MiB", self.peak_bytes / MIB)
            return self.figures
        finally:
            self.nodes.kill()
            shutil.rmtree(self.nodes.directory, ignore_errors=True)

    # --- filling ------------------------------------------------------------------------------

    def _fill_entries(self):
        """Logs the entries of 30 days, and advances the nodes' clocks hour by hour."""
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
        """Checks each identifier once. The restart resets the cluster's clock to the real time."""
        self.nodes.start()
        before, began = self.nodes.rows_bytes(), time.monotonic()
        fill.identifiers(self.nodes, self.count)
        rate = self.count / (time.monotonic() - began)
        self._record("identifiers created per second, in batches", rate)
        self._stop_when_quiet()
        # With few identifiers, merged files may give back more than these rows take.
        if (grown := self.nodes.rows_bytes() - before) > 0:
            self._record("table files, bytes per identifier", grown / self.count)
        self._record("data directory, MiB", max(map(self.nodes.disk_bytes, NODES)) / MIB)
        self._start()

    def _stop_when_quiet(self):
        """Stops the nodes after their compactions, so that all their data is on disk."""
        self.nodes.wait_until_quiet()
        self._stop()

    # --- measuring ----------------------------------------------------------------------------

    def _full_load(self):
        """Measures the maximum number of checks per second, and returns it."""
        loads = [self._at_peak(count) for count in (self.count, HOT_KEYS)]
        every, hot = (row["rounds"] for row in compare(loads, self.options))
        self._record("memory used for counts, MiB", self.nodes.counts_bytes() / MIB)
        self._record("checks per second at full load", median(every, "rate"))
        self._record("check at full load, p99 ms", median(every, "p99_ms"))
        self._record("CPU per check, µs", median(every, "servers_cpu_us"))
        self._record(f"CPU per check with {HOT_KEYS:,} active, µs", median(hot, "servers_cpu_us"))
        self._record("CPU share of other processes", max(it["others_share"] for it in every + hot))
        return int(median(every, "rate"))

    def _half_load(self, rate):
        self._run_at_rate(self.options.warm_up, rate)
        samples = self._sample_at_rate(rate)
        self._record("check at half load, p50 ms", median(samples, "p50_ms"))
        self._record("check at half load, p99 ms", median(samples, "p99_ms"))

    def _queries(self):
        """Queries random pages from the nodes in turn, and then proves an entry of each page."""
        connections = [Connection(address) for address in self.nodes.http.values()]
        chance, ids, queries_ms = random.Random(self.count), [], []
        for number in range(QUERIES):
            slot = chance.randrange(DAYS) * DAY_S + chance.randrange(self.hours) * HOUR_S
            start_ms = (self.first_s + slot) * 1000
            kind = TYPE.format(chance.randrange(TYPES))
            hour = {"startTime": start_ms, "endTime": start_ms + HOUR_S * 1000 - 1}
            ms, entries = query(connections[number % len(NODES)], **hour, type=kind, limit=PAGE)
            for entry in entries:
                if entry["type"] != kind or not start_ms <= entry["timestamp"] <= hour["endTime"]:
                    raise Failure(f"asked for {kind} in the hour from {start_ms}, got {entry}")
            ids.extend(entry["id"] for entry in entries[:1])
            queries_ms.append(ms)
        # The nodes sign each day's tree at its first proof, and again only if it has grown.
        proofs_ms = [
            connections[number % len(NODES)].get(f"/proof?id={id}")[0] * 1000
            for number, id in enumerate(ids)
        ]
        for connection in connections:
            connection.close()
        self._record("query, p50 ms", percentile(queries_ms, 0.5))
        self._record("query, p99 ms", percentile(queries_ms, 0.99))
        self._record("proof of an entry, p99 ms", percentile(proofs_ms, 0.99))

    def _export(self):
        """Exports all entries from a follower, which is less busy than the leader."""
        node = self._pick_follower()
        memory, size, lines, began = [self.nodes.memory_bytes(node)], 0, 0, time.monotonic()
        with self._connect(node) as connection:
            for piece in connection.download("/export?format=ndjson"):
                size += len(piece)
                lines += piece.count(b"\n")
                memory.append(self.nodes.memory_bytes(node))
        if lines < self.count:
            raise Failure(f"exported {lines} of {self.count} entries")
        self._record("export, MB/s", size / (time.monotonic() - began) / 1e6)
        self._record("additional memory for an export, MiB", (max(memory) - memory[0]) / MIB)

    def _restarts(self):
        self._stop()
        self._record("restart after SIGTERM, s", self.nodes.start())
        # What is not in the state's files is to be replayed from the log.
        self._at_peak(self.count).run(PIECE_S, False, CONNECTIONS)
        self._update_peak()
        self.nodes.kill()
        self._record("restart after SIGKILL, s", self.nodes.start())

    def _snapshots(self, rate):
        """Snapshots every few seconds, beside load."""
        self._stop()
        self.nodes.configure(**SETTINGS, snapshot_log_bytes=SNAPSHOT_LOG_BYTES_SMALL)
        self._start()
        mark = self.nodes.log_sizes()
        samples = self._sample_at_rate(rate)
        if not (built := list(self.nodes.events("built a snapshot", mark))):
            raise Failure("no snapshot was built")
        self._record("building a snapshot, ms", median(built, "elapsed_ms"))
        self._record("check during a snapshot, p99 ms", median(samples, "p99_ms"))

    def _rebuild(self, half_rate):
        """A follower comes back without its data, which it gets as a snapshot, beside load on the
        other two."""
        for load, rate in (
            (f"{MODERATE_RATE:,} checks/s", MODERATE_RATE),
            ("half load", half_rate),
        ):
            node = self._pick_follower()
            self._stop(node)
            self.nodes.wipe(node)
            # The load is there before it.
            before = self._run_at_rate(PIECE_S, rate, without=node)
            self.nodes.launch(node)
            is_ready, during = partial(self.nodes.is_ready, node), []
            ready = self._time_until(is_ready, REBUILD_TIMEOUT_S, "the node is rebuilt")
            while not (during and ready.done()):
                during.append(self._run_at_rate(PIECE_S, rate, without=node))
            self._record(f"rebuilding a node at {load}, s", ready.result())
        self._record("check during that rebuild, p99 ms", median(during, "p99_ms"))
        self._record("check in its worst two seconds, p99 ms", max(it["p99_ms"] for it in during))
        self._record("failed checks meanwhile", sum(it["errors"] for it in [before, *during]))

    def _expiry(self):
        """Shortens the retention under load, so that the whole first day expires at once."""
        self._stop()
        self.nodes.configure(**SETTINGS)
        self._start()
        self.nodes.wait_until_quiet()
        self._run_at_rate(self.options.warm_up, MODERATE_RATE)
        # The first day is due, and not the next.
        retention_s = int(time.time()) - self.first_s - DAY_S + HOUR_S // 2

        def is_stored(day):
            start_ms = (self.first_s + day * DAY_S) * 1000
            end_ms = start_ms + DAY_S * 1000 - 1
            return bool(query(connection, startTime=start_ms, endTime=end_ms, limit=1)[1])

        with self._connect(self.nodes.leader()) as connection:
            follow_clocks(connection)
            if not is_stored(0):
                raise Failure("the first day is not there")
            load = self.threads.submit(self._run_at_rate, 5 * PIECE_S, MODERATE_RATE)
            time.sleep(PIECE_S)
            gone = self._time_until(lambda: not is_stored(0), EXPIRY_TIMEOUT_S, "the day expires")
            self.nodes.command("settings", "set", "--retention", f"{retention_s}s", "--yes")
            self._record("deleting an expired day, s", gone.result())
            self._record("check during that deletion, p99 ms", load.result()["p99_ms"])
            if not is_stored(1):
                raise Failure("the second day has gone with the first")

    # --- the rest -----------------------------------------------------------------------------

    def _at_peak(self, identifiers):
        """Returns a load that checks random identifiers as fast as the nodes respond."""
        run = bench(self.nodes, identifiers, "--warm-up", "0s")
        return Load(f"{identifiers:,} identifiers", self.nodes, CONNECTIONS, run)

    def _run_at_rate(self, seconds, rate, without=None):
        """Sends `rate` checks per second with a Zipf distribution, and returns the report."""
        # The warm-up, in which the connections are opened, is not measured.
        arguments = ["--warm-up", "1s", "--rate", rate, "--distribution", "zipf"]
        run = bench(self.nodes, self.count, *arguments, without=without)
        return run(seconds, False, CONNECTIONS)

    def _sample_at_rate(self, rate):
        """Runs many short loads at `rate`, so that one slow moment does not affect the median."""
        pieces = PIECES_A_ROUND * self.options.rounds
        return [self._run_at_rate(PIECE_S, rate) for _ in range(pieces)]

    def _time_until(self, condition, timeout_s, what):
        """Polls `condition` in a thread. Returns a future of the seconds until it was true."""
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
        mark = self.nodes.log_sizes()
        self.nodes.start()

        def is_loaded():
            return len([*self.nodes.events("all limiter counts are in memory", mark)]) >= len(NODES)

        self.nodes.wait_until(is_loaded, LOAD_TIMEOUT_S, "all nodes have read the counts")

    def _stop(self, *nodes):
        self._update_peak()
        self.nodes.terminate(*nodes)

    def _update_peak(self):
        """Reads the nodes' peak memory use. Call it before a node exits, which discards it."""
        self.peak_bytes = max(self.peak_bytes, self.nodes.max_memory_bytes("VmHWM"))

    def _record(self, label, value):
        self.figures[label] = value
        say(f"{self.count:>10,}  {label}: {figure(value)}")
