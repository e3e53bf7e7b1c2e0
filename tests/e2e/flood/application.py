"""A Python client under a flood: `application.py ORDER threads|asyncio`.

ORDER is JSON: `endpoints`, `token`, `type`, a `name` that begins all identifiers, whether the type's `policy` is the limit,
and the size of the `crowd`, or 0. The program prints "ready" once the cluster has decided a check, and begins when it reads a
line. At the end it prints, as JSON, how often each role has had each outcome.

- The flood: in 10 s an `attacker` makes 5,001 checks of a limit of 100, and a `user` makes 10.
- The crowd, instead: so many identifiers make one check each, and the attacker makes one for every 200 of them.
  `memory_bytes` is measured at the start, halfway, and at the end."""

import asyncio
import collections
import json
import resource
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import tallykeep

ORDER = json.loads(sys.argv[1])
IS_BLOCKING = sys.argv[2] == "threads"
LIMIT = {} if ORDER["policy"] else {"requests": 100, "window_ms": 3_600_000}

client = (tallykeep.Client if IS_BLOCKING else tallykeep.AsyncClient)(
    ORDER["endpoints"], token=ORDER["token"]
)
# Enough for the flood to keep its pace while answers take seconds.
threads = ThreadPoolExecutor(1_000)
outcomes = {role: collections.Counter() for role in ("attacker", "user", "crowd")}
memory_bytes = []


async def ask(name, in_thread=True):
    def call():
        return client.check(f"{ORDER['name']} {name}", ORDER["type"], **LIMIT)

    if not IS_BLOCKING:
        return await call()
    return await asyncio.wrap_future(threads.submit(call)) if in_thread else call()


async def check(role, suffix="", in_thread=True):
    try:
        result = await ask(role + suffix, in_thread)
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
    # One after the other, which takes a fraction of the time: in a known outage, checks return at once.
    for number in range(ORDER["crowd"]):
        if number in (0, ORDER["crowd"] // 2):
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
    while not (await ask("first")).counted:
        await asyncio.sleep(0.1)
    print("ready", flush=True)
    await asyncio.to_thread(sys.stdin.readline)
    await (crowd() if ORDER["crowd"] else flood())
    print(json.dumps(outcomes | {"memory_bytes": memory_bytes}), flush=True)


asyncio.run(main())
