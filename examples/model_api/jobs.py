"""Queued completions. This process reserves their tokens, and worker.py bills them."""

import secrets
from typing import Any

from fastapi import APIRouter, HTTPException

from .completions import Completion, reserve_tokens
from .customers import Customer
from .services import JOB_TTL_MS, database, read_clock_ms

router = APIRouter()


@router.post("/jobs", status_code=202)
async def queue_job(request: Completion, customer: Customer) -> dict[str, str]:
    """Queues a completion, and returns its `id`."""
    reservation = await reserve_tokens(request, customer, JOB_TTL_MS)
    job = f"job-{secrets.token_hex(8)}"
    database.execute(
        "INSERT INTO jobs (id, customer, time_ms, reservation, prompt, max_tokens)"
        " VALUES (?, ?, ?, ?, ?, ?)",
        [job, customer, read_clock_ms(), reservation.id, request.prompt, request.max_tokens],
    )
    return {"id": job}


@router.get("/jobs/{id}")
async def show_job(id: str, customer: Customer) -> dict[str, Any]:
    """Returns a queued job's `state`, and its `answer` and `tokens` if it has succeeded."""
    query = "SELECT * FROM jobs WHERE id = ? AND customer = ? AND prompt IS NOT NULL"
    job = database.execute(query, [id, customer]).fetchone()
    if job is None:
        raise HTTPException(404, "The job is unknown.")
    if job["reservation"] is not None:
        return {"state": "queued"}
    if job["answer"] is None:
        return {"state": "failed"}
    return {"state": "succeeded", "answer": job["answer"], "tokens": job["tokens"]}
