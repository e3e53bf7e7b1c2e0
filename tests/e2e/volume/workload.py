"""Runs the cluster for the volume test."""

import contextlib
import http.client
import json
import re
import tempfile
import time
from pathlib import Path

from tallykeep_testing.fakeclock import FakeClock
from tallykeep_testing.nodes import Nodes, free_addresses

BATCH_ENTRIES = 500
SHIPPERS = 4
RETRY_S = 600
TIMEOUT_S = 1800
_STARTED_S = time.monotonic()


def report(text):
    print(f"[{time.monotonic() - _STARTED_S:5.0f} s] {text}", flush=True)


def split(numbers):
    """Splits a range into ranges of at most `BATCH_ENTRIES` numbers."""
    return [
        numbers[start : start + BATCH_ENTRIES] for start in range(0, len(numbers), BATCH_ENTRIES)
    ]


class Unavailable(OSError):
    """The node responded with a status that a client should retry."""


class Client(http.client.HTTPConnection):
    """An HTTP connection to one node."""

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
        return self.open(path, body, headers).read()

    def read_pages(self, path, body):
        """Yields all pages of /query or /count."""
        while True:
            page = json.loads(self.call(path, body))
            yield page
            if "cursor" not in page:
                return
            body = body | {"cursor": page["cursor"]}

    def count(self, path, body):
        """Returns the total number of matching entries on all pages of /count."""
        return sum(page["total"] for page in self.read_pages(path, body))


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


def log_batch(client, path, texts, headers):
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
            client.close()
            time.sleep(0.2)


def list_backups(directory):
    """Returns the names of the finished scheduled backups, oldest first."""
    names = {path.name for path in directory.glob("*.tar*")}
    return sorted(it for it in names if it.endswith(".tar") and f"{it}.partial" not in names)
