"""An HTTP client that times audit log queries and streams exports."""

import http.client
import json
import math
import time

from tallykeep_testing import Failure

TIMEOUT_S = 60
READ_BYTES = 1024 * 1024


class Connection(http.client.HTTPConnection):
    """A persistent connection that times its requests. Any status but 200 raises `Failure`."""

    def __init__(self, address):
        super().__init__(address, timeout=TIMEOUT_S)
        # Connect now, so that the latency of the first request does not include the handshake.
        self.connect()

    def get(self, path):
        return self._time("GET", path)

    def post(self, path, body):
        return self._time("POST", path, body)

    def _time(self, *request):
        """Sends a request, and reads the whole response. Returns (elapsed seconds, body)."""
        began = time.perf_counter()
        body = self._send(*request).read()
        return time.perf_counter() - began, body

    def download(self, path):
        """Yields the body of a response in chunks."""
        response = self._send("GET", path)
        while chunk := response.read(READ_BYTES):
            yield chunk

    def _send(self, method, path, body=None):
        try:
            self.request(method, path, body, {"Content-Type": "application/json"})
            response = self.getresponse()
        except ConnectionError as error:
            self.close()
            raise Failure(f"{path}: {error}") from error
        if response.status != 200:
            raise Failure(f"{path}: {response.status}: {response.read()[:300]!r}")
        return response


def follow_clocks(connection):
    """Sets the cluster's clock to the nodes' wall clocks.

    Call this after moving the wall clocks, because the cluster ignores sudden clock jumps."""
    _, body = connection.post("/admin/clock/set", b"")
    confirm = {"time": json.loads(body)["time"]}
    connection.post("/admin/clock/confirm", json.dumps(confirm).encode())


def percentile(values, fraction):
    """Returns the nearest-rank percentile. For example, a `fraction` of 0.99 gives the p99."""
    ordered = sorted(values)
    return ordered[math.ceil(len(ordered) * fraction) - 1]
