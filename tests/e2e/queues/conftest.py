"""Starts three nodes and, for each test, a queue in Valkey with one prepaid customer."""

import json
import os
import sys
import time
from contextlib import suppress
from pathlib import Path
from signal import SIGKILL

import pytest
from celery import Celery
from redis import Redis

from tallykeep import Client
from tallykeep_testing.cluster import running_cluster
from tallykeep_testing.ports import free_port
from tallykeep_testing.processes import Servers, run_program
from tallykeep_testing.wait import wait_for

HERE = Path(__file__).parent
TYPE = "models"
POLICY = f'[[policies]]\ntype = "{TYPE}"\nlimits = ["tokens=0/month,metered"]\n'
RESERVED_TOKENS = 800
HOUR_MS = 3_600_000
FINAL_EVENTS = ("succeeded", "recovered", "failed", "denied", "committed", "released", "unknown")


class Shop:
    """Sells jobs to one customer. A subclass provides `worker_command` and `send`."""

    def __init__(self, client, servers, environment):
        self.client = client
        self.servers = servers
        self.environment = environment
        self.customer = servers.directory.name
        self.valkey = Redis.from_url(environment["VALKEY_URL"], decode_responses=True)
        self.jobs = []

    def sell_credits(self, jobs):
        """Grants exactly the credits that this number of jobs reserves."""
        # Unlike a calendar month, this period cannot end during the test.
        period = {"anchorTime": int(time.time()) * 1000 - HOUR_MS}
        self.client.change_terms(self.customer, TYPE, billing_period=period)
        amount = jobs * RESERVED_TOKENS
        self.client.grant(self.customer, TYPE, limit="tokens", id="payment", amount=amount)

    def queue(self, *faults_by_job, ttl_ms=HOUR_MS):
        """Reserves and queues a job for each list of faults."""
        for faults in faults_by_job:
            cost = {"tokens": RESERVED_TOKENS}
            decision, reservation = self.client.reserve(
                self.customer, TYPE, cost=cost, ttl_ms=ttl_ms
            )
            assert decision.allowed
            # The costs differ, so that a job that is billed twice cannot hide a free one.
            tokens = 700 + 2 ** len(self.jobs)
            self.jobs.append({"reservation": reservation.id, "tokens": tokens, "faults": faults})
        self.send(self.jobs[-len(faults_by_job) :])

    def start_worker(self):
        self.servers.spawn("worker", self.worker_command, self.environment)

    def kill_worker(self):
        """Kills the worker together with its pool of processes."""
        for pid in self.servers.pids("worker"):
            with suppress(ProcessLookupError):
                os.killpg(pid, SIGKILL)
        self.servers.kill("worker")

    def read_events(self):
        """Returns a string of events for each job."""
        keys = (f"events:{job['reservation']}" for job in self.jobs)
        return [" ".join(self.valkey.lrange(key, 0, -1)) for key in keys]

    def wait_for_events(self, *events):
        wait_for(f"the events are {events}", lambda: self.read_events() == list(events))

    def read_held_tokens(self):
        (limit,) = self.client.check(self.customer, TYPE, cost=0).limits
        return limit.held

    def finish_and_check_bill(self):
        """Waits for all jobs, compares the bill with their results, and returns their events."""
        wait_for(
            "all jobs have ended",
            lambda: all(events.endswith(FINAL_EVENTS) for events in self.read_events()),
        )
        delivered = sum(map(int, self.valkey.hvals("results")))
        (period,) = self.client.query_usage(self.customer, TYPE)["periods"]
        assert (period["total"], period["overage"]) == (delivered, 0)
        assert self.read_held_tokens() == 0
        return self.read_events()


class CeleryShop(Shop):
    # By default, Celery lets the running jobs finish after SIGTERM. This setting interrupts them.
    worker_command = ["env", "REMAP_SIGTERM=SIGQUIT", sys.executable, "-m", "celery"]
    worker_command += ["--workdir", HERE, "--app", "celery_worker", "worker"]
    worker_command += ["--concurrency=2", "--without-mingle"]

    def send(self, jobs):
        with Celery(broker=self.environment["VALKEY_URL"]) as app:
            for job in jobs:
                app.send_task("job", [job])


class BullMqShop(Shop):
    worker_command = ["node", HERE / "bullmq-worker.js"]

    def send(self, jobs):
        run_program(["node", HERE / "bullmq-producer.js", json.dumps(jobs)], 60, self.environment)


@pytest.fixture(scope="session")
def cluster():
    with running_cluster(3, POLICY) as cluster:
        yield cluster


@pytest.fixture(params=[CeleryShop, BullMqShop], ids=["celery", "bullmq"])
def shop(request, cluster, tmp_path):
    port, servers = free_port(), Servers(tmp_path)
    url = f"tallykeep://{','.join(cluster.hosts)}"
    environment = {"TALLYKEEP_URL": url, "VALKEY_URL": f"redis://127.0.0.1:{port}"}
    servers.spawn("valkey", ["valkey-server", "--bind", "127.0.0.1", "--port", port])
    request.addfinalizer(servers.kill)
    with Client(url, timeout_s=30) as client:
        shop = request.param(client, servers, environment)
        wait_for("Valkey is ready", shop.valkey.ping)
        yield shop
        shop.kill_worker()
        # pytest shows this output only after a failure.
        print(shop.read_events(), *map(servers.read_log, servers.processes), sep="\n")
