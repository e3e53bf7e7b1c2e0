"""Fills a cluster with log entries, identifiers and customers."""

import collections
import concurrent.futures
import contextlib
import json
import random
import socket
import string
import time
from functools import partial

from load import BENCH_PREFIX, BENCH_WINDOW_MS
from reading import TIMEOUT_S, Connection
from tallykeep_testing import Failure

# The number of audit entry types, and the format of their names. Both match `tallykeep bench`.
TYPES, TYPE = 20, "bench-{}"
BATCH = 500
CONNECTIONS = 6
# The number of connections for routes that have no batches.
SINGLE_CONNECTIONS = 512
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


def accounts(nodes, policy, numbers):
    """Creates the account of each customer in `numbers`, by sending a first debit."""

    def debit(number):
        return f'{{"identifier":"{BENCH_PREFIX}{number}","type":"{policy}"}}'

    _send(nodes, "/check/batch", "checks", debit, numbers, b'"status":200')


def post_each(nodes, path, fields, numbers):
    """Posts `fields` to `path` for each identifier in `numbers`.

    This uses plain sockets, because an HTTP library would take more CPU time than the server, and
    wrk cannot send each request exactly once."""
    host, port = nodes.http[nodes.leader()].split(":")
    template = json.dumps(fields | {"identifier": f"{BENCH_PREFIX}%d"})
    waiting = collections.deque()
    with contextlib.ExitStack() as stack:
        for number in numbers:
            if len(waiting) < SINGLE_CONNECTIONS:
                connection = stack.enter_context(socket.create_connection((host, port), TIMEOUT_S))
            else:
                connection = waiting.popleft()
                expect_success(connection)
            connection.sendall(encode_post(path, template % number))
            waiting.append(connection)
        for connection in waiting:
            expect_success(connection)


def encode_post(path, body):
    head = f"POST {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\n"
    return f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode()


def expect_success(connection):
    """Reads a response whose body is a small JSON object."""
    response = b""
    while not response.endswith(b"}") and (part := connection.recv(4096)):
        response += part
    if not response.startswith(b"HTTP/1.1 200"):
        raise Failure(f"unexpected response: {response!r}")


def _send(nodes, path, field, format_item, numbers, success_marker):
    post_batches(nodes, path, field, partial(map, format_item), numbers, success_marker)


def post_batches(nodes, path, field, format_items, numbers, success_marker):
    """Splits `numbers` into batches, and posts `format_items(batch)` to `path` for each.

    A response must contain `success_marker` once for each item in its batch."""
    batches = [numbers[start : start + BATCH] for start in range(0, len(numbers), BATCH)]

    def send_batches(worker):
        connection = Connection(nodes.http[worker % len(nodes.http) + 1])
        for batch in batches[worker::CONNECTIONS]:
            body = f'{{"{field}":[{",".join(format_items(batch))}]}}'.encode()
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
