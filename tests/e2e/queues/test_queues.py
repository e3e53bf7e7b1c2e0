"""Tests that Celery and BullMQ workers bill exactly the jobs that succeed, without overage.

Each test also compares the events of its jobs, which show that the fault has occurred. A worker
runs two jobs at a time. celery_worker.py documents the faults."""

from signal import SIGKILL, SIGTERM

import pytest

from tallykeep_testing.wait import wait_for

SUCCESS = "working stored succeeded"


def test_retried_job_is_billed_once_and_a_failed_job_is_free(shop):
    shop.sell_credits(jobs=3)
    shop.queue([], ["error"] * 2, ["error"] * 3)
    shop.start_worker()
    assert shop.finish_and_check_bill() == [
        SUCCESS,
        "working error " * 2 + SUCCESS,
        "working error " * 3 + "failed",
    ]


@pytest.mark.parametrize("signal", [SIGTERM, SIGKILL], ids=["SIGTERM", "SIGKILL"])
def test_jobs_of_a_stopped_worker_are_billed_once_by_the_next_worker(shop, signal):
    shop.sell_credits(jobs=2)
    shop.queue(["working"], ["stored"])
    shop.start_worker()
    shop.wait_for_events("working", "working stored")
    if signal == SIGTERM:
        shop.servers.terminate("worker")
        assert shop.servers.processes["worker"].returncode >= 0, "the worker did not shut down"
    else:
        shop.kill_worker()
    shop.start_worker()
    assert shop.finish_and_check_bill() == [f"working {SUCCESS}", "working stored recovered"]


def test_backlog_longer_than_the_ttl_runs_only_the_jobs_that_the_credits_cover(shop):
    shop.sell_credits(jobs=2)
    for _ in range(2):
        shop.queue(["error"], [], ttl_ms=4000)
        wait_for("the holds have expired", lambda: shop.read_held_tokens() == 0, interval_s=0.25)
    shop.start_worker()
    events = shop.finish_and_check_bill()
    assert events.count("denied") == sum(one.endswith(SUCCESS) for one in events) == 2


def test_running_and_waiting_jobs_are_billed_once_if_the_leader_is_killed(shop, cluster):
    shop.sell_credits(jobs=4)
    shop.queue(["working"], ["stored"])
    shop.start_worker()
    shop.wait_for_events("working", "working stored")
    shop.queue(["error"], [])
    leader = cluster.leader()
    cluster.signal(leader, SIGKILL)
    try:
        shop.valkey.set("resume", 1)
        assert shop.finish_and_check_bill() == [
            SUCCESS,
            SUCCESS,
            f"working error {SUCCESS}",
            SUCCESS,
        ]
        assert cluster.leader() != leader
    finally:
        cluster.start(leader)
        cluster.wait_ready(leader)
