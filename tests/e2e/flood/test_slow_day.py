"""Tests that slow disks and a silent outage cost the customers of each client no service or money."""

import signal
import time

import pytest

from selling import Bills, Seller, run_each

FAILOVER_S_MAX = 20
BURST_CALLS = 2_000


@pytest.mark.parametrize("sync_ms", [80, 300, 1_000])
def test_killed_leader_is_replaced_while_all_disks_are_slow(cluster, sellers, delay_syncs, sync_ms):
    delay_syncs(sync_ms)
    run_each(sellers, Seller.wait_until_served)
    leader = cluster.leader()
    killed_s = time.monotonic()
    cluster.signal(leader, signal.SIGKILL)
    run_each(sellers, Seller.wait_until_served)
    failover_s = time.monotonic() - killed_s
    print(f"all clients were served again after {failover_s:.1f} s")
    assert failover_s < FAILOVER_S_MAX
    delay_syncs(0)
    Bills(cluster, sellers).verify_differences_are_logged()


def test_burst_of_keyed_calls_is_served_and_not_billed_twice(cluster, sellers, delay_syncs):
    delay_syncs(80)
    for seller in sellers:
        calls = [("big", ["soft"], f"order-{number};ttl=300") for number in range(BURST_CALLS)]
        assert all(seller.sell(calls)[0])
    bills = Bills(cluster, sellers)
    bills.verify_differences_are_logged()
    # Only the calls that are in flight at their timeout may be left to the log.
    assert min(bills.billed[f"{one.name}-big", "soft"] for one in sellers) > 0.9 * BURST_CALLS


@pytest.mark.parametrize("ending", ["resume", "restart"])
def test_each_call_of_a_silent_outage_is_billed_once_or_logged(cluster, sellers, ending):
    for node in cluster.ids:
        cluster.signal(node, signal.SIGSTOP)

    def sell(seller):
        for phase in ("sent", "unsent"):
            calls = [(f"{phase}-{number}", ["soft"], None) for number in range(5)]
            calls += [(f"{phase}-keyed", ["soft"], f"{phase}-{number}") for number in range(5)]
            allowed, counted = seller.sell(calls)
            assert all(allowed) and not any(counted)

    run_each(sellers, sell)
    # A node that resumes may still execute the calls that it has received. A killed one loses them.
    for node in cluster.ids:
        cluster.signal(node, signal.SIGCONT if ending == "resume" else signal.SIGKILL)
    if ending == "restart":
        cluster.start(*cluster.ids)
    run_each(sellers, Seller.wait_until_served)
    bills = Bills(cluster, sellers)
    bills.verify_differences_are_logged()
    # The first calls have revealed the outage, so the others never left their clients. Of those
    # that did, the clients have cancelled and charged all but the ones with the caller's key.
    assert set(bills.given_up) <= {(f"{seller.name}-sent-keyed", "soft") for seller in sellers}
