"""The application. It reads the variables TALLYKEEP_URL, DATABASE and WEBHOOK_SECRET."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse

from tallykeep import OutageError, RequestError

from . import completions, customers, jobs, notices, payments
from .services import cluster


@asynccontextmanager
async def run_services(_: FastAPI) -> AsyncIterator[None]:
    """Follows the usage log. At the end, closing the client sends the commits that are pending."""
    async with cluster, asyncio.TaskGroup() as tasks:
        follower = tasks.create_task(notices.follow_usage_log())
        yield
        follower.cancel()


app = FastAPI(title="Model API", lifespan=run_services)
for module in (customers, completions, jobs, payments, notices):
    app.include_router(module.router)


@app.exception_handler(OutageError)
async def report_outage(_: Request, error: OutageError) -> JSONResponse:
    """Asks the customer or the payment provider to retry."""
    return JSONResponse({"detail": "Billing is unavailable."}, 503, {"Retry-After": "1"})


@app.exception_handler(RequestError)
async def report_rejection(_: Request, error: RequestError) -> JSONResponse:
    """Reports a customer's invalid cursor. Any other rejection is a defect of the application."""
    if error.code != "bad_cursor":
        raise error
    return JSONResponse({"detail": "The cursor is invalid."}, 400)
