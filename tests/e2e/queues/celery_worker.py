"""A Celery application that runs every attempt of a job in a scope from the reservation's id.

A job has a `reservation`, its cost in `tokens`, and `faults`, of which the Nth affects the Nth
attempt. "error" raises an error. "working" and "stored" pause the attempt at that event, until the
key `resume` exists in Valkey. The list `events:ID` records what has happened to a job, and the hash
`results` contains the cost of each job that has succeeded."""

import os
import time

from celery import Celery
from redis import Redis

from tallykeep import Client, ReservationError

app = Celery(broker=os.environ["VALKEY_URL"])
# A worker that starts takes over the unacknowledged jobs that are older than this.
app.conf.broker_transport_options = {"visibility_timeout": 0.1}
valkey = Redis.from_url(os.environ["VALKEY_URL"], decode_responses=True)
client = Client(timeout_s=30)


@app.task(name="job", bind=True, acks_late=True, reject_on_worker_lost=True, max_retries=2)
def run_job(task, job):
    id = job["reservation"]
    if stored := valkey.hget("results", id):
        client.reservation(id).commit({"tokens": int(stored)})
        report(id, "recovered")
        return
    try:
        with client.reservation(id) as reservation:
            work(job, reservation)
        report(id, "succeeded")
    except Exception as error:
        is_rejected = isinstance(error, ReservationError)
        if not is_rejected and task.request.retries < task.max_retries:
            raise task.retry(countdown=0) from error
        client.reservation(id).release()
        report(id, error.reason if is_rejected else "failed")


def work(job, reservation):
    id = job["reservation"]
    attempt = valkey.hincrby("attempts", id)
    fault = job["faults"][attempt - 1] if attempt <= len(job["faults"]) else None
    # An attempt that is interrupted must not bill this partial cost.
    reservation.record({"tokens": 1})
    report(id, "working", fault)
    if fault == "error":
        report(id, "error")
        raise ConnectionError("the model is down")
    reservation.record({"tokens": job["tokens"]})
    valkey.hset("results", id, job["tokens"])
    report(id, "stored", fault)


def report(id, event, fault=None):
    valkey.rpush(f"events:{id}", event)
    while event == fault and not valkey.exists("resume"):
        time.sleep(0.05)
