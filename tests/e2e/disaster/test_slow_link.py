"""Tests replication to a standby over real TCP, on a slow link with a deep queue."""

import base64
import json
import random
import re
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from sites import SNAPSHOT_VARIABLE, Sites, fetch, find_row, read_status
from tallykeep_testing import SEED
from tallykeep_testing.hosts import HOME, wait_until

ROUND_TRIP_S = 0.15
BYTES_PER_S = 2_000_000 // 8
ENTRIES, ENTRY_BYTES = 500, 10_000
# No compression can make the entries smaller than this.
RANDOM_BYTES = ENTRIES * ENTRY_BYTES
# The leader takes one snapshot, when it has almost all entries, which base64 makes a third longer.
SNAPSHOT_LOG_BYTES = 6_500_000
# The leader keeps 512 log entries before a snapshot, so it purges its log only after more writes.
WRITES_BEFORE_PURGE = 600
# The time that the commands, the handshakes and a busy machine may add to a transfer.
SLACK_S = 15


def count_log_bytes(host):
    metrics = fetch(host, "/metrics")
    return int(re.search(r"(?m)^tallykeep_raft_log_appended_bytes_total (\d+)", metrics)[1])


def log_random_entries(host, source):
    """Returns the growth of the replicated log, which can repeat batches on a busy machine."""
    with open(host.folder / "entries.ndjson", "w") as file:
        for _ in range(ENTRIES):
            details = {"data": base64.b64encode(source.randbytes(ENTRY_BYTES)).decode()}
            print(json.dumps({"type": "noise", "action": "add", "details": details}), file=file)
    before = count_log_bytes(host)
    host.run("tallykeep log --batch entries.ndjson")
    return count_log_bytes(host) - before


def count_in_log(host, message):
    return Path(f"{host.root}{HOME}/tallykeep.log").read_text().count(message)


def assert_catches_up_at_line_rate(sites, start, log_bytes):
    """Calls `start`, and watches the status until the standby has everything."""
    first, link = sites.voters[0], sites.link
    applied = max(row["applied"] or 0 for row in read_status(first)["nodes"])
    start_s, start_bytes = time.monotonic(), link.count_outbound_bytes()
    # The number of bytes that the link had carried at each status since the standby first responded.
    samples = []

    def has_caught_up(status):
        if started.done():
            started.result()
        row = find_row(status, sites.standby)
        is_silent = row.get("role") in (None, "unreachable") or "not respond" in json.dumps(status)
        # The standby is rightly reported as silent until its node has started.
        assert not (is_silent and samples), status
        if not is_silent:
            samples.append(link.count_outbound_bytes() - start_bytes)
        return started.done() and (row.get("applied") or 0) >= applied

    with ThreadPoolExecutor() as threads:
        started = threads.submit(start)
        sites.wait_for_status("the standby has caught up", has_caught_up)
    elapsed_s, carried_bytes = time.monotonic() - start_s, samples[-1]
    sites.report(
        f"{carried_bytes / 1e6:.1f} MB for {log_bytes / 1e6:.1f} MB of log in {elapsed_s:.1f} s: "
        f"{carried_bytes / BYTES_PER_S / elapsed_s:.0%} of the line rate; {len(samples)} statuses"
    )
    assert samples[0] < carried_bytes / 2, "the standby did not respond early in the transfer"
    assert RANDOM_BYTES < carried_bytes < 1.25 * log_bytes, "the data was not sent exactly once"
    assert elapsed_s < 1.25 * carried_bytes / BYTES_PER_S + SLACK_S


def test_standby_gets_a_snapshot_and_a_backlog_at_line_rate_and_keeps_responding():
    with Sites(ROUND_TRIP_S) as sites:
        for host in sites.hosts:
            host.environment[SNAPSHOT_VARIABLE] = str(SNAPSHOT_LOG_BYTES)
        sites.install()
        sites.link.limit_rate(BYTES_PER_S)
        first, standby, source = sites.voters[0], sites.standby, random.Random(SEED)
        first.run(f"tallykeep bench --connections 1 --requests-total {WRITES_BEFORE_PURGE}")
        log_bytes = log_random_entries(first, source)
        wait_until(
            "each voter has a snapshot",
            lambda: all(count_in_log(host, "built a snapshot") for host in sites.voters),
        )
        assert_catches_up_at_line_rate(sites, sites.join_standby, log_bytes)
        assert count_in_log(standby, "receiving a snapshot") == 1, standby.read_log()

        standby.run("systemctl stop tallykeep")
        log_bytes = log_random_entries(first, source)
        sites.wait_for_status(
            "the voters miss the standby",
            lambda status: "does not respond" in json.dumps(status["findings"]),
        )
        assert_catches_up_at_line_rate(
            sites, lambda: standby.run("systemctl start tallykeep"), log_bytes
        )
        assert count_in_log(standby, "receiving a snapshot") == 1, "the backlog was not sent as log"
