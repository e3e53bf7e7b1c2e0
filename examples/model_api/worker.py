"""Runs and bills the queued jobs. It reads the variables TALLYKEEP_URL and DATABASE.

    PYTHONPATH=examples python -m model_api.worker

Run only one worker: the table `jobs` stands in for a queue, which would lease each job to a worker.
"""

import asyncio
import logging
from sqlite3 import Row

from tallykeep import RequestError, ReservationError

from . import model
from .services import JOB_TTL_MS, cluster, database, read_clock_ms

ATTEMPTS_MAX = 3
PAUSE_S = 1.0
# These denials end by themselves. For a queued job, `rate_limited` refers to a concurrency limit.
TEMPORARY_REASONS = ("outage", "open_reservations", "rate_limited")

logger = logging.getLogger(__name__)


async def run_jobs() -> None:
    """Works until it is cancelled. The database determines each step, so a crash loses none."""
    query = (
        "SELECT * FROM jobs WHERE reservation IS NOT NULL AND retry_time_ms <= ?"
        " ORDER BY max(time_ms, retry_time_ms) LIMIT 1"
    )
    async with cluster:
        while True:
            try:
                job = database.execute(query, [read_clock_ms()]).fetchone()
                if job is None:
                    await asyncio.sleep(PAUSE_S)
                elif job["answer"] is None and job["attempts"] < ATTEMPTS_MAX:
                    await attempt_job(job)
                else:
                    await settle_job(job)
            except Exception:
                logger.exception("a job is delayed")
                await asyncio.sleep(PAUSE_S)


async def attempt_job(job: Row) -> None:
    """Runs the job if its hold is confirmed. An error keeps the hold for the next attempt."""
    try:
        async with cluster.reservation(job["reservation"]) as reservation:
            tokens = await generate_and_store_answer(job)
            reservation.record({"tokens": tokens})
    except ReservationError as error:
        logger.warning("cannot run %s: %s", job["id"], error)
        if (
            error.retryable
            and error.result is not None
            and error.result.reason in TEMPORARY_REASONS
        ):
            postpone_job(job)
        else:
            await settle_job(job)


def postpone_job(job: Row) -> None:
    """Moves a job behind the others, because one of them may hold the tokens that it needs."""
    retry_time_ms = read_clock_ms() + int(PAUSE_S * 1000)
    database.execute("UPDATE jobs SET retry_time_ms = ? WHERE id = ?", [retry_time_ms, job["id"]])


async def generate_and_store_answer(job: Row) -> int:
    """Runs the model, stores the answer with its cost, and returns that cost."""
    # A job that was decided again is billed in the current period, where a refund must find it.
    now_ms = read_clock_ms()
    time_ms = now_ms if now_ms >= job["time_ms"] + JOB_TTL_MS else job["time_ms"]
    # The attempt is counted first, so that a job that crashes the worker is not retried forever.
    database.execute(
        "UPDATE jobs SET attempts = attempts + 1, time_ms = ? WHERE id = ?", [time_ms, job["id"]]
    )
    answer = [token async for token in model.generate(job["prompt"], job["max_tokens"])]
    tokens = model.count_tokens(job["prompt"]) + len(answer) if answer else 0
    database.execute(
        "UPDATE jobs SET answer = ?, tokens = ? WHERE id = ?", ["".join(answer), tokens, job["id"]]
    )
    return tokens


async def settle_job(job: Row) -> None:
    """Ends a job, which has succeeded if its answer is stored. Repeating this bills nothing."""
    reservation = cluster.reservation(job["reservation"])
    try:
        if job["answer"] is None:
            await reservation.release()
        else:
            # A crash may have lost the scope's commit. Unlike a new scope, this cannot be denied.
            await reservation.commit({"tokens": job["tokens"]})
    except RequestError as error:
        if error.code not in ("unknown_reservation", "reservation_settled"):
            raise
        # The cluster soon forgets a settled reservation, so a charge could bill the job twice.
        logger.warning("cannot bill %d tokens for %s: %s", job["tokens"], job["id"], error)
    database.execute("UPDATE jobs SET reservation = NULL WHERE id = ?", [job["id"]])


if __name__ == "__main__":
    asyncio.run(run_jobs())
