"""Fills a cluster with log entries and identifiers, many to a request."""

import concurrent.futures
import random
import string
import time

from load import BENCH_PREFIX, BENCH_WINDOW_MS
from processes import Failure
from reading import Connection

# Types of entries, as `tallykeep bench` names and numbers them.
TYPES, TYPE = 20, "bench-{}"
BATCH = 500
CONNECTIONS = 6
# A batch is sent again while the cluster has no leader.
ATTEMPTS, PAUSE_S = 20, 0.5
DETAILS_BYTES = 300
# Random, because repetitive text would hide what an entry takes on disk.
TEXT = "".join(random.choices(string.ascii_letters + string.digits, k=1 << 20))


def entries(nodes, first, count):
    """Logs `count` entries, numbered from `first` on, with each type in turn."""
    length = DETAILS_BYTES - len('{"text":""}')

    def entry(number):
        start = random.randrange(len(TEXT) - length)
        return (
            f'{{"type":"{TYPE.format(number % TYPES)}","action":"read","ip":"10.1.2.3",'
            f'"userId":"{BENCH_PREFIX}{number}","details":{{"text":"{TEXT[start : start + length]}"}}}}'
        )

    _send(nodes, "/log/batch", "entries", entry, range(first, first + count), b'"success":true')


def identifiers(nodes, count):
    """Checks each identifier of `tallykeep bench` once."""

    def check(number):
        return (
            f'{{"identifier":"{BENCH_PREFIX}{number}","type":"bench",'
            f'"config":{{"requests":1000000,"windowMs":{BENCH_WINDOW_MS}}}}}'
        )

    _send(nodes, "/check/batch", "checks", check, range(count), b'"allowed":true')


def _send(nodes, path, field, item, numbers, good):
    """Sends an item for each number. The result of each item must contain `good`."""
    batches = [numbers[at : at + BATCH] for at in range(0, len(numbers), BATCH)]

    def work(place):
        connection = Connection(nodes.http[place % len(nodes.http) + 1])
        for batch in batches[place::CONNECTIONS]:
            body = f'{{"{field}":[{",".join(map(item, batch))}]}}'.encode()
            for attempt in range(ATTEMPTS):
                try:
                    _, response = connection.post(path, body)
                    break
                except Failure:
                    if attempt + 1 == ATTEMPTS:
                        raise
                    time.sleep(PAUSE_S)
            if response.count(good) != len(batch):
                raise Failure(f"{path}: {response[:300]!r}")
        connection.close()

    with concurrent.futures.ThreadPoolExecutor(CONNECTIONS) as threads:
        list(threads.map(work, range(CONNECTIONS)))
