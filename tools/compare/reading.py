"""Clients that read: pages of the audit log one by one, and whole exports."""

import contextlib
import http.client
import json
import socket
import threading
import time

from processes import Failure

TIMEOUT_S = 60
READ_BYTES = 1024 * 1024
SAMPLE_S = 0.02


class Connection:
    """HTTP/1.1 kept alive on one socket, doing as little as can be done in Python."""

    def __init__(self, address):
        host, _, port = address.rpartition(":")
        self.host = address
        self.socket = socket.create_connection((host, int(port)), timeout=TIMEOUT_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def get(self, path):
        """As `post`."""
        return self._ask("GET", path, b"")

    def post(self, path, body):
        """The seconds until the whole answer was there, and its body; fails if it is no 200."""
        return self._ask("POST", path, body)

    def _ask(self, method, path, body):
        request = (
            f"{method} {path} HTTP/1.1\r\nHost: {self.host}\r\nContent-Type: application/json\r\n"
            f"Content-Length: {len(body)}\r\n\r\n"
        ).encode() + body
        began = time.perf_counter()
        self.socket.sendall(request)
        answer = b""
        while (head := answer.find(b"\r\n\r\n")) < 0:
            answer += self._receive()
        lines = answer[:head].decode("latin-1").lower().split("\r\n")
        length = next(int(line[15:]) for line in lines if line.startswith("content-length:"))
        pieces, missing = [answer[head + 4 :]], head + 4 + length - len(answer)
        while missing > 0:
            pieces.append(self._receive())
            missing -= len(pieces[-1])
        passed = time.perf_counter() - began
        body = b"".join(pieces)
        if not lines[0].startswith("http/1.1 200"):
            raise Failure(f"{path}: {lines[0]}: {body[:300]!r}")
        return passed, body

    def close(self):
        self.socket.close()

    def _receive(self):
        received = self.socket.recv(READ_BYTES)
        if not received:
            raise Failure(f"{self.host} has closed the connection")
        return received


def query(connection, **asked):
    """Milliseconds that a page of the log took, and its entries."""
    seconds, body = connection.post("/query", json.dumps(asked).encode())
    page = json.loads(body)
    if page["count"] != len(page["entries"]):
        raise Failure(f"a page of {len(page['entries'])} entries says {page['count']}")
    return seconds * 1000, page["entries"]


def follow_clocks(connection):
    """Sets the cluster's clock to the nodes' wall clocks and confirms it: it follows no jump."""
    _, body = connection.post("/admin/clock/set", b"")
    confirm = {"time": json.loads(body)["time"]}
    connection.post("/admin/clock/confirm", json.dumps(confirm).encode())


def percentile(figures, part):
    """The value that `part` of the figures do not exceed."""
    ordered = sorted(figures)
    return ordered[max(0, -int(-len(ordered) * part // 1) - 1)]


def download(address, path):
    """Reads a response to its end. Returns its bytes, its lines, and the seconds that it took."""
    buffer = bytearray(READ_BYTES)
    with contextlib.closing(http.client.HTTPConnection(address, timeout=TIMEOUT_S)) as connection:
        began = time.perf_counter()
        connection.request("GET", path)
        answer = connection.getresponse()
        if answer.status != 200:
            raise Failure(f"{path}: {answer.status}: {answer.read(300)!r}")
        total = lines = 0
        while read := answer.readinto(buffer):
            lines += buffer.count(b"\n", 0, read)
            total += read
        return total, lines, time.perf_counter() - began


class Watch:
    """Samples a figure in a thread while its block runs."""

    def __init__(self, figure):
        self.figure = figure
        self.samples = []
        self.over = threading.Event()
        self.thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self):
        self.samples.append(self.figure())
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.over.set()
        self.thread.join()
        self.samples.append(self.figure())

    @property
    def growth(self):
        """The most, beyond what there was at first."""
        return max(self.samples) - self.samples[0]

    def _run(self):
        while not self.over.wait(SAMPLE_S):
            self.samples.append(self.figure())
