"""Sends a steady load whose rows all have short lifetimes. No identifier or key is ever reused."""

import json
import ssl
import time
from http.client import HTTPSConnection

from tallykeep_testing import Failure
from tallykeep_testing.http import POLL_TIMEOUT_S

POLICIES = {
    "login": ["100/5s", "bucket=10/1s,token-bucket"],
    "model": ["tokens=100/day,metered", "slots=10,concurrency"],
}
BATCH_ITEMS = 20
DAY_MS = 86_400_000
# OpenSSL's X509_V_FLAG_NO_CHECK_TIME. The nodes' clocks are months ahead of this process's.
NO_CHECK_TIME = 0x200000


class Connection:
    """A persistent connection to one node. A request that does not succeed raises `Failure`."""

    def __init__(self, cluster, endpoint, token):
        tls = ssl.create_default_context(cafile=cluster.ca)
        tls.verify_flags |= NO_CHECK_TIME
        address = endpoint.removeprefix("https://")
        self._connection = HTTPSConnection(address, timeout=POLL_TIMEOUT_S, context=tls)
        self._headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        self.requests = 0

    def send(self, method, path, body=None, headers=None):
        """Returns the response's body as text."""
        content = None if body is None else json.dumps(body)
        self._connection.request(method, path, content, self._headers | (headers or {}))
        response = self._connection.getresponse()
        text = response.read().decode()
        if response.status >= 300:
            raise Failure(f"{method} {path} {content}: {response.status} {text}")
        self.requests += 1
        return text

    def post(self, path, body=None, headers=None):
        return json.loads(self.send("POST", path, body, headers))

    def close(self):
        self._connection.close()


def serve_customer(node, name, clock):
    """Sends the requests of one new customer. They create every kind of row that can expire."""
    checks = [{"type": "login", "identifier": f"{name}.{n}"} for n in range(BATCH_ITEMS)]
    node.post("/check", checks[0], {"Idempotency-Key": f"{name}.one"})
    node.post("/check/batch", {"checks": checks}, {"Idempotency-Key": f"{name}.all"})

    account = {"type": "model", "identifier": name}
    # The clock jumps by days at any moment, and an expiry must still be in the future on arrival.
    expiry = {"expiresTime": round(clock.read_s() * 1000) + 10 * DAY_MS}
    node.post("/grants", account | expiry | {"limit": "tokens", "id": "trial", "amount": 500})
    node.post("/terms", account | {"overrides": {"tokens": expiry | {"requests": 50}}})
    job = account | {"cost": {"tokens": 60}}
    reservation = node.post("/reserve", job)["reservation"]
    node.post(f"/reservations/{reservation}/commit", {"cost": {"tokens": 70}})
    # These reservations are never settled, so they expire.
    node.post("/reserve", job | {"ttlMs": 1000})
    node.post("/reserve", job | {"ttlMs": 1000, "onExpiry": "charge"})
    node.post("/reserve", checks[0] | {"ttlMs": 1000})

    entry = {"type": "job", "action": "run", "userId": name}
    entries = [entry | {"details": {"step": f"{name}.{n}"}} for n in range(BATCH_ITEMS)]
    node.post("/log/batch", {"entries": entries})
    node.post("/query", {"userId": name, "limit": 10})
    node.post("/query", {"details": {"step": f"{name}.3"}})


def serve_customers(node, prefix, clock, interval_s, stopping):
    """Serves a new customer every `interval_s`, until the event `stopping` is set."""
    due_s, number = time.monotonic(), 0
    while not stopping.wait(due_s - time.monotonic()):
        serve_customer(node, f"{prefix}{number}", clock)
        # A stall is not made up for, because a burst would look like growth.
        due_s, number = max(due_s + interval_s, time.monotonic()), number + 1
