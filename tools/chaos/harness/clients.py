"""Clients that call all nodes continuously, and record every call.

Each test round uses its own rate limit identifiers, so that rounds are independent. The identifiers
also change every `GENERATION_S`, which keeps each limiter's history short enough for the
linearizability checker."""

import asyncio
import json
import random
import re
import time

from checkers import reservations
from checkers.history import NOT_CONNECTED, UNCHANGED, Call, Limiter, Outcome
from harness import wire
from net.topology import NODES, VOTERS
from tallykeep_testing import Failure

CLIENTS = 24
# Mean pause between two calls of one client.
THINK_TIME_S = 0.03
# After a failed call, a client uses another node for this long before it returns to its usual one.
AVOID_NODE_S = 1.0
# How long clients use an identifier before they switch to a new one.
GENERATION_S = 1.5

HOUR_MS = 3_600_000
# The rate limits that the clients use:
# - The high limits are never reached, so each response reveals the exact count.
# - The low limits exercise denials.
# - The short windows exercise window expiry.
LIMITERS = (
    Limiter(1_000_000, HOUR_MS),
    Limiter(25, HOUR_MS),
    Limiter(1, HOUR_MS),
    Limiter(6, 300),
    Limiter(1_000_000, 700),
)
# The share of each kind of call, in percent. The remaining calls are rate limit checks.
RESETS, LOGS, QUERIES, RESERVATIONS = 2, 30, 3, 10
CLIENT_IDS = re.compile(rb'"details":\{"own":"([^"]*)"')
# For each kind of call, the response field to record in the history.
RESULT_FIELDS = {"reserve": "reservation", "commit": "state", "log": "id", "reset": "success"}
# The page size for queries. No user id has nearly this many entries, so one page is enough.
QUERY_LIMIT = 10_000


class Clients:
    """All clients of one round."""

    def __init__(self, network, name, seed):
        self.network = network
        self.name = name
        self.calls = []
        # The configuration of each limiter that was used, by identifier.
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
        """Raises an error if any client task has ended early."""
        for task in self.tasks:
            if task.done():
                task.result()
                raise Failure("a client exited unexpectedly")

    async def _run(self, number, rng):
        home = NODES[number % len(NODES)]
        node, avoid_until = home, 0.0
        count = 0
        # The reserve call that this client has yet to commit, if any.
        reserved = None
        with wire.Client(self.network) as client:
            while not self.stopping:
                await asyncio.sleep(rng.uniform(0, 2 * THINK_TIME_S))
                if time.monotonic() >= avoid_until:
                    node = home
                count += 1
                if reserved:
                    path = f"/reservations/{reserved.response}/commit"
                    body = {"cost": reservations.COST}
                    chosen = "commit", reserved.key, path, body, reserved.response
                else:
                    chosen = self._choose(rng, f"{number}-{count}")
                call = await self._call_with_failover(client, node, *chosen)
                self.calls.append(call)
                if call.outcome is Outcome.DONE and call.kind in ("reserve", "commit"):
                    reserved = call if call.kind == "reserve" else None
                if call.outcome is not Outcome.DONE:
                    node, avoid_until = _next_node(call.node), time.monotonic() + AVOID_NODE_S

    def _choose(self, rng, client_id):
        generation = int((time.monotonic() - self.began) / GENERATION_S)
        number = rng.randrange(100)
        if number < LOGS:
            user = f"{self.name}-{generation}"
            body = {
                "type": self.name,
                "action": "entry",
                "userId": user,
                "details": {"own": client_id},
            }
            return "log", user, "/log", body, client_id
        if number < LOGS + QUERIES:
            user = f"{self.name}-{max(0, generation - rng.randrange(2))}"
            body = {"type": self.name, "userId": user, "order": "asc", "limit": QUERY_LIMIT}
            return "query", user, "/query", body, ""
        if number < LOGS + QUERIES + RESERVATIONS:
            identifier = f"{self.name}-reserved-{generation}"
            return "reserve", identifier, "/reserve", reservations.body(identifier), ""
        slot = rng.randrange(len(LIMITERS))
        identifier = f"{self.name}-{slot}-{generation}"
        self.limiters[identifier] = LIMITERS[slot]
        if number < LOGS + QUERIES + RESERVATIONS + RESETS:
            return "reset", identifier, "/reset", {"identifier": identifier, "type": "chaos"}, ""
        return "check", identifier, "/check", LIMITERS[slot].check_body(identifier), ""

    async def _call_with_failover(self, client, node, kind, key, path, body, client_id):
        """Calls `node`. If the client cannot connect, it tries the other nodes in turn."""
        for _ in NODES:
            call = await send_call(client, node, kind, key, path, body, client_id)
            if call.reason != NOT_CONNECTED:
                return call
            node = _next_node(node)
        return call

    async def reservations_violations(self):
        """Waits until all reservations are committed or expired, and returns the violations."""
        problems, deadline = {}, time.monotonic() + reservations.EXPIRY_TIMEOUT_S
        with wire.Client(self.network) as client:
            for position, (key, bounds) in enumerate(reservations.expected(self.calls).items()):
                node = VOTERS[position % len(VOTERS)]
                body = {**reservations.body(key), "cost": 0}
                while True:
                    call = await send_call(client, node, "check", key, "/check", body)
                    if call.outcome is Outcome.DONE:
                        counted = reservations.LIMITER.requests - call.response[1]
                        problems[key] = reservations.violation(*bounds, counted)
                        if not problems[key] or time.monotonic() > deadline:
                            break
                    await asyncio.sleep(0.1)
        return [
            f"reservations of {key}: {violation}"
            for key, violation in problems.items()
            if violation
        ]

    async def recheck_limiters(self):
        """Sends one last /check request for each limiter, and adds the calls to the history.

        The counts in the responses reveal whether earlier calls were lost or applied twice."""
        with wire.Client(self.network) as client:
            for position, (identifier, limiter) in enumerate(self.limiters.items()):
                node = VOTERS[position % len(VOTERS)]
                body = limiter.check_body(identifier)
                call = await send_call(client, node, "check", identifier, "/check", body)
                self.calls.append(call)


def _next_node(node):
    return NODES[node % len(NODES)]


async def send_call(client, node, kind, key, path, body, client_id=""):
    """Sends one request, and returns a `Call` with its timing and outcome."""
    began = time.monotonic()
    status, response = await client.request("POST", node, path, body)
    call = Call(kind, key, node, began, time.monotonic(), Outcome.DONE, client_id=client_id)
    # A 429 is a denied check, so it counts as a completed call.
    if status in (200, 429):
        call.response = _parse_response(kind, response)
    elif status is not None and 400 <= status < 500:
        # The clients send only valid requests, so this status indicates a bug.
        raise Failure(f"node {node} responded to {path} with {status}: {response[:300]}")
    else:
        call.reason = response if status is None else wire.error_code(response) or str(status)
        call.outcome = Outcome.FAILED if (status, call.reason) in UNCHANGED else Outcome.UNKNOWN
    return call


def _parse_response(kind, response):
    if kind == "query":
        return tuple(client_id.decode() for client_id in CLIENT_IDS.findall(response))
    content = json.loads(response)
    if kind == "check":
        return content["allowed"], content["remaining"], content["resetTime"]
    return content[RESULT_FIELDS[kind]]
