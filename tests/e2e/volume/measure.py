"""Benchmarks a large audit log on two builds of tallykeep and on PostgreSQL.

The data is stored in TMPDIR, which should be on a disk. Run this on an idle machine."""

import argparse
import contextlib
import itertools
import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
import zlib
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path
from statistics import mean, median

from workload import (
    BATCH_ENTRIES,
    SHIPPERS,
    TIMEOUT_S,
    Client,
    Entries,
    Unavailable,
    create_cluster,
    encode_request_id,
    list_backups,
    log_batch,
    report,
    split,
)

BACKUP_INTERVAL_S = 60
LOAD_S = 8
QUERIED_LOGS = 100
SINGLE_REQUESTS = 1500
CHECK = {"identifier": "a", "config": {"requests": 10**9, "windowMs": 60_000}}
POINT_QUERIES = ("a user's last 100", "a user without entries", "the proof of an old entry")
SINGLES = [f"a single {it}, {unit}" for it in ("check", "entry") for unit in ("ms", "CPU µs")]


def list_scans(total):
    """Maps the name of each full-scan query to its route, request body and equivalent SQL."""
    request = encode_request_id(total // 2)
    groups = "select sum(n) from (select count(*) n from log group by %s) groups"
    return {
        "a search in `details`, ms": (
            "/query",
            {"details": {"requestId": request}, "limit": 100},
            f"select count(*) from log where details->>'requestId' = '{request}'",
        ),
        "count by action, ms": ("/count", {"by": "action"}, groups % "action"),
        "count by status, ms": ("/count", {"by": "details.status"}, groups % "details->>'status'"),
        "count by user, ms": ("/count", {"by": "userId"}, groups % "user_id"),
    }


class Measurement:
    """Measures one build. Lower is better for every figure."""

    def __init__(self, cluster, entries, options, record):
        self.cluster, self.entries, self.record = cluster, entries, record
        self.total = options.entries
        self.logs = [f"/do/AUDIT_LOGGER/name/log-{log}" for log in range(options.logs)] or [""]
        # Each log gets at least four batches.
        self.batch_entries = max(1, min(BATCH_ENTRIES, self.total // len(self.logs) // 4))
        self.next_number = self.logged = 0

    def log(self, count, should_continue=lambda _: True):
        """Logs `count` entries, but stops early if `should_continue` returns false.

        Returns how many entries were logged."""
        numbers = range(self.next_number, self.next_number + count)
        self.next_number = numbers.stop
        paths = itertools.cycle([f"{log}/log/batch" for log in self.logs])
        ranges = split(numbers, self.batch_entries)
        batches = zip(paths, ranges, strict=False)

        def run(shipper):
            logged = 0
            with self.cluster.connect(shipper % 3 + 1) as client:
                for path, batch in itertools.takewhile(should_continue, batches):
                    # Send no idempotency keys. The nodes would store a response for each key, and
                    # so inflate the measured disk usage.
                    log_batch(client, path, self.entries.format(batch))
                    logged += len(batch)
            return logged

        with ThreadPoolExecutor(SHIPPERS) as pool:
            try:
                logged = sum(pool.map(run, range(SHIPPERS)))
            finally:
                # Discard the remaining work, so that the sender threads stop after a failure or a
                # signal.
                ranges.clear()
        self.logged += logged
        return logged

    def pick_follower(self):
        return 3 if self.cluster.leader() == 2 else 2

    def measure_logging(self):
        read_cpu_s, started_s = self.cluster.start_cpu_meter(), time.monotonic()
        self.log(self.total)
        self.record("time to log an entry, µs", (time.monotonic() - started_s) / self.total * 1e6)
        self.cluster.settle()
        self.record("CPU to log an entry, µs", read_cpu_s() / self.total * 1e6)
        sizes = [self.cluster.disk_bytes(node) for node in self.cluster.http]
        self.record("data folder, bytes per entry", mean(sizes) / self.total, f"of {sizes}")
        self.record("peak memory of logging, MiB", self.cluster.max_memory_bytes("VmHWM") / 2**20)

    def measure_point_queries(self):
        log = self.logs[0]
        # Fetch an entry id for the `/proof` request below. Ask node 1, to avoid warming the cache
        # of the follower that is measured.
        page = self.cluster.call(1, f"{log}/query", {"order": "asc", "limit": 100})
        with self.cluster.connect(self.pick_follower()) as client:
            queries = (
                lambda: client.count(f"{log}/query", {"userId": "user-500", "limit": 100}),
                lambda: client.count(f"{log}/query", {"userId": "user-500x", "limit": 100}),
                lambda: len(client.call(f"{log}/proof?id={page['entries'][-1]['id']}")) > 0,
            )
            for name, query in zip(POINT_QUERIES, queries, strict=True):
                times_ms = []
                for _ in range(22):
                    client.waited_s = 0
                    found = query()
                    times_ms.append(client.waited_s * 1000)
                self.record(f"{name}, first run, ms", times_ms[0], f"({found:d} found)")
                self.record(f"{name}, ms", median(times_ms[1:]))

    def measure_scans(self):
        with self.cluster.connect(self.pick_follower()) as client:
            for name, (path, body, _) in list_scans(self.total).items():
                times_ms = []
                # Take the median of three runs, so that the first run's cold cache does not affect
                # the result. `measure_postgres` does the same.
                for _ in range(3):
                    client.waited_s = 0
                    found = sum(client.count(log + path, body) for log in self.logs[:QUERIED_LOGS])
                    times_ms.append(client.waited_s * 1000)
                if len(self.logs) <= QUERIED_LOGS:
                    assert found >= (self.total if path == "/count" else 1), (name, found)
                self.record(name, median(times_ms), f"(first run {times_ms[0]:.1f})")

    def measure_memory(self):
        queries = [scan[:2] for scan in list_scans(self.total).values()]
        queries.append(("/query", {"limit": 10_000}))
        node, deadline = self.pick_follower(), time.monotonic() + LOAD_S

        def run(reader):
            path, body = queries[reader % len(queries)]
            with self.cluster.connect(node) as client:
                for log in itertools.cycle(self.logs[reader::16] or self.logs):
                    # Ignore overload errors, because on a slow machine a query may time out in the
                    # node's queue.
                    with contextlib.suppress(Unavailable):
                        for _ in client.read_pages(log + path, body):
                            if time.monotonic() > deadline:
                                break
                    if time.monotonic() > deadline:
                        return

        with self.time_checks("a check beside 16 queries, ms", deadline):
            with ThreadPoolExecutor(16) as pool:
                list(pool.map(run, range(16)))
        self.record("peak memory, MiB", self.cluster.max_memory_bytes("VmHWM") / 2**20)

    def measure_catch_up(self):
        node = self.pick_follower()
        self.cluster.kill(node)
        self.cluster.wipe(node)
        started_s = time.monotonic()
        self.cluster.launch(node)
        self.cluster.wait_until_caught_up(node)
        self.record("an empty node catches up, s", time.monotonic() - started_s)
        self.cluster.settle()

    def measure_whole_backup(self):
        with self.cluster.connect(1) as client:
            response = client.open("/admin/backup")
            size = sum(map(len, iter(lambda: response.read(1 << 20), b"")))
        self.record("whole backup, bytes per entry", size / self.total)

    def measure_singles(self):
        texts = self.entries.format(range(self.next_number, self.next_number + SINGLE_REQUESTS))
        self.next_number += SINGLE_REQUESTS
        pairs = zip(itertools.cycle(self.logs), texts)
        kinds = {
            "check": [("/check", CHECK)] * SINGLE_REQUESTS,
            "entry": [(f"{log}/log", text.encode()) for log, text in pairs],
        }
        with self.cluster.connect(self.cluster.leader()) as client:
            for kind, requests in kinds.items():
                read_cpu_s = self.cluster.start_cpu_meter()
                self.record(f"a single {kind}, ms", median(time_ms(client, *it) for it in requests))
                self.record(f"a single {kind}, CPU µs", read_cpu_s() / SINGLE_REQUESTS * 1e6)

    @contextlib.contextmanager
    def time_checks(self, name, deadline):
        """Records the median latency of rate limit checks while the `with` body runs.

        A separate process sends the checks, so that the GIL does not delay them."""
        with ProcessPoolExecutor(1) as pool:
            median_ms = pool.submit(time_checks_ms, self.cluster.http, deadline)
            yield
            self.record(name, median_ms.result())

    def measure_checks_beside_bulk(self):
        alone_ms = time_checks_ms(self.cluster.http, time.monotonic() + 3)
        self.record("a check alone, ms", alone_ms)
        started_s = time.monotonic()
        with self.time_checks("a check beside bulk, ms", started_s + LOAD_S):
            logged = self.log(10**7, lambda _: time.monotonic() < started_s + LOAD_S)
        self.record(
            "bulk beside checks, µs per entry", (time.monotonic() - started_s) / logged * 1e6
        )

    def measure_scheduled_backups(self):
        """Measures scheduled backups. Advances a fake clock to trigger each backup."""
        cluster, directory = self.cluster, self.cluster.directory / "backups"
        cluster.settle()
        cluster.terminate()
        cluster.install_clock()
        cluster.start()
        sizes, written = {}, []
        for turn in range(11):
            if turn > 0:
                self.log(self.logged // 100)
            known = set(list_backups(directory))
            interval = cluster.clock.read_s() // BACKUP_INTERVAL_S + 10
            cluster.move_clock(interval * BACKUP_INTERVAL_S + 2)
            if turn == 0:
                settings = {"URL": directory.as_uri(), "INTERVAL": f"{BACKUP_INTERVAL_S}s"}
                cluster.terminate(3)
                cluster.launch(3, {f"TALLYKEEP__BACKUPS__{k}": v for k, v in settings.items()})
            cluster.wait_until(
                lambda known=known: set(list_backups(directory)) - known, TIMEOUT_S, "a backup"
            )
            cluster.wait_until(lambda: add_sizes(directory, sizes), TIMEOUT_S, "rotation ends")
            written.append(sum(sizes.values()) - sum(written))
        self.record("first scheduled backup, bytes", written[0])
        self.record("ten more backups, mean bytes", mean(written[1:]), f"of {written[1:]}")


def add_sizes(directory, sizes):
    """Records the size of each file under `directory` in `sizes`, and returns `sizes`.

    The key is the inode and the modification time, so a rewritten file is counted again."""
    for path in filter(Path.is_file, directory.rglob("*")):
        found = path.stat()
        sizes[found.st_ino, found.st_mtime_ns] = found.st_size
    return sizes


def time_ms(client, path, body):
    client.waited_s = 0
    client.call(path, body)
    return client.waited_s * 1000


def time_checks_ms(addresses, deadline):
    """Sends checks to each node in turn until `deadline`, and returns their median latency."""
    times_ms = []
    for address in itertools.cycle(addresses.values()):
        with contextlib.closing(Client(address, timeout=TIMEOUT_S)) as client:
            client.connect()
            time.sleep(0.02)
            times_ms.append(time_ms(client, "/check", CHECK))
        if time.monotonic() > deadline:
            return median(times_ms)


def measure_build(build, entries, options, record):
    with create_cluster(getattr(options, build)) as cluster:
        cluster.start()
        measurement = Measurement(cluster, entries, options, record)
        measurement.measure_logging()
        measurement.measure_point_queries()
        # The first query makes RocksDB rewrite the new table files, which would slow the scans.
        cluster.settle()
        measurement.measure_memory()
        # The "before" build skips these measurements unless --logs is given.
        if build == "after" or options.logs:
            measurement.measure_scans()
            measurement.measure_whole_backup()
        measurement.measure_catch_up()
        measurement.measure_singles()
        measurement.measure_checks_beside_bulk()
        if build == "after" and not options.logs:
            measurement.measure_scheduled_backups()


def measure_postgres(entries, options, record):
    with tempfile.TemporaryDirectory(prefix="tallykeep-volume-") as directory:
        process_options = {"cwd": directory, "text": True}
        # Switch to another user, because PostgreSQL refuses to run as root.
        if os.getuid() == 0:
            process_options["user"] = "nobody"
            shutil.chown(directory, "nobody")
        programs = options.postgres.resolve()
        psql = [programs / "psql", "-h", directory, "-XqAt", "-d", "postgres"]
        control = [programs / "pg_ctl", "-D", "db", "-l", "log"]

        def run(*command):
            return subprocess.check_output(command, **process_options)

        run(programs / "initdb", "-D", "db", "-E", "UTF8", "-A", "trust", "--no-sync")
        # To load the data faster, skip the write-ahead log and build the indexes last. The loading
        # time is not measured.
        settings = "-c shared_buffers=256MB -c wal_level=minimal -c max_wal_senders=0"
        run(*control, "-o", f"-k {directory} -c listen_addresses= {settings}", "start")
        try:
            load = """
                create table log (id uuid default uuidv7(), at timestamptz default clock_timestamp(),
                    type text, action text, user_id text, ip text, details jsonb);
                copy log (type, action, user_id, ip, details) from stdin (freeze);
                alter table log add primary key (id);"""
            for column in ("type", "action", "user_id", "ip"):
                load += f"create index on log ({column}, at);"
            command = [*psql, "-1", *(f"--command={it.strip()}" for it in load.split(";") if it)]
            with subprocess.Popen(command, stdin=subprocess.PIPE, **process_options) as copy:
                for numbers in split(range(options.entries)):
                    rows = "".join(
                        f'{kind}\t{action}\t{user}\t{ip}\t{details},"requestId":"{request}"}}\n'
                        for (kind, action, details), (user, ip), request in entries.draw(numbers)
                    )
                    copy.stdin.write(rows.replace("\\", "\\\\"))
            run(*psql, "-c", "vacuum analyze log")
            for name, (path, _, sql) in list_scans(options.entries).items():
                output = run(*psql, "-c", r"\timing on", *["-c", sql] * 3)
                assert int(output.split()[0]) == (options.entries if path == "/count" else 1)
                record(name, median(map(float, re.findall(r"Time: ([\d.]+)", output))))
        finally:
            run(*control, "-m", "immediate", "stop")


def list_rows(figures, entries, options):
    """Yields (measurement name, baseline name, baseline value) for each row of the table."""
    before, after, postgres = (figures.get(it, {}) for it in ("before", "after", "postgres"))

    def compare(name):
        return name, "before", before.get(name)

    if options.logs:
        yield from map(compare, after)
        return
    blocks = ("\n".join(entries.format(numbers)) for numbers in split(range(20_000), 200))
    deflated = sum(len(zlib.compress(block.encode(), 9)) for block in blocks) / 20_000
    yield "whole backup, bytes per entry", "deflated text", deflated
    yield compare("data folder, bytes per entry")
    for name in list_scans(options.entries):
        yield name, "PostgreSQL", postgres.get(name)
    for name in POINT_QUERIES:
        yield compare(f"{name}, first run, ms")
        yield compare(f"{name}, ms")
    yield compare("CPU to log an entry, µs")
    yield "ten more backups, mean bytes", "the first", after.get("first scheduled backup, bytes")
    yield compare("an empty node catches up, s")
    yield "a check beside bulk, ms", "alone", after.get("a check alone, ms")
    yield compare("bulk beside checks, µs per entry")
    yield compare("a check beside 16 queries, ms")
    yield compare("peak memory, MiB")
    yield from map(compare, SINGLES)


def print_table(rows, after):
    """Prints the figures and their ratios as Markdown."""
    print("\n| figure | after | divisor | ratio |")
    print("|---|--:|--:|--:|")
    for name, divisor_name, divisor in rows:
        if name in after and divisor:
            values = f"{after[name]:,.2f} | {divisor:,.2f} | {after[name] / divisor:.2f}"
            print(f"| {name} ÷ {divisor_name} | {values} |")
        elif name in after:
            print(f"| {name} | {after[name]:,.2f} | | |")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--before", metavar="BINARY")
    parser.add_argument("--after", metavar="BINARY")
    parser.add_argument("--entries", type=int, default=10**6)
    parser.add_argument("--logs", type=int, default=0, help="write to this many named logs in turn")
    parser.add_argument("--postgres", type=Path, metavar="DIR", help="PostgreSQL 18's programs")
    parser.add_argument("--only", choices=("before", "after"), help="skip the other build")
    parser.add_argument("--figures", type=Path, help="a JSON file that combines several runs")
    options = parser.parse_args()
    systems = [options.only] if options.only else ["before", "after"]
    for build in systems:
        if not getattr(options, build):
            parser.error(f"--{build} is required")
    if options.postgres and not options.logs:
        systems.append("postgres")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    entries, saved = Entries(), {}
    if options.figures and options.figures.exists():
        saved = json.loads(options.figures.read_text())
    figures = saved.setdefault(f"{options.entries} entries, {options.logs} named logs", {})
    for system in systems:
        figures[system] = {}

        def record(name, value, note="", system=system):
            report(f"{system}: {name}: {value:,.2f} {note}")
            figures[system][name] = value
            if options.figures:
                options.figures.write_text(json.dumps(saved, indent=2))

        if system == "postgres":
            measure_postgres(entries, options, record)
        else:
            measure_build(system, entries, options, record)
    if "after" in figures:
        print_table(list_rows(figures, entries, options), figures["after"])


if __name__ == "__main__":
    main()
