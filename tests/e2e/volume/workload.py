"""Generates realistic audit entries, and runs the cluster for the volume tests."""

import contextlib
import http.client
import itertools
import json
import os
import random
import re
import tempfile
import time
import zlib
from pathlib import Path

from tallykeep_testing import ROOT
from tallykeep_testing.fakeclock import FakeClock
from tallykeep_testing.nodes import Nodes, free_addresses
from tallykeep_testing.processes import CpuMeter

BATCH_ENTRIES = 500
SHIPPERS = 4
RETRY_S = 600
TIMEOUT_S = 1800
USERS = 100_000
# A request id is the entry's number times this odd constant, modulo 2^64. The ids look random, but
# the multiplication is invertible, so each id can be decoded to its entry's number.
_MULTIPLIER = 0x9E3779B97F4A7C15
_INVERSE = pow(_MULTIPLIER, -1, 1 << 64)
_MASK = (1 << 64) - 1
_STARTED_S = time.monotonic()


def report(text):
    print(f"[{time.monotonic() - _STARTED_S:5.0f} s] {text}", flush=True)


def encode_request_id(number):
    return "%016x" % (number * _MULTIPLIER & _MASK)


def decode_request_id(text):
    return int(text, 16) * _INVERSE & _MASK


class Entries:
    """Generates entries from random lines of an access log, with Zipf-distributed users."""

    def __init__(self):
        # Set ACCESS_LOG to a larger log to get more varied, less compressible entries.
        log = Path(os.environ.get("ACCESS_LOG", ROOT / "examples/access.log"))
        text = log.read_text(errors="replace")
        pattern = r'(?m)^\S+ \S+ \S+ \[.*?\] "(\S+) (\S+).*?" (\d+) (\S+) ".*?" "(.*?)"'
        self.requests = []
        for method, path, status, size, agent in re.findall(pattern, text):
            details = {"path": path, "method": method, "status": int(status)}
            details |= {"bytes": int(size) if size.isdigit() else 0, "userAgent": agent}
            unclosed = json.dumps(details, separators=(",", ":"))[:-1]
            action = "api_call" if int(status) < 400 else "api_error"
            for kind in ("wix_request", "wix_request", "gamma_request"):
                self.requests.append((kind, action, unclosed))
        self.users = [
            (f"user-{user}", ".".join(map(str, zlib.crc32(b"%d" % user).to_bytes(4, "big"))))
            for user in range(USERS)
        ]
        self.weights = list(itertools.accumulate(1 / (rank + 1) for rank in range(USERS)))

    def draw(self, numbers):
        """Returns a (request, user, request id) tuple for each entry number in the range.

        The range's start seeds the random choices, so the result is reproducible."""
        rng = random.Random(numbers.start)
        requests = rng.choices(self.requests, k=len(numbers))
        users = rng.choices(self.users, cum_weights=self.weights, k=len(numbers))
        return zip(requests, users, map(encode_request_id, numbers), strict=True)

    def format(self, numbers):
        """Returns the JSON text of each entry in a range."""
        return [
            f'{{"type":"{kind}","action":"{action}","userId":"{user}","ip":"{ip}",'
            f'"details":{details},"requestId":"{request}"}}}}'
            for (kind, action, details), (user, ip), request in self.draw(numbers)
        ]


def split(numbers, size=BATCH_ENTRIES):
    """Splits a range into ranges of at most `size` numbers."""
    return [numbers[start : start + size] for start in range(0, len(numbers), size)]


class Unavailable(OSError):
    """The node responded with a status that a client should retry."""


