"""Fills a cluster with a given number of identifiers and entries, and measures it."""

import random
import shutil
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import fill
from fakeclock import FakeClock
from fill import TYPE, TYPES
from generate import CONNECTIONS, Generator
from nodes import NODES, READY_TIMEOUT_S, Nodes
from processes import Failure, wait_until
from reading import Connection, follow_clocks, percentile, query
from run import say

DAYS = 30
HOURS = 24
HOUR_S, DAY_S = 3600, 86_400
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
LOAD_TIMEOUT_S = 300
# Beside the usual, for snapshots that come every few seconds.
SNAPSHOT_LOG_BYTES_SMALL = 4 * 1024 * 1024
# A node rejoins, and a day expires, under so many checks a second.
MODERATE_RATE = 2_000
# Load at a constant rate is made of pieces as long as this: so many for each round, or as many as
# fit beside something that takes an unknown time.
PIECE_S = 2
PIECES_A_ROUND = 6
EXPIRY_TIMEOUT_S = 120
# The interval at which memory is sampled during an export.
SAMPLE_S = 0.02

MIB = 1024**2


class Decade:
    """The measurements at one size. `figures` maps their names, which end in units, to values."""

    def __init__(self, count, options, directory):
        self.count = count
        self.options = options
        self.directory = directory
        self.nodes = Nodes(options.binary, directory)
        self.generator = Generator(self.nodes, count)
        self.clock = FakeClock(directory)
        today = int(time.time()) // DAY_S * DAY_S
        # The first of the days, all of which are over.
        self.first_s = today - DAYS * DAY_S
        self.hours = max(1, min(HOURS, count // DAYS // HOUR_ENTRIES))
        self.figures = {}
        # For what runs beside a measurement. It fails, and so ends, when the nodes are killed.
        self.threads = ThreadPoolExecutor()

    def run(self):
        """Fills in `figures`. Always kills the nodes and removes their data."""
        try:
            self.nodes.configure(**SETTINGS)
            self._fill_entries()
            self._fill_identifiers()
            self._checks()
            self._half_the_peak()
            # Files that the checks have left to merge are not a cost of reading.
            self.nodes.wait_until_quiet()
            self._queries()
            self._export()
            self._restarts()
            self._snapshots()
            self._rejoin()
            self._expiry()
        finally:
            self.nodes.kill()
            shutil.rmtree(self.directory, ignore_errors=True)

    # --- filling ------------------------------------------------------------------------------

    def _fill_entries(self):
        """Logs the entries of 30 days, and advances the nodes' clocks hour by hour."""
        self._say(f"{self.count:,} entries in {self.hours} hours of each of {DAYS} days")
        self.clock.set(self.first_s)
        self.nodes.start(environment=self.clock.environment())
        slots = [day * DAY_S + hour * HOUR_S for day in range(DAYS) for hour in range(self.hours)]
        seconds, written = 0, 0
        connection = Connection(NODES[self.nodes.leader()])
        for number, slot in enumerate(slots):
            self.clock.set(self.first_s + slot)
            follow_clocks(connection)
            share = self.count * (number + 1) // len(slots) - written
            began = time.monotonic()
            fill.entries(written, share)
            seconds += time.monotonic() - began
            written += share
        connection.close()
        self._record(entries_fill_per_s=written / seconds)
        self._stop_when_quiet()
        self._record(entry_disk_bytes=self.nodes.rows_bytes() / written)

    def _fill_identifiers(self):
        """Checks each identifier once. The restart resets the cluster's clock to the real time."""
        self._say(f"{self.count:,} identifiers")
        self.nodes.start()
        before = self.nodes.rows_bytes()
        began = time.monotonic()
        fill.identifiers(self.count)
        self._record(identifiers_fill_per_s=self.count / (time.monotonic() - began))
        self._stop_when_quiet()
        self._record(disk_mib=max(map(self.nodes.disk_bytes, NODES)) / MIB)
        # With few identifiers, merged files may give back more than these rows take.
        grown = self.nodes.rows_bytes() - before
        if grown > 0:
            self._record(identifier_disk_bytes=grown / self.count)
        self._start()

    def _stop_when_quiet(self):
        """Stops the nodes after their compactions, so that all their data is on disk."""
        self.nodes.wait_until_quiet()
        self._stop()

    # --- measuring ----------------------------------------------------------------------------

    def _checks(self):
        seconds = self.options.seconds
        self._say(f"checks, {CONNECTIONS} connections, {self.options.rounds} rounds of {seconds} s")
        hot = Generator(self.nodes, min(self.count, HOT_KEYS))
        runs = {"check": (self.generator, []), "hot": (hot, [])}
        for generator, _ in runs.values():
            generator.at_peak(self.options.warm_up)
        for _ in range(self.options.rounds):
            for generator, samples in runs.values():
                samples.append(generator.at_peak(seconds))
        for name, (_, samples) in runs.items():
            for figure in ("rate_per_s", "p99_ms", "cpu_per_1000_s"):
                self._record(**{f"{name}_{figure}": _median(samples, figure)})
        self._record(
            counts_memory_mib=self.nodes.counts_bytes() / MIB,
            others_share=max(one["others_share"] for _, some in runs.values() for one in some),
        )

    def _half_the_peak(self):
        rate = self._half_peak_rate()
        self._say(f"checks at half the peak: {rate:,} a second, by Zipf's law")
        self.generator.at_rate(self.options.warm_up, rate)
        samples = self._sample_at_rate(rate)
        self._record(half_p50_ms=_median(samples, "p50_ms"), half_p99_ms=_median(samples, "p99_ms"))

    def _queries(self):
        """Queries random pages from the nodes in turn, and then repeats them with a warm cache."""
        self._say(f"{QUERIES} queries, twice")
        connections = [Connection(node) for node in NODES.values()]
        ids = []

        def pages():
            """The milliseconds of each."""
            chance = random.Random(self.count)
            for number in range(QUERIES):
                slot = chance.randrange(DAYS) * DAY_S + chance.randrange(self.hours) * HOUR_S
                start_ms = (self.first_s + slot) * 1000
                kind = TYPE.format(chance.randrange(TYPES))
                hour = {"startTime": start_ms, "endTime": start_ms + HOUR_S * 1000 - 1}
                connection = connections[number % len(connections)]
                ms, entries = query(connection, **hour, type=kind, limit=PAGE)
                for entry in entries:
                    since_ms = entry["timestamp"] - start_ms
                    if entry["type"] != kind or not 0 <= since_ms < HOUR_S * 1000:
                        raise Failure(f"asked for {kind} in the hour from {start_ms}, got {entry}")
                ids.extend(entry["id"] for entry in entries[:1])
                yield ms

        took, again = list(pages()), list(pages())
        # The nodes sign each day's tree at its first proof, and again only if it has grown.
        proofs = [
            connections[number % len(connections)].get(f"/proof?id={id}")[0] * 1000
            for number, id in enumerate(ids[:QUERIES])
        ]
        for connection in connections:
            connection.close()
        self._record(
            query_p50_ms=percentile(took, 0.5),
            query_p99_ms=percentile(took, 0.99),
            query_again_p99_ms=percentile(again, 0.99),
            proof_p99_ms=percentile(proofs, 0.99),
        )

    def _export(self):
        """Exports all entries from a follower, which is less busy than the leader."""
        node = self.nodes.leader() % len(NODES) + 1
        self._say(f"export from node {node}")
        rates, memory = [], [self.nodes.memory_bytes(node)]
        with closing(Connection(NODES[node])) as connection:
            # The rate is that of the first export, which reads the node's files into memory.
            for _ in range(self._repetitions() + 1):
                export = self.threads.submit(connection.download, "/export?format=ndjson")
                while not export.done():
                    time.sleep(SAMPLE_S)
                    memory.append(self.nodes.memory_bytes(node))
                total, lines, seconds = export.result()
                if lines < self.count:
                    raise Failure(f"exported {lines} of {self.count} entries")
                rates.append(total / seconds / 1e6)
        self._record_memory()
        self._record(
            export_first_mb_per_s=rates[0],
            export_growth_mib=(max(memory) - memory[0]) / MIB,
        )

    def _restarts(self):
        self._say("restarts")
        after_stop, after_kill = [], []
        for _ in range(self._repetitions()):
            self._stop()
            after_stop.append(self.nodes.start())
        for _ in range(self._repetitions()):
            # What is not in the state's files is to be replayed from the log.
            self.generator.at_peak(PIECE_S)
            self._record_memory()
            self.nodes.kill()
            after_kill.append(self.nodes.start())
        self._record(
            ready_s=statistics.median(after_stop), ready_killed_s=statistics.median(after_kill)
        )

    def _snapshots(self):
        """Snapshots every few seconds, beside load."""
        self._stop()
        self.nodes.configure(**SETTINGS, snapshot_log_bytes=SNAPSHOT_LOG_BYTES_SMALL)
        self._start()
        rate = self._half_peak_rate()
        self._say(f"snapshots at {rate:,} checks a second")
        mark = self.nodes.log_sizes()
        samples = self._sample_at_rate(rate)
        built = list(self.nodes.events("built a snapshot", mark))
        if not built:
            raise Failure("no snapshot was built")
        self._record(
            snapshot_ms=_median(built, "elapsed_ms"),
            building_p99_ms=_median(samples, "p99_ms"),
        )

    def _rejoin(self):
        """A follower comes back without its data, which it gets as a snapshot, beside load on the
        other two."""
        for name, rate in (("rejoin", MODERATE_RATE), ("sending", self._half_peak_rate())):
            node = self.nodes.leader() % len(NODES) + 1
            others = [other for other in NODES if other != node]
            self._say(f"node {node} rejoins without its data at {rate:,} checks a second")
            seconds, before, during = [], [], []
            for _ in range(self._repetitions()):
                self._record_memory()
                self.nodes.terminate(node)
                self.nodes.wipe(node)
                # The load is there before it.
                before.append(self.generator.at_rate(PIECE_S, rate, others))
                self.nodes.launch(node)
                ready = self._time_until(
                    partial(self.nodes.is_ready, node), READY_TIMEOUT_S, "it rejoins"
                )
                while True:
                    during.append(self.generator.at_rate(PIECE_S, rate, others))
                    if ready.done():
                        break
                seconds.append(ready.result())
            self._record(
                **{
                    f"{name}_s": statistics.median(seconds),
                    f"{name}_p99_ms": _median(during, "p99_ms"),
                    f"{name}_worst_p99_ms": max(one["p99_ms"] for one in during),
                    f"{name}_errors": sum(one["errors"] for one in before + during),
                }
            )

    def _expiry(self):
        """Advances the clock under load, so that the whole first day expires at once."""
        self._stop()
        # At the start nothing is due. After the jump the first day is, and not the next.
        retention_s = int(time.time()) - self.first_s + HOUR_S
        self.nodes.configure(**SETTINGS)
        self.clock.set(time.time())
        self._start(self.clock.environment())
        self.nodes.command("settings", "set", "--retention", f"{retention_s}s", "--yes")
        self._say(f"a day expires at {MODERATE_RATE:,} checks a second")
        self.nodes.wait_until_quiet()
        self.generator.at_rate(self.options.warm_up, MODERATE_RATE)
        leader = NODES[self.nodes.leader()]
        connection = Connection(leader)

        def is_stored(day):
            start_ms = (self.first_s + day * DAY_S) * 1000
            end_ms = start_ms + DAY_S * 1000 - 1
            return bool(query(connection, startTime=start_ms, endTime=end_ms, limit=1)[1])

        if not is_stored(0):
            raise Failure("the first day is not there")
        with closing(Connection(leader)) as admin:
            load = self.threads.submit(self.generator.at_rate, 5 * PIECE_S, MODERATE_RATE)
            time.sleep(PIECE_S / 2)
            self.clock.jump(DAY_S + HOUR_S / 2)
            expired = self._time_until(
                lambda: not is_stored(0), EXPIRY_TIMEOUT_S, "the day expires"
            )
            follow_clocks(admin)
            seconds, sample = expired.result(), load.result()
        self.nodes.wait_until_quiet()
        if not is_stored(1):
            raise Failure("the second day has gone with the first")
        connection.close()
        self._record_memory()
        self._record(expiry_s=seconds, expiry_p99_ms=sample["p99_ms"])

    # --- the rest -----------------------------------------------------------------------------

    def _sample_at_rate(self, rate):
        """Runs many short loads at `rate`, so that one slow moment does not affect the median."""
        return [
            self.generator.at_rate(PIECE_S, rate)
            for _ in range(PIECES_A_ROUND * self.options.rounds)
        ]

    def _time_until(self, condition, timeout_s, what):
        """Polls `condition` in a thread. Returns a future of the seconds until it was true."""
        began = time.monotonic()

        def poll():
            self.nodes.wait_until(condition, timeout_s, what)
            return time.monotonic() - began

        return self.threads.submit(poll)

    def _half_peak_rate(self):
        return int(self.figures["check_rate_per_s"] / 2)

    def _repetitions(self):
        """Returns the number of repetitions for measurements that are slow with much data."""
        return 3 if self.count < 10**6 else 1

    def _start(self, environment=None):
        """Starts the nodes, and waits until they have read all counts into memory."""
        mark = self.nodes.log_sizes()
        self.nodes.start(environment=environment)

        def is_loaded():
            return len([*self.nodes.events("all limiter counts are in memory", mark)]) == len(NODES)

        wait_until(is_loaded, LOAD_TIMEOUT_S, "all nodes have read the counts")

    def _stop(self):
        self._record_memory()
        self.nodes.terminate()

    def _record_memory(self):
        """Records the peak memory use. Call it before the nodes exit, which discards that
        figure."""
        peak_mib = self.nodes.max_memory_bytes("VmHWM") / MIB
        self.figures["memory_most_mib"] = max(peak_mib, self.figures.get("memory_most_mib", 0))

    def _record(self, **figures):
        self.figures |= figures
        output = "  ".join(f"{name} {figure:,.4g}" for name, figure in figures.items())
        self._say(f"  {output}")

    def _say(self, text):
        say(f"{self.count:>10,}  {text}")


def _median(samples, name):
    return statistics.median(one[name] for one in samples)
