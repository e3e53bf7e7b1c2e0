"""A Python application that does nothing but check limits, for tools/compare.sh.

`application.py CLIENT ADDRESS...` has the same input and output format as application.mjs."""

import asyncio
import json
import math
import random
import sys
import time
from pathlib import Path

import redis
import redis.asyncio

import tallykeep

CLIENT, *ADDRESSES = sys.argv[1:]
REQUESTS, WINDOW_MS = 1_000_000_000, 60_000
SCRIPT = Path(__file__).with_name("fixed_window.lua").read_text(encoding="utf-8")
CONNECTIONS_MAX = 256
LIMIT, PAIR = {"requests": REQUESTS, "window_ms": WINDOW_MS}, ("user", "team")


# Each factory below returns an async function that sends one check, and returns true if the server
# allowed it.
def tallykeep_asyncio():
    client = tallykeep.AsyncClient(ADDRESSES)

    async def check(identifier):
        result = await client.check(identifier, "bench", requests=REQUESTS, window_ms=WINDOW_MS)
        return result.allowed and result.counted

    return check


def tallykeep_debit(build_key=lambda: None):
    client = tallykeep.AsyncClient(ADDRESSES, fallback="deny")

    async def check(identifier):
        key = build_key()
        return await client.check(identifier, "plan", cost={"tokens": 7}, idempotency_key=key)

    return check


def tallykeep_two_checks():
    client = tallykeep.AsyncClient(ADDRESSES, fallback="deny")

    async def check(identifier):
        calls = (client.check(identifier, type_, **LIMIT) for type_ in PAIR)
        return all(await asyncio.gather(*calls))

    return check


def tallykeep_check_all():
    client = tallykeep.AsyncClient(ADDRESSES, fallback="deny")

    async def check(identifier):
        return await client.check_all([tallykeep.Check(identifier, it, **LIMIT) for it in PAIR])

    return check


def redis_asyncio():
    client = redis.asyncio.from_url(ADDRESSES[0], max_connections=CONNECTIONS_MAX)
    script = redis.from_url(ADDRESSES[0]).script_load(SCRIPT)

    async def check(identifier):
        return (await client.evalsha(script, 1, identifier, REQUESTS, WINDOW_MS))[0] == 1

    return check


CLIENTS = {
    "tallykeep-asyncio": tallykeep_asyncio,
    "tallykeep-debit": tallykeep_debit,
    "tallykeep-keyed-debit": lambda: tallykeep_debit(lambda: random.randbytes(16).hex()),
    "tallykeep-two-checks": tallykeep_two_checks,
    "tallykeep-check-all": tallykeep_check_all,
    "redis-asyncio": redis_asyncio,
}


async def measure(check, callers, seconds, identifiers):
    names, latencies_s = [f"user-{number}" for number in range(identifiers)], []
    cpu_before_s, end = time.process_time(), time.perf_counter() + seconds

    async def repeat():
        sent = time.perf_counter()
        while sent < end:
            if not await check(random.choice(names)):
                raise RuntimeError("a check was denied, or not decided by the server")
            received = time.perf_counter()
            latencies_s.append(received - sent)
            sent = received

    await asyncio.gather(*(repeat() for _ in range(callers)))
    cpu_s = time.process_time() - cpu_before_s
    latencies_s.sort()
    return {
        "requests": len(latencies_s),
        "late": callers,
        "seconds": seconds,
        "cpu_s": cpu_s,
        "p50_ms": latencies_s[math.ceil(len(latencies_s) * 0.5) - 1] * 1000,
        "p99_ms": latencies_s[math.ceil(len(latencies_s) * 0.99) - 1] * 1000,
    }


async def main():
    check = CLIENTS[CLIENT]()
    # Keep the event loop running between rounds, so that clients notice closed connections.
    while line := await asyncio.to_thread(sys.stdin.readline):
        print(json.dumps(await measure(check, **json.loads(line))), flush=True)


asyncio.run(main())
