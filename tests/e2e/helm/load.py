"""Sends rate limit checks through the Kubernetes Service, to detect failures during an upgrade.

The clients never retry, so every failure is visible. All CPUs are kept busy to provoke races."""

from __future__ import annotations

import json
import os
import ssl
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from uuid import uuid4

LIMIT = {"requests": 10**9, "windowMs": 30 * 24 * 60 * 60 * 1000}

# One (keeps_connection, pause_s) pair per client. Many clients pause for a long time between
# requests, so that every node has idle connections when it stops.
CLIENTS = [(False, 0.01)] * 3 + [(True, 0.01)] * 6 + [(True, 1 + n / 2) for n in range(24)]


@contextmanager
def assert_no_request_fails(host: str, ca: Path, token: str) -> Iterator[None]:
    """Sends checks during the `with` block, and asserts that each is allowed and counted once."""
    trust, stop = ssl.create_default_context(cafile=ca), threading.Event()
    failures: list[str] = []

    def send_checks(keeps_connection: bool, pause_s: float) -> int:
        # Do not use a connection pool, because it would hide dropped connections by reconnecting.
        connection = HTTPSConnection(host, 7001, context=trust, timeout=60)
        body = json.dumps({"type": "load", "identifier": str(uuid4()), "config": LIMIT})
        sent, remaining = 0, LIMIT["requests"]
        while not stop.wait(pause_s):
            sent += 1
            try:
                connection.request("POST", "/check", body, {"Authorization": f"Bearer {token}"})
                response = connection.getresponse()
                content = response.read()
                assert response.status == 200, content
                expected, remaining = remaining - 1, json.loads(content)["remaining"]
                assert remaining == expected, f"{remaining} remain instead of {expected}"
            except (AssertionError, HTTPException, OSError) as error:
                client = f"kept, every {pause_s} s" if keeps_connection else "new"
                failures.append(f"{time.strftime('%X')} {client}: {error!r}")
                connection.close()
            if not keeps_connection:
                connection.close()
        connection.close()
        return sent

    with ExitStack() as stack:
        for _ in os.sched_getaffinity(0):
            spinner = stack.enter_context(subprocess.Popen(["sha256sum", "/dev/zero"]))
            stack.callback(spinner.kill)
        threads = stack.enter_context(ThreadPoolExecutor(len(CLIENTS)))
        stack.callback(stop.set)
        clients = [threads.submit(send_checks, *client) for client in CLIENTS]
        yield
    sent = [client.result() for client in clients]
    print(f"{len(failures)} of {sum(sent)} requests failed", *failures, sep="\n")
    assert not failures
    assert min(sent) > 0