class Client(http.client.HTTPConnection):
    """An HTTP connection to one node. `waited_s` accumulates the time spent in `call`."""

    waited_s = 0

    def open(self, path, body=None, headers=None):
        """Sends a GET, or a POST if there is a body. Returns the response if its status is 200."""
        body = json.dumps(body).encode() if isinstance(body, dict) else body
        headers = {"Content-Type": "application/json"} | (headers or {})
        self.request("GET" if body is None else "POST", path, body, headers)
        response = self.getresponse()
        if response.status != 200:
            error = Unavailable if response.status in (409, 503, 504) else AssertionError
            raise error(f"{path}: {response.status} {response.read()[:500]}")
        return response

    def call(self, path, body=None, headers=None):
        """Like `open`, but returns the response's bytes."""
        started_s = time.perf_counter()
        content = self.open(path, body, headers).read()
        self.waited_s += time.perf_counter() - started_s
        return content

    def read_pages(self, path, body):
        """Yields all pages of /query or /count."""
        while True:
            page = json.loads(self.call(path, body))
            yield page
            if "cursor" not in page:
                return
            body = body | {"cursor": page["cursor"]}

    def count(self, path, body):
        """Returns the total number of matching entries on all pages, capped at `body["limit"]`."""
        total = 0
        for page in self.read_pages(path, body):
            total += page.get("total", page.get("count"))
            if "limit" in body and total >= body["limit"]:
                return body["limit"]
        return total


class Cluster(Nodes):
    """Three nodes whose clock can be moved."""

    def connect(self, node):
        client = Client(self.http[node], timeout=TIMEOUT_S)
        client.connect()
        return contextlib.closing(client)

    def call(self, node, path, body=None):
        with self.connect(node) as client:
            return json.loads(client.call(path, body))

    def read_metric(self, node, pattern):
        """Returns the sum of the node's metrics whose names match `tallykeep_<pattern>`."""
        lines = rf"(?m)^tallykeep_(?:{pattern})(?:{{.*}})? (\S+)$"
        return sum(map(float, re.findall(lines, self.get(node, "/metrics"))))

    def start_cpu_meter(self):
        """Starts measuring CPU time. The returned function reports the mean seconds per node."""
        meter = CpuMeter(self.pids())
        return lambda: meter.elapsed_s()[0] / len(self.http)

    def wait_until_caught_up(self, *nodes):
        applied = self.read_metric(self.leader(), "raft_applied_index")

        def has_caught_up(node):
            return self.is_ready(node) and self.read_metric(node, "raft_applied_index") >= applied

        self.wait_until(lambda: all(map(has_caught_up, nodes)), TIMEOUT_S, "the nodes catch up")

    def settle(self):
        """Waits until all nodes have applied, flushed and compacted what was written."""
        self.wait_until_caught_up(*self.http)

        def is_idle():
            self.wait_until_quiet()
            return not any(self.read_metric(node, r"rocksdb_running_\w+") for node in self.http)

        self.wait_until(is_idle, TIMEOUT_S, "compactions end")

    def install_clock(self):
        """Makes the nodes use a fake wall clock. This takes effect when they next start."""
        self.clock = FakeClock(self.directory)
        self.overrides |= self.clock.environment()

    def move_clock(self, time_s):
        """Sets the wall clocks and the cluster's clock to a Unix time."""
        self.clock.set(time_s)
        self.command("clock", "set")


@contextlib.contextmanager
def create_cluster(binary, **settings):
    """Yields nodes that are not started yet. Kills them and deletes their files at the end."""
    with tempfile.TemporaryDirectory(prefix="tallykeep-volume-") as directory:
        cluster = Cluster(Path(binary).resolve(), Path(directory), free_addresses())
        cluster.configure(**settings)
        try:
            yield cluster
        except Exception:
            for node in cluster.processes:
                report(f"node {node}{cluster.log_tail(node)}")
            raise
        finally:
            cluster.kill()


def log_batch(client, path, texts, headers=None):
    """Logs one batch, retrying until it is acknowledged. Returns the response body."""
    body = ('{"entries":[%s]}' % ",".join(texts)).encode()
    deadline = time.monotonic() + RETRY_S
    while True:
        try:
            response = client.call(path, body, headers)
            assert response.count(b'"status":200') == len(texts), response[:500]
            return response
        except (OSError, http.client.HTTPException) as error:
            assert time.monotonic() < deadline, error
            if not headers:
                report(f"retrying a batch, which may store it twice: {error}")
            client.close()
            time.sleep(0.2)


def list_backups(directory):
    """Returns the names of the finished scheduled backups, oldest first."""
    names = {path.name for path in directory.glob("*.tar*")}
    return sorted(it for it in names if it.endswith(".tar") and f"{it}.partial" not in names)
