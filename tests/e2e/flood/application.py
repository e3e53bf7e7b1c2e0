"""Floods the Python client with checks: `application.py CONFIG threads|asyncio`.

CONFIG is JSON: `endpoints`, `token`, `type`, a `name` that prefixes all identifiers, whether the type's `policy` is the limit,
and the size of the `crowd`, or 0. The program prints "ready" once the cluster has decided a check, and begins when it reads a
line. At the end it prints, as JSON, how often each role has had each outcome.

- The flood: in 10 s an `attacker` makes 5,001 checks of a limit of 100, and a `user` makes 10.
- If `crowd` is set, that many identifiers make one check each, and the attacker makes one for every 200 of them.
  `memory_bytes` is measured at the start, halfway, and at the end."""

import asyncio
import collections
import json
import resource
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import tallykeep

CONFIG = json.loads(sys.argv[1])
IS_BLOCKING = sys.argv[2] == "threads"
LIMIT = {} if CONFIG["policy"] else {"requests": 100, "window_ms": 3_600_000}

client = (tallykeep.Client if IS_BLOCKING else tallykeep.AsyncClient)(
    CONFIG["endpoints"], token=CONFIG["token"]
)
# The flood needs this many threads to keep its rate when responses take seconds.
threads = ThreadPoolExecutor(1_000)
outcomes = {role: collections.Counter() for role in ("attacker", "user", "crowd")}
memory_bytes = []


async def send_check(name, in_thread=True):
    def call():
        return client.check(f"{CONFIG['name']} {name}", CONFIG["type"], **LIMIT)

    if not IS_BLOCKING:
        return await call()
    return await asyncio.wrap_future(threads.submit(call)) if in_thread else call()


async def check(role, suffix="", in_thread=True):
    try:
        result = await send_check(role + suffix, in_thread)
        outcome = f"{'allowed' if result.allowed else 'denied'} by the {'cluster' if result.counted else 'process'}"
    except Exception as error:
        outcome = f"{type(error).__name__} {getattr(error, 'code', error)}"
    outcomes[role][outcome] += 1


async def flood():
    async with asyncio.TaskGroup() as calls:
        calls.create_task(check("attacker"))
        for tick in range(100):
            for _ in range(50):
                calls.create_task(check("attacker"))
            if tick % 10 == 9:
                calls.create_task(check("user"))
            await asyncio.sleep(0.1)


async def crowd():
    # Sequential calls are much faster than threads here, because checks return immediately in a known outage.
    for number in range(CONFIG["crowd"]):
        if number in (0, CONFIG["crowd"] // 2):
            measure_memory()
        if number % 200 == 0:
            await check("attacker", in_thread=False)
            await asyncio.sleep(0)
        await check("crowd", f" {number}", in_thread=False)
    measure_memory()


def measure_memory():
    resident_pages = int(Path("/proc/self/statm").read_text().split()[1])
    memory_bytes.append(resident_pages * resource.getpagesize())


async def main():
    while not (await send_check("first")).counted:
        await asyncio.sleep(0.1)
    print("ready", flush=True)
    await asyncio.to_thread(sys.stdin.readline)
    await (crowd() if CONFIG["crowd"] else flood())
    print(json.dumps(outcomes | {"memory_bytes": memory_bytes}), flush=True)


asyncio.run(main())
