"""Clients that call all nodes continuously, and record every call.

Each round uses its own identifiers, so that it can be checked independently. They also change every
second or two, which keeps a limiter's history short enough to search."""

import asyncio
import json
import random
import re
import time

from checkers import reservations
from checkers.history import NOT_CONNECTED, UNCHANGED, Call, Limiter, Outcome
from harness import wire
from net.topology import NODES
from processes import Failure

CLIENTS = 24
# Mean pause between two calls of one client.
THINK_S = 0.03
# How long a client avoids its node after a failed call.
AWAY_S = 1.0
# How long an identifier is in use.
GENERATION_S = 1.5

HOUR_MS = 3_600_000
# The limiters in use: some are never full, so that each response reveals the count; some deny most
# checks; and some have short windows.
LIMITERS = (
    Limiter(1_000_000, HOUR_MS),
    Limiter(25, HOUR_MS),
    Limiter(1, HOUR_MS),
    Limiter(6, 300),
    Limiter(1_000_000, 700),
)
# Percentages of all calls. The rest are checks.
RESETS, LOGS, QUERIES, RESERVATIONS = 2, 30, 3, 10
OWN_IDS = re.compile(rb'"details":\{"own":"([^"]*)"')
# The field of a response that the history records, by the kind of call.
RESULT_FIELDS = {"reserve": "reservation", "commit": "state", "log": "id", "reset": "success"}
# The page size of a query, far more than one generation logs.
QUERY_LIMIT = 10_000


class Clients:
    """All clients of one round."""

    def __init__(self, network, name, seed):
        self.network = network
        self.name = name
        self.calls = []
        # By identifier.
        self.limiters = {}
        self.began = time.monotonic()
        self.stopping = False
        self.tasks = [
            asyncio.create_task(self._run(number, random.Random(f"{seed}/{name}/{number}")))
            for number in range(CLIENTS)
        ]

    async def stop(self):
        """Stops the clients after their current calls."""
        self.stopping = True
        await asyncio.gather(*self.tasks)

    def check_alive(self):
        """Raises an error if a client has exited, because of a bug or a malformed response."""
        for task in self.tasks:
            if task.done():
                task.result()
                raise Failure("a client has ended")

    async def _run(self, number, randomness):
        home = NODES[number % len(NODES)]
        node, back_at = home, 0.0
        count = 0
        # The call that made a reservation that is not known to be committed.
        reserved = None
        with wire.Client(self.network) as client:
            while not self.stopping:
                await asyncio.sleep(randomness.uniform(0, 2 * THINK_S))
                if time.monotonic() >= back_at:
                    node = home
                count += 1
                if reserved:
                    path = f"/reservations/{reserved.response}/commit"
                    body = {"cost": reservations.COST}
                    chosen = "commit", reserved.key, path, body, reserved.response
                else:
                    chosen = self._choose(randomness, f"{number}-{count}")
                call = await self._call_somewhere(client, node, *chosen)
                self.calls.append(call)
                if call.outcome is Outcome.DONE and call.kind in ("reserve", "commit"):
                    reserved = call if call.kind == "reserve" else None
                if call.outcome is not Outcome.DONE:
                    node, back_at = _next(call.node), time.monotonic() + AWAY_S

    def _choose(self, randomness, own_id):
        generation = int((time.monotonic() - self.began) / GENERATION_S)
        number = randomness.randrange(100)
        if number < LOGS:
            user = f"{self.name}-{generation}"
            body = {
                "type": self.name,
                "action": "entry",
                "userId": user,
                "details": {"own": own_id},
            }
            return "log", user, "/log", body, own_id
        if number < LOGS + QUERIES:
            user = f"{self.name}-{max(0, generation - randomness.randrange(2))}"
            body = {"type": self.name, "userId": user, "order": "asc", "limit": QUERY_LIMIT}
            return "query", user, "/query", body, ""
        if number < LOGS + QUERIES + RESERVATIONS:
            identifier = f"{self.name}-reserved-{generation}"
            return "reserve", identifier, "/reserve", reservations.body(identifier), ""
        slot = randomness.randrange(len(LIMITERS))
        identifier = f"{self.name}-{slot}-{generation}"
        self.limiters[identifier] = LIMITERS[slot]
        if number < LOGS + QUERIES + RESERVATIONS + RESETS:
            return "reset", identifier, "/reset", {"identifier": identifier, "type": "chaos"}, ""
        return "check", identifier, "/check", LIMITERS[slot].check_body(identifier), ""

    async def _call_somewhere(self, client, node, kind, key, path, body, own_id):
        """Calls `node` or, if the connection fails before anything is sent, the next node."""
        for _ in NODES:
            call = await send_call(client, node, kind, key, path, body, own_id)
            if call.why != NOT_CONNECTED:
                return call
            node = _next(node)
        return call

    async def reservations_violations(self):
        """Waits until all reservations are committed or expired, and returns the violations."""
        found, until = {}, time.monotonic() + reservations.ENDED_S
        with wire.Client(self.network) as client:
            for position, (key, bounds) in enumerate(reservations.expected(self.calls).items()):
                node = NODES[position % len(NODES)]
                body = {**reservations.body(key), "cost": 0}
                while True:
                    call = await send_call(client, node, "check", key, "/check", body)
                    if call.outcome is Outcome.DONE:
                        counted = reservations.LIMITER.requests - call.response[1]
                        found[key] = reservations.violation(*bounds, counted)
                        if not found[key] or time.monotonic() > until:
                            break
                    await asyncio.sleep(0.1)
        return [f"reservations of {key}: {wrong}" for key, wrong in found.items() if wrong]

    async def recheck_limiters(self):
        """Checks each limiter once more, to reveal unknown outcomes and calls applied twice."""
        with wire.Client(self.network) as client:
            for position, (identifier, limiter) in enumerate(self.limiters.items()):
                node = NODES[position % len(NODES)]
                body = limiter.check_body(identifier)
                call = await send_call(client, node, "check", identifier, "/check", body)
                self.calls.append(call)


def _next(node):
    return NODES[node % len(NODES)]


async def send_call(client, node, kind, key, path, body, own_id=""):
    """Sends one request, and returns its record. The call ends when the response is read."""
    began = time.monotonic()
    status, response = await client.request("POST", node, path, body)
    call = Call(kind, key, node, began, time.monotonic(), Outcome.DONE, own_id=own_id)
    # A 429 is a denied check.
    if status in (200, 429):
        call.response = _read(kind, response)
    elif status is not None and 400 <= status < 500:
        # The clients send only valid requests.
        raise Failure(f"node {node} answers {path} with {status}: {response[:300]}")
    else:
        call.why = response if status is None else wire.error_code(response) or str(status)
        call.outcome = Outcome.FAILED if (status, call.why) in UNCHANGED else Outcome.UNKNOWN
    return call


def _read(kind, response):
    if kind == "query":
        return tuple(own_id.decode() for own_id in OWN_IDS.findall(response))
    content = json.loads(response)
    if kind == "check":
        return content["allowed"], content["remaining"], content["resetTime"]
    return content[RESULT_FIELDS[kind]]
