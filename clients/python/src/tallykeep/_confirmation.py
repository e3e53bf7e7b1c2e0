"""Confirms the reservation of a queued job before each run (docs/guide/model-tokens.md)."""

from dataclasses import replace

from . import _api
from ._fallback import RETRY_MS_MAX, deny
from ._session import INVALID_COST_CODES, Session
from .errors import OutageError, RequestError, ReservationError
from .results import Decision


async def confirm(session: Session, id: str) -> int:
    """Returns the reservation's remaining milliseconds, or 0 if the fallback lets the job run."""
    try:
        return await renew_or_readmit(session, id)
    except OutageError as error:
        if session.settings.fallback != "allow":
            raise _deny_for_now(id, error) from error
        session.fallback.warn(error, "started a queued job without confirming its reservation")
        return 0
    except RequestError as error:
        if error.code == "reservation_settled":
            raise await _explain_settled(session, id) from error
        if error.code == "unknown_reservation":
            raise _report_unknown(id) from error
        raise


async def renew_or_readmit(session: Session, id: str) -> int:
    """Renews a reservation, or has an expired one checked again. Returns the milliseconds left."""
    # Unlike `/confirm`, a renewal succeeds even if the cluster's disks are almost full.
    try:
        return await session.execute(replace(_api.renew(id), settles=False))
    except RequestError as error:
        if error.code != "reservation_expired":
            raise
    try:
        outcome = await session.execute(_api.confirm(id))
    except (OutageError, RequestError) as error:
        # No fallback applies to a full quota, because the reservation is known to have expired.
        if error.status == 507:
            raise _deny_for_now(id, error) from error
        if error.code not in INVALID_COST_CODES:
            raise
        raise _report_denial(id, deny("rate_limited"), error) from error
    if isinstance(outcome, Decision):
        raise _report_denial(id, outcome, outcome.reason)
    return outcome


async def _explain_settled(session: Session, id: str) -> ReservationError:
    try:
        reservation = await session.execute(_api.get_reservation(id))
    except OutageError as error:
        # No fallback applies, because the work could not be billed.
        return _deny_for_now(id, error)
    except RequestError as error:
        if error.code != "unknown_reservation":
            raise
        return _report_unknown(id)
    if _api.has_succeeded(reservation):
        return ReservationError(f"the reservation {id} is already committed", reason="committed")
    return ReservationError(f"the reservation {id} is already released", reason="released")


def _report_unknown(id: str) -> ReservationError:
    return ReservationError(f"the reservation {id} is unknown", reason="unknown")


def _deny_for_now(id: str, cause: object) -> ReservationError:
    return _report_denial(id, deny("outage", wait_ms=RETRY_MS_MAX), cause)


def _report_denial(id: str, result: Decision, cause: object) -> ReservationError:
    message = f"the reservation {id} is denied: {cause}"
    return ReservationError(message, reason="denied", result=result)
