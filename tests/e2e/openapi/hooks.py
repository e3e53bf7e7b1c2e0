"""Additional schemathesis checks, for rules that JSON Schema cannot express."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any
from urllib.parse import unquote

import schemathesis

# Error codes that a request may receive even though it matches its schema.
BEYOND_SCHEMAS = {
    "foreign_id",
    "bad_cursor",
    "idempotency_key_reused",
    # These errors depend on the `ttl` of the idempotency key, and on earlier requests with it.
    "not_cancellable",
    "check_cancelled",
    # This error depends on whether a policy is stored for the check's type.
    "no_policy",
    # These errors depend on how a check's cost compares with its limits.
    "cost_exceeds_limit",
    "unknown_limit",
    "too_many_limits",
    "reservation_required",
    # These errors depend on the stored reservations, entries and policies.
    "unknown_reservation",
    "unknown_entry",
    "reservation_settled",
    "reservation_expired",
    "revision_changed",
    "confirmation_required",
    # These errors depend on which tokens and objects exist.
    "token_exists",
    "tokens_full",
    "protected_object",
    # These errors depend on the existing plans and their customers.
    "unknown_plan",
    "plan_in_use",
    # These errors depend on the current time, which a schema cannot express.
    "clock_differs",
    "month_unavailable",
    # This error depends on which legal holds are active.
    "legal_hold_exists",
    # A request to join the test cluster always fails, because the cluster has no CA or API tokens.
    "cannot_join",
}

# Some validation rules cannot be expressed in JSON Schema. These substrings identify their error
# messages.
BEYOND_SCHEMAS_TEXTS = (
    "there is no such audit log",
    "only a join token",
    "expected a signed note",
    "no witness has cosigned the ledger",
    "so timestamp is required too",
    "a redaction needs a filter",
    "must not be empty",
    "is after endTime",
    "the range starts after its end",
    "config is required",
    # In a query string, `details` is JSON encoded as a string, so the schema cannot require it to
    # be an object.
    "details: expected an object",
    "of the class AuditLogger",
    # schemathesis treats an empty If-Match header as valid, although the schema forbids it.
    "If-Match: expected",
    "limits have the name",
    "need names",
    "a limit has requests, windowMs",
    "only allowed with token-bucket",
    "only allowed with fixed-window",
    "only allowed with a period",
    "only allowed with metered",
    "with a month, or 1 to 7 with a week",
    "ascending integers",
    "the limit needs a name",
    "open with minPercent",
    "not allowed with limit or cursor",
    "not allowed with a period",
    "not allowed with concurrency",
    "missing field `windowMs`",
    "unknown time zone",
    "not allowed with identifier",
    "or `checks`",
    "idempotencyKeys: ",
    "expected a time in the future",
    "the policy has no limit",
    "both set and removed",
    "at most 35 days ago",
    "only allowed in an override",
    "not allowed with an allowance of 0",
    "time: requires a type",
    "not allowed with a config",
    "expected a whole second",
    "expected a date such as",
    "within the last 35 days",
    "expected a metered limit",
    "no grant with this id",
    "the window of a metered limit",
    "is in none of the domains",
    "appears twice",
    "with %2F for /",
    "no descriptor of Envoy",
    "looks like seconds",
    "only with contains",
    "not a network",
    "by limit name",
    "the archive is exported oldest first",
    "requires startTime and endTime",
    "items: expected numbers from 0",
    "not allowed for an atomic batch",
)

# Creating an API token fails if the request names an unknown binding or has conflicting fields.
# These prefixes identify the error messages.
TOKEN_TEXTS = ("the scope ", "there is no binding", "the bindings ", "a prefix", "a token with")


def _problem(response: Any) -> dict[str, Any]:
    """Returns the fields of an error response, or {} if the body is not a JSON object."""
    body = response.json() if "json" in response.headers.get("content-type", [""])[0] else {}
    return body if isinstance(body, dict) else {}


def _values(value: Any) -> Iterator[Any]:
    """Yields a value, and all values nested in it."""
    yield value
    inner = value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()
    for one in inner:
        yield from _values(one)


def _is_beyond_schemas(problem: dict[str, Any], case: Any) -> bool:
    """Returns true if the request was rejected by a rule that JSON Schema cannot express."""
    code, detail = problem.get("code"), str(problem.get("detail", ""))
    if code == "not_found" and case.path.startswith(("/admin/policies", "/terms")):
        # A schema cannot express which types have a policy.
        may_lack = case.method == "GET" or case.path.endswith(("/terms", "{plan}"))
        return may_lack and "no policy is stored" in detail
    if code == "not_found" and case.path.startswith(("/admin/objects", "/admin/limiters")):
        # A schema cannot express which objects exist.
        return "has no object of this" in detail
    if code == "invalid_field" and case.path == "/admin/tokens" and detail.startswith(TOKEN_TEXTS):
        return True
    if code in BEYOND_SCHEMAS or (code, case.path) == ("overloaded", "/admin/backup"):
        return True
    if code == "invalid_idempotency_key":
        return "ttl from" in detail and "ttl=" in case.headers.get("Idempotency-Key", "")
    sent = list(_values([case.body, case.path_parameters, case.query]))
    has_whole_float = any(isinstance(value, float) and value.is_integer() for value in sent)
    if "expected an integer" in detail and has_whole_float:
        # JSON Schema accepts `1.0` as an integer but the server does not, so this rejection is
        # expected.
        return True
    is_unknown_field = detail.startswith("unknown field")
    if is_unknown_field and any(part in detail for part in ("limits.", "checks.", "config.")):
        # Some routes reject unknown fields in these objects. The schemas still permit unknown
        # fields, because they are shared with the more lenient /check route.
        return True
    if is_unknown_field and case.path.endswith(("/check", "/reset", "/check/batch", "/cancel")):
        # These routes are expected to reject unknown fields if the body has no `config`.
        return case.body.get("config") is None
    if any(text in detail for text in BEYOND_SCHEMAS_TEXTS):
        return True
    if "control characters" in detail:
        # The server rejects the control characters U+0080 to U+009F. The schema cannot forbid them
        # with a portable regular expression.
        keys = [key for value in sent if isinstance(value, dict) for key in value]
        texts = [*sent, *keys, unquote(case.formatted_path)]
        return any(isinstance(text, str) and re.search("[\x80-\x9f]", text) for text in texts)
    if "bytes" in detail:
        # JSON Schema counts characters but the server counts bytes, so a valid non-ASCII string may
        # be too long.
        return any(isinstance(value, str) and not value.isascii() for value in sent)
    return False


@schemathesis.check
def valid_request_is_accepted(ctx: Any, response: Any, case: Any) -> None:
    """Fails if the server rejects a schema-valid request for an unexpected reason."""
    if case.meta is None or not case.meta.generation.mode.is_positive:
        return
    if response.status_code < 400 or response.status_code in (405, 429):
        return
    problem = _problem(response)
    if not _is_beyond_schemas(problem, case):
        raise AssertionError(f"{response.status_code} for a valid request: {problem}")


@schemathesis.check
def invalid_batch_or_item_is_rejected(ctx: Any, response: Any, case: Any) -> None:
    """If a batch violates its schema, either the batch or one of its items must be rejected."""
    if not case.path.endswith(("/batch", "/import")) or response.status_code != 200:
        return
    if case.meta is None or not case.meta.generation.mode.is_negative or case.method != "POST":
        return
    if not response.request.headers.get("Content-Type", "").startswith("application/json"):
        # schemathesis sent a wrong content type on purpose. Success is expected, because the server
        # accepts any content type.
        return
    if any(value in ([], {}, None) for value in (case.query or {}).values()):
        # An empty query parameter violates the schema. However, the HTTP client omits it from the
        # URL, so the server receives a valid request.
        return
    body = response.json()
    # Skip responses without per-item results. The server omits them if the request body was a JSON
    # array or NDJSON (docs/guide/sources.md).
    if "results" in body and not any(result["status"] >= 400 for result in body["results"]):
        raise AssertionError("an invalid batch was accepted")
