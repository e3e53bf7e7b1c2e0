"""Sells calls through the Python client with default options: `seller.py threads|asyncio`.

`TALLYKEEP_URL` names the cluster. Each input line is a JSON array of `[customer, key]`, in which
the idempotency key may be null. The program makes these checks at once, each with a cost of one
call, and prints `[allowed, counted]` for each. At the end of the input, it closes the client. The
client's log goes to the standard error."""

import asyncio
import json
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from tallykeep import AsyncClient, Client

IS_BLOCKING = sys.argv[1] == "threads"
client = Client() if IS_BLOCKING else AsyncClient()
threads = ThreadPoolExecutor(500)


async def call(function):
    return await (asyncio.wrap_future(threads.submit(function)) if IS_BLOCKING else function())


async def sell(customer, key):
    check = partial(client.check, customer, "api", cost={"calls": 1}, idempotency_key=key)
    decision = await call(check)
    return decision.allowed, decision.counted


async def main():
    while line := await asyncio.to_thread(sys.stdin.readline):
        decisions = await asyncio.gather(*[sell(*one) for one in json.loads(line)])
        print(json.dumps(decisions), flush=True)
    await call(client.close)


asyncio.run(main())
