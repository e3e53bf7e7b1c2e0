"""Floods the Python client with rate limit checks: `application.py CONFIG threads|asyncio`.

CONFIG is a JSON object:
- `endpoints`, `token` and `type` are passed to the client.
- `name` is a prefix for all identifiers.
- `policy` selects the limit stored in the cluster, instead of sending a limit with each check.
- `crowd` is a number of distinct identifiers, or 0.

If `crowd` is 0, an attacker makes 5,001 checks in 10 s against a limit of 100, while a normal user
makes 10 checks. Otherwise each of the `crowd` identifiers makes one check, the attacker makes one
check per 200 identifiers, and memory use is measured at the start, halfway and at the end.

The program prints "ready" once it has reached the cluster, and starts when it reads a line. At the
end it prints JSON with the numbers of allowed, denied and failed checks for each kind of caller."""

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
# Use many threads, so that slow responses do not reduce the request rate.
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
    # No threads are needed here. The cluster is down in this scenario, so the client decides each
    # check locally, without blocking.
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
