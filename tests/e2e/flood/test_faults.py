"""Tests that the bills of all clients equal what they were told was allowed, despite outages.

Each test has its own cluster and mostly waits, so `-n 4` runs them side by side. `FAULT_ROUNDS` sets
how often each fault occurs, and `TEST_SEED` chooses the durations. After the longest fault, the
cluster has ten seconds to recover, which a debug build misses on a busy machine."""

import asyncio
import os
import random
import signal
import time
from contextlib import ExitStack
from functools import partial

import pytest

from relay import Relay
from selling import Bills, Seller, run_each
from tallykeep_testing import SEED

ROUNDS = int(os.environ.get("FAULT_ROUNDS") or 2)
OUTAGE_S_MAX = 45
# With the default timeout, the cluster keeps the idempotency key of a check for this long.
KEY_TTL_S = 65
# The clients' timeout and their pause before a retry, with a margin. If the next fault came sooner,
# a cancellation could miss the gap, and so meet an outage of more than `OUTAGE_S_MAX`.
RECOVERY_S = 7
SELL_PAUSE_S = 0.4
# Long enough for each seller to make its next calls.
IN_FLIGHT_S = 1
# Within the clients' timeout, so that no cancellation passes.
RESPONSE_LOSS_S = 3
TYPES = (["hard"], ["hard"], ["soft"], ["soft"], ["hard", "soft"], ["soft", "soft"])


async def stall_disks(delay_syncs, duration_s, _round):
    """Makes each sync of each node last until the end of the fault."""
    end_s = time.monotonic() + duration_s
    while (left_s := end_s - time.monotonic()) > 0:
        delay_syncs(int(left_s * 1000))
        await asyncio.sleep(0.1)
    delay_syncs(0)


async def cut_network(relay, duration_s, round):
    """Even rounds lose the responses first, so the checks in flight are applied. Odd rounds delay
    those checks until the end, when they race with their cancellations."""
    relay.to_clients.clear()
    lead_s = 0 if round % 2 else min(RESPONSE_LOSS_S, duration_s)
    await asyncio.sleep(lead_s)
    relay.to_nodes.clear()
    await asyncio.sleep(duration_s - lead_s)
    relay.connect()


async def kill_leader(cluster, delay_syncs, duration_s, round):
    """Kills the leader while it replicates checks. Even rounds also kill a follower, because a
    failover alone usually ends within the clients' timeout."""
    leader = await asyncio.to_thread(cluster.leader)
    killed = [leader] if round % 2 else [leader, leader % len(cluster.ids) + 1]
    end_s = time.monotonic() + duration_s
    delay_syncs(2 * IN_FLIGHT_S * 1000)
    await asyncio.sleep(IN_FLIGHT_S)
    await asyncio.gather(*[asyncio.to_thread(cluster.signal, id, signal.SIGKILL) for id in killed])
    delay_syncs(0)
    await asyncio.sleep(end_s - time.monotonic())
    await asyncio.to_thread(cluster.start, *killed)


async def insert_relay(cluster, stack):
    relay = Relay(round_trip_s=0)
    await relay.insert(cluster, stack)
    return relay


async def sell_through(sellers, fault, round):
    """Sells calls before, during and after `fault`. Each call of a round has its own customer, so
    that errors cannot offset each other."""
    calls = [(f"{round}-{number}", types, None) for number, types in enumerate(TYPES)]
    # This customer's allowance is soon spent, so some cancelled checks were denied by the cluster.
    calls.append(("regular", ["hard"], None))

    async def run_fault():
        await asyncio.sleep(random.uniform(1, 2) * SELL_PAUSE_S)
        await fault()

    def sell(seller):
        while not running.done():
            seller.sell(calls)
            time.sleep(SELL_PAUSE_S)

    await asyncio.to_thread(run_each, sellers, Seller.wait_until_served)
    running = asyncio.create_task(run_fault())
    await asyncio.gather(running, asyncio.to_thread(run_each, sellers, sell))
    await asyncio.to_thread(run_each, sellers, Seller.wait_until_served)
    await asyncio.sleep(RECOVERY_S)


@pytest.mark.parametrize("fault", ["stalled disk", "cut network", "killed leader"])
def test_bills_equal_the_allowed_calls(cluster, sellers, delay_syncs, fault):
    print(f"TEST_SEED={SEED}")
    random.seed(f"{SEED} {fault}")
    durations_s = [OUTAGE_S_MAX] + [random.uniform(1, OUTAGE_S_MAX) for _ in range(ROUNDS - 1)]

    async def run():
        with ExitStack() as stack:
            if fault == "stalled disk":
                inject = partial(stall_disks, delay_syncs)
            elif fault == "cut network":
                inject = partial(cut_network, await insert_relay(cluster, stack))
            else:
                inject = partial(kill_leader, cluster, delay_syncs)
            for round, duration_s in enumerate(durations_s):
                print(f"round {round}: {fault} for {duration_s:.1f} s")
                await sell_through(sellers, partial(inject, duration_s, round), round)
            return await asyncio.to_thread(Bills, cluster, sellers)

    bills = asyncio.run(run())
    assert not bills.billed - bills.allowed, "these calls were billed, but not allowed"
    assert not bills.allowed - bills.billed, "these calls were allowed, but not billed"
    assert not bills.denied + bills.given_up, "these calls were logged as possibly billed"
    assert all(seller.fallback_calls for seller in sellers), "the fault has had no effect"
    # The surviving nodes may have discarded all checks that the killed leader had received.
    assert bills.refunded.total() or fault == "killed leader", "no cancellation was needed"


def test_logs_name_each_difference_after_an_outage_that_outlasts_the_keys(cluster, sellers):
    async def run():
        with ExitStack() as stack:
            relay = await insert_relay(cluster, stack)
            await sell_through(sellers, partial(cut_network, relay, KEY_TTL_S + 10, 0), 0)
            return await asyncio.to_thread(Bills, cluster, sellers)

    bills = asyncio.run(run())
    bills.verify_differences_are_logged()
    overbilled = {customer.partition("-")[0] for customer, _ in bills.billed - bills.allowed}
    assert overbilled == {seller.name for seller in sellers}, "the fault has had no effect"
