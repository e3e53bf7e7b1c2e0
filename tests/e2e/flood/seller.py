"""Sells calls through the Python client with default options: `seller.py threads|asyncio`.

`TALLYKEEP_URL` names the cluster. Each input line is a JSON array of `[customer, types, key]`, in
which the idempotency key may be null. The program makes these calls at once, and prints
`[allowed, counted]` for each. A call costs one unit of each type, and is atomic if it has several.
At the end of the input, the program closes the client. Its log goes to the standard error."""

import asyncio
import json
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from tallykeep import AsyncClient, Check, Client

IS_BLOCKING = sys.argv[1] == "threads"
client = Client() if IS_BLOCKING else AsyncClient()
threads = ThreadPoolExecutor(500)


async def call(function):
    return await (asyncio.wrap_future(threads.submit(function)) if IS_BLOCKING else function())


async def sell(customer, types, key):
    if len(types) == 1:
        check = partial(client.check, customer, types[0], cost={"calls": 1})
    else:
        check = partial(
            client.check_all, [Check(customer, one, cost={"calls": 1}) for one in types]
        )
    decision = await call(partial(check, idempotency_key=key))
    return decision.allowed, decision.counted


async def main():
    while line := await asyncio.to_thread(sys.stdin.readline):
        decisions = await asyncio.gather(*[sell(*one) for one in json.loads(line)])
        print(json.dumps(decisions), flush=True)
    await call(client.close)


asyncio.run(main())
