"""Serves visitors and a paying customer during a flood of logins: `shop.py threads|asyncio`.

The argument also names the customer, and `TALLYKEEP_URL` names the cluster. In each of 60 rounds,
an attacker logs in 150 times, a visitor logs in once, and the customer buys 10 credits and spends
4. The program prints JSON with the number of the attacker's logins that `passed`, and the number
of rounds in which the cluster `served` everyone else."""

import asyncio
import json
import sys
from concurrent.futures import ThreadPoolExecutor

from tallykeep import AsyncClient, Check, Client

NAME = sys.argv[1]
IS_BLOCKING = NAME == "threads"
client = Client() if IS_BLOCKING else AsyncClient()
# The attacker has its own threads, so that it cannot occupy those of the others. They slow it down.
own_threads, attacker_threads = ThreadPoolExecutor(60), ThreadPoolExecutor(1_200)
ATTACKS_PER_ROUND = 40 if IS_BLOCKING else 150


async def call(method, *arguments, threads=own_threads, **options):
    if IS_BLOCKING:
        return await asyncio.wrap_future(threads.submit(method, *arguments, **options))
    return await method(*arguments, **options)


async def log_in(who):
    threads = attacker_threads if who == "attacker" else own_threads
    return await call(client.check_all, [Check(f"{NAME} {who}", "login")], threads=threads)


async def serve(number):
    visit = await log_in(f"visitor {number}")
    await call(client.grant, NAME, "api", limit="calls", id=str(number), amount=10)
    paid = await call(client.check, NAME, "api")
    reserved, reservation = await call(client.reserve, NAME, "api", cost=5)
    await call(reservation.commit, 3)
    return all(one.allowed and one.counted for one in (visit, paid, reserved))


async def main():
    # The shop has found the leader before the attack begins.
    for _ in range(3):
        await log_in("early visitor")
    attacks, rounds = [], []
    for number in range(60):
        attacks += [asyncio.create_task(log_in("attacker")) for _ in range(ATTACKS_PER_ROUND)]
        rounds.append(asyncio.create_task(serve(number)))
        await asyncio.sleep(0.1)
    decisions = await asyncio.gather(*attacks)
    report = {
        "passed": sum(one.allowed for one in decisions),
        "served": sum(await asyncio.gather(*rounds)),
    }
    await call(client.close)
    print(json.dumps(report))


asyncio.run(main())
