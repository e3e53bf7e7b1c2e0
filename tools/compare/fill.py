"""Fills a cluster with log entries and identifiers, using batch requests."""

import concurrent.futures
import random
import string
import time

from load import BENCH_PREFIX, BENCH_WINDOW_MS
from reading import Connection
from tallykeep_testing import Failure

# The number of audit entry types, and the format of their names. Both match `tallykeep bench`.
TYPES, TYPE = 20, "bench-{}"
BATCH = 500
CONNECTIONS = 6
# Failed batches are retried, because the cluster may briefly have no leader.
ATTEMPTS, PAUSE_S = 20, 0.5
DETAILS_BYTES = 300
# The text is random, because compressible text would understate an entry's size on disk.
TEXT = "".join(random.choices(string.ascii_letters + string.digits, k=1 << 20))


def entries(nodes, first, count):
    """Logs `count` audit entries, numbered from `first`. The entries cycle through the types."""
    length = DETAILS_BYTES - len('{"text":""}')

    def entry(number):
        start = random.randrange(len(TEXT) - length)
        return (
            f'{{"type":"{TYPE.format(number % TYPES)}","action":"read","ip":"10.1.2.3",'
            f'"userId":"{BENCH_PREFIX}{number}","details":{{"text":"{TEXT[start : start + length]}"}}}}'
        )

    _send(nodes, "/log/batch", "entries", entry, range(first, first + count), b'"success":true')


def identifiers(nodes, count):
    """Creates the counters that `tallykeep bench` will use, by sending one check per identifier."""

    def check(number):
        return (
            f'{{"identifier":"{BENCH_PREFIX}{number}","type":"bench",'
            f'"config":{{"requests":1000000,"windowMs":{BENCH_WINDOW_MS}}}}}'
        )

    _send(nodes, "/check/batch", "checks", check, range(count), b'"allowed":true')


def _send(nodes, path, field, format_item, numbers, success_marker):
    """Posts `format_item(number)` to `path` for each number, in batches.

    A response must contain `success_marker` once for each item in its batch."""
    batches = [numbers[start : start + BATCH] for start in range(0, len(numbers), BATCH)]

    def send_batches(worker):
        connection = Connection(nodes.http[worker % len(nodes.http) + 1])
        for batch in batches[worker::CONNECTIONS]:
            body = f'{{"{field}":[{",".join(map(format_item, batch))}]}}'.encode()
            for attempt in range(ATTEMPTS):
                try:
                    _, response = connection.post(path, body)
                    break
                except Failure:
                    if attempt + 1 == ATTEMPTS:
                        raise
                    time.sleep(PAUSE_S)
            if response.count(success_marker) != len(batch):
                raise Failure(f"{path}: {response[:300]!r}")
        connection.close()

    with concurrent.futures.ThreadPoolExecutor(CONNECTIONS) as threads:
        list(threads.map(send_batches, range(CONNECTIONS)))
