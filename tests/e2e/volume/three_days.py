"""Logs entries for three simulated days, under faults, and then checks every copy of them.

Run it with `scripts/suite.sh volume [--entries N]`.
"""

import argparse
import gzip
import hashlib
import itertools
import json
import os
import re
import shutil
import signal
import time
from array import array
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import sst
from tallykeep_testing import BINARY, ROOT
from tallykeep_testing.entries import Entries, decode_request_id, encode_request_id
from tallykeep_testing.processes import run_program
from workload import (
    SHIPPERS,
    TIMEOUT_S,
    create_cluster,
    list_backups,
    log_batch,
    report,
    split,
)

DAY_S = 86_400
CHUNK_BYTES = 1 << 20
# The node that takes backups. The test also corrupts its disk, to check that incremental backups
# stay correct after the node has rebuilt its data.
BACKUP_NODE = 3
# Erasing the user must remove both strings from disk. The test uses two strings because a user id
# is also stored in the search metadata, while a detail is not.
ERASED_USER, ERASED_DETAIL = "forget-me@example.com", "7 Forgotten Lane"
ERASED_TEXTS = {ERASED_USER.encode(), ERASED_DETAIL.encode()}
ERASED_ENTRIES = 100


class Scenario:
    def __init__(self, cluster, total):
        self.cluster, self.total, self.entries = cluster, total, Entries()
        self.archive, self.backups = cluster.directory / "archive", cluster.directory / "backups"
        self.first_day = int(time.time()) // DAY_S + 1
        # Element N holds a hash of the id and text of entry N, once that entry is acknowledged.
        self.acknowledged = array("q", [0]) * total

    def start(self):
        cluster = self.cluster
        cluster.texts[BACKUP_NODE] += (
            f'[backups]\nurl = "{self.backups.as_uri()}"\ninterval = "5m"\nkeep = 2\n'
        )
        cluster.configure(archive__url=self.archive.as_uri())
        cluster.install_clock()
        cluster.start()

    def move_clock(self, day, hour):
        self.cluster.move_clock((self.first_day + day) * DAY_S + hour * 3600)
        self.cluster.command("clock", "confirm", format_time(self.cluster.clock.read_s()))

    def ship(self, node, batches):
        step = max(1, self.total // ERASED_ENTRIES)
        with self.cluster.connect(node) as client:
            for numbers in batches:
                texts = self.entries.format(numbers)
                for number in numbers[-numbers.start % step :: step]:
                    entry = json.loads(texts[number - numbers.start])
                    entry |= {"action": "personal", "userId": ERASED_USER}
                    entry["details"]["path"] = ERASED_DETAIL
                    texts[number - numbers.start] = json.dumps(entry, separators=(",", ":"))
                key = {"Idempotency-Key": f'"{numbers.start}"'}
                results = json.loads(log_batch(client, "/log/batch", texts, key))["results"]
                for number, text, result in zip(numbers, texts, results, strict=True):
                    self.acknowledged[number] = hash((result["id"] + text[1:]).encode())

    def log_day(self, day, inject_fault):
        """Logs a third of the entries, and injects the fault while batches are in flight."""
        numbers = range(self.total * day // 3, self.total * (day + 1) // 3)
        batches = split(numbers)
        pending = iter(batches)
        with ThreadPoolExecutor(SHIPPERS) as pool:
            shippers = [pool.submit(self.ship, one % 3 + 1, pending) for one in range(SHIPPERS)]
            try:
                self.wait_until(
                    "a third of the day is logged",
                    lambda: (
                        self.acknowledged[numbers[len(numbers) // 3]]
                        or any(shipper.done() for shipper in shippers)
                    ),
                )
                inject_fault()
                for shipper in shippers:
                    shipper.result()
            finally:
                # Discard the remaining batches, so that the sender threads stop after a failure.
                batches.clear()
        self.cluster.wait_until_caught_up(*self.cluster.http)
        report(f"{numbers.stop:,} entries are acknowledged, despite {inject_fault.__name__}")

    def wait_until(self, description, condition):
        self.cluster.wait_until(lambda: condition() or time.sleep(0.1), TIMEOUT_S, description)
        report(description)

    def kill_leader(self):
        leader = self.cluster.leader()
        self.cluster.kill(leader)
        self.cluster.launch(leader)

    def kill_all(self):
        self.cluster.kill()
        self.cluster.start()

    def corrupt_files(self):
        data = self.cluster.data(BACKUP_NODE)
        self.cluster.kill(BACKUP_NODE)
        tables = list(data.glob("state/**/*.sst"))
        assert tables, "the node has no table file"
        for path in tables:
            with open(path, "r+b") as file:
                file.seek(path.stat().st_size // 3)
                file.write(b"corruption")
        self.cluster.launch(BACKUP_NODE)
        self.wait_until("the corrupt files are quarantined", (data / "quarantine/1").exists)

    def finish_day(self, day):
        """Moves the clock to the next day, and waits for a backup that contains all entries."""
        applied = self.cluster.read_metric(self.cluster.leader(), "raft_applied_index")
        self.move_clock(day + 1, hour=1)
        self.wait_until(
            "the day is backed up",
            lambda: any(int(it.split("_")[3]) >= applied for it in list_backups(self.backups)),
        )

    def check_exports(self):
        """Checks that all nodes and a restored backup export exactly the acknowledged entries."""
        seen, digest, rest = bytearray(self.total), hashlib.sha256(), b""
        for chunk in export(self.cluster, 1):
            digest.update(chunk)
            *lines, rest = (rest + chunk).split(b"\n")
            for line in lines:
                # Each line has the fields `id` and `timestamp`, followed by the submitted fields.
                id_field, _, text = line.split(b",", 2)
                number = decode_request_id(text[-19:-3])
                assert self.acknowledged[number] == hash(id_field[7:-1] + text), line
                assert not seen[number], f"exported twice: {line}"
                seen[number] = 1
        assert all(seen) and not rest, f"{seen.count(0)} entries are missing"
        for node in (2, 3):
            assert hash_export(self.cluster, node) == digest.digest(), f"node {node} differs"
        report("each node exports every entry once")
        assert self.hash_restored_export() == digest.digest(), "the restored backup differs"
        report("the restored backup exports every entry once")

    def check_searches(self, cluster, when):
        """Checks that queries on `details` find the same entries as a scan of a full export."""
        numbers = [*range(0, self.total, self.total // 7), self.total - 1, self.total]
        searches = {
            "requestId": [encode_request_id(number) for number in numbers],
            "path": [ERASED_DETAIL, "/absent"],
        }
        found = {}
        for path, values in searches.items():
            pattern = re.compile(f'"{path}":"(?:{"|".join(values)})"'.encode())
            expected = [json.loads(line)["id"] for line in grep(export(cluster, 1), pattern)]
            filters = {"details": {path: values}}
            with cluster.connect(1) as client:
                pages = client.read_pages("/query", filters | {"order": "asc", "limit": 7})
                assert [it["id"] for page in pages for it in page["entries"]] == expected, path
                assert client.count("/count", filters) == len(expected), path
            found[path] = len(expected)
        report(f"searches equal a full scan {when}: {found}")
        return found

    def hash_restored_export(self):
        with create_cluster(self.cluster.binary) as restored:
            self.cluster.kill()
            head, first, *_ = restored.texts[1].split("\n[[nodes]]")
            restored.texts[1] = f"{head}\n[[nodes]]{first}"
            restored.configure(data=restored.data(1))
            restore = [restored.binary, "restore", self.backups, "--drill", "--config=node1.toml"]
            run_program(restore, TIMEOUT_S, restored.overrides, restored.directory)
            restored.launch(1, self.cluster.overrides)
            restored.wait_until(lambda: restored.is_ready(1), TIMEOUT_S, "the node is ready")
            digest = hash_export(restored, 1)
            assert all(self.check_searches(restored, "after a restore").values())
        self.cluster.start()
        return digest

    def count(self, **filters):
        """Returns the number of entries for each (day, action). Day 0 is the Unix epoch."""
        counts, body = Counter(), {"intervalMs": DAY_S * 1000, "by": "action"} | filters
        with self.cluster.connect(1) as client:
            for page in client.read_pages("/count", body):
                for group in page["counts"]:
                    counts[group["time"] // 1000 // DAY_S, group["value"]] += group["count"]
        return counts

    def is_archived(self):
        # Each archive file's name starts with `START-END`, its range of entry indexes. A log's
        # highest END therefore equals the number of entries archived from that log.
        return self.total == sum(
            max((int(re.split("[-.]", it.name)[1]) for it in log.glob("*.ndjson.gz")), default=0)
            for log in self.archive.glob("*/*/????-??-??.*")
        )

    def check_texts_are_found(self):
        """Checks that `ERASED_TEXTS` are found on disk before the erasure.

        This proves that the file search works, which `check_texts_are_erased` relies on."""
        for node in self.cluster.http:
            # Request a backup to make RocksDB flush its memtables. The search below reads only the
            # node's SST files.
            with self.cluster.connect(node) as client:
                client.open("/admin/backup").close()
        self.stop()
        places = [(self.cluster.data(node), "state/**/*.sst") for node in self.cluster.http]
        for directory, pattern in [*places, (self.archive, "**/*.gz")]:
            missing = set(ERASED_TEXTS)
            for path in directory.glob(pattern):
                missing -= search(path)
                if not missing:
                    break
            assert not missing, f"{directory} lacks {missing} before the erasure"
        report("the texts are found before the erasure")
        self.cluster.start()

    def stop(self):
        """Waits for compactions and then stops the nodes, so that no SST file is half written."""
        self.cluster.settle()
        self.cluster.terminate()

    def erase(self):
        """Expires the first day's entries, and erases `ERASED_USER`.

        Returns the entry counts that the archive should now have, by day and action."""
        until_ms = (self.first_day + 1) * DAY_S * 1000 - 1
        expired = self.count(endTime=until_ms)
        expired[self.first_day, "redacted"] = expired.pop((self.first_day, "personal"))
        self.cluster.command("settings", "set", "--retention", "2d", "--yes")
        self.wait_until(
            "the first day has expired",
            lambda: self.cluster.call(1, "/count", {"endTime": until_ms})["total"] == 0,
        )
        # Delete the files that the node quarantined after its disk was corrupted. Redaction skips
        # quarantined files, so the manual tells operators to delete them.
        shutil.rmtree(self.cluster.data(BACKUP_NODE) / "quarantine")
        report(self.cluster.command("redact", "--user", ERASED_USER, "--reason", "test", "--yes"))
        return expired + self.count()

    def check_texts_are_erased(self):
        roots = [self.archive, *map(self.cluster.data, self.cluster.http)]
        files = {it.stat().st_ino: it for root in roots for it in root.rglob("*") if it.is_file()}
        with ThreadPoolExecutor(os.cpu_count()) as pool:
            results = zip(files.values(), pool.map(search, files.values()), strict=True)
            found = [str(path) for path, texts in results if texts]
        assert not found, f"erased texts remain in {found}"
        report(f"none of {len(files)} files contains an erased text")

    def check_view(self, counts):
        pages = (ROOT / "docs/operations/archive.md", ROOT / "docs/guide/search-archive.md")
        manual = "".join(page.read_text() for page in pages)
        view = re.search(r"(?ms)^CREATE (?:OR REPLACE )?VIEW entries .*?;$", manual)[0]
        view = re.sub(r"s3://[^*']*", "", view)
        query = f"""
            SET memory_limit = '4GB'; SET temp_directory = '../duckdb'; {view}
            SELECT epoch_ms(time) // {DAY_S * 1000} AS d, action, count(*) AS n
            FROM entries GROUP BY ALL"""
        rows = json.loads(run_program(["duckdb", "-json", "-c", query], directory=self.archive))
        assert {(row["d"], row["action"]): row["n"] for row in rows} == counts, (rows, counts)
        report("the view's counts equal /count")

    def run(self):
        self.start()
        self.move_clock(0, hour=1)
        for day, fault in enumerate((self.kill_leader, self.corrupt_files, self.kill_all)):
            self.log_day(day, fault)
            self.finish_day(day)
        self.wait_until("all days are archived", self.is_archived)
        self.check_exports()
        assert all(self.check_searches(self.cluster, "after the faults").values())
        self.check_texts_are_found()
        counts = self.erase()
        found = self.check_searches(self.cluster, "after an erasure")
        assert found["requestId"] and not found["path"], found
        assert counts.total() == self.total, counts
        (self.cluster.directory / "policy").write_text(self.cluster.get(1, "/ledger/tlog/policy"))
        self.stop()
        until = format_time((self.first_day + 3) * DAY_S - 1)
        report(
            self.cluster.command("verify", "--trust-policy", "policy", "--until", until, "archive")
        )
        self.check_texts_are_erased()
        self.check_view(counts)


def format_time(time_s):
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time_s))


def export(cluster, node):
    with cluster.connect(node) as client:
        response = client.open("/export?format=ndjson&order=asc")
        while chunk := response.read(CHUNK_BYTES):
            yield chunk


def grep(chunks, pattern):
    """Yields the line of each match."""
    rest = b""
    for chunk in chunks:
        text, _, rest = (rest + chunk).rpartition(b"\n")
        for match in pattern.finditer(text):
            start = text.rfind(b"\n", 0, match.start()) + 1
            yield text[start:].partition(b"\n")[0]


def hash_export(cluster, node):
    digest = hashlib.sha256()
    for chunk in export(cluster, node):
        digest.update(chunk)
    return digest.digest()


def search(path):
    """Decompresses the file if necessary, and returns the `ERASED_TEXTS` that it contains."""
    found, window, overlap = set(), b"", max(map(len, ERASED_TEXTS))
    with (gzip.open if ".gz" in path.name else open)(path, "rb") as file:
        chunks = iter(lambda: file.read(CHUNK_BYTES), b"")
        if path.suffix == ".sst":
            table = file.read()
            chunks = itertools.chain([table], sst.read_blocks(table))
        for chunk in chunks:
            window = window[-overlap:] + chunk
            found |= {text for text in ERASED_TEXTS if text in window}
    return found


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--entries", type=int, default=10**7)
    total = parser.parse_args().entries
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with create_cluster(BINARY) as cluster:
        Scenario(cluster, total).run()


if __name__ == "__main__":
    main()
