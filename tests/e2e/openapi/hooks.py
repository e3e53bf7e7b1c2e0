"""What schemathesis checks beside its own checks: rules that are in no JSON Schema."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any
from urllib.parse import unquote

import schemathesis

# What is refused though its schema allows it: an id of another binding, a cursor that no page gave, a key
# that was used.
BEYOND_SCHEMAS = {
    "foreign_id",
    "bad_cursor",
    "idempotency_key_reused",
    # A check without a limit of its own: whether one is stored for its type is not said in a schema.
    "no_policy",
    # Nor how a check's cost and its limits, or several limits, belong together.
    "cost_exceeds_limit",
    "unknown_limit",
    "too_many_limits",
    "reservation_required",
    # Which reservations there are, what became of them, and how often a policy was changed, is not said in one.
    "unknown_reservation",
    "unknown_entry",
    "reservation_settled",
    "reservation_expired",
    "revision_changed",
    "confirmation_required",
    # Which names are taken is not said in one.
    "token_exists",
    "tokens_full",
    "protected_object",
    # Nor which plans there are, and who has them.
    "unknown_plan",
    "plan_in_use",
    # Nor what time it is.
    "clock_differs",
    # Which holds are in force.
    "legal_hold_exists",
    # These nodes have no CA and no tokens.
    "cannot_join",
}

# Parts of messages about members that do not belong together, or whose values JSON Schema does not know.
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
    # In a query string, it is JSON inside a string.
    "details: expected an object",
    "of the class AuditLogger",
    # schemathesis also sends it empty, whatever its pattern is.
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
)

# How the messages begin that say which bindings exist, or which fields of a token go together.
TOKEN_TEXTS = ("the scope ", "there is no binding", "the bindings ", "a prefix", "a token with")


def _problem(response: Any) -> dict[str, Any]:
    """The members of a problem; none if the body is something else."""
    body = response.json() if "json" in response.headers.get("content-type", [""])[0] else {}
    return body if isinstance(body, dict) else {}


def _values(value: Any) -> Iterator[Any]:
    """A value, and all that is in it."""
    yield value
    inner = value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()
    for one in inner:
        yield from _values(one)


def _is_beyond_schemas(problem: dict[str, Any], case: Any) -> bool:
    """Whether a refusal is for a reason that JSON Schema cannot give."""
    code, detail = problem.get("code"), str(problem.get("detail", ""))
    if code == "not_found" and case.path.startswith(("/admin/policies", "/terms")):
        # Of which types there is a policy is not said in a schema.
        may_lack = case.method == "GET" or case.path.endswith(("/terms", "{plan}"))
        return may_lack and "no policy is stored" in detail
    if code == "not_found" and case.path.startswith(("/admin/objects", "/admin/limiters")):
        # Which objects there are is not said in a schema.
        return "has no object of this" in detail
    if code == "invalid_field" and case.path == "/admin/tokens" and detail.startswith(TOKEN_TEXTS):
        return True
    if code in BEYOND_SCHEMAS or (code, case.path) == ("overloaded", "/admin/backup"):
        return True
    if code == "invalid_idempotency_key":
        return "ttl from" in detail and "ttl=" in case.headers.get("Idempotency-Key", "")
    sent = list(_values([case.body, case.path_parameters, case.query]))
    if "expected an integer" in detail:
        # `1.0` is an integer to JSON Schema.
        return any(isinstance(value, float) and value.is_integer() for value in sent)
    is_unknown_field = detail.startswith("unknown field")
    if is_unknown_field and any(part in detail for part in ("limits.", "checks.", "config.")):
        # /check ignores other members of a check or a limit. Other routes refuse them, and all have one schema.
        return True
    if is_unknown_field and case.path.endswith(("/check", "/reset", "/check/batch")):
        # Unknown fields are allowed only together with a config.
        return case.body.get("config") is None
    if any(text in detail for text in BEYOND_SCHEMAS_TEXTS):
        return True
    if "control characters" in detail:
        # No pattern excludes U+0080 to U+009F in every language.
        keys = [key for value in sent if isinstance(value, dict) for key in value]
        texts = [*sent, *keys, unquote(case.formatted_path)]
        return any(isinstance(text, str) and re.search("[\x80-\x9f]", text) for text in texts)
    if "bytes" in detail:
        # JSON Schema counts characters.
        return any(isinstance(value, str) and not value.isascii() for value in sent)
    return False


@schemathesis.check
def what_is_described_is_accepted(ctx: Any, response: Any, case: Any) -> None:
    """What the document allows is done, or refused for a reason that no schema can give."""
    if case.meta is None or not case.meta.generation.mode.is_positive:
        return
    if response.status_code < 400 or response.status_code in (405, 429):
        return
    problem = _problem(response)
    if not _is_beyond_schemas(problem, case):
        raise AssertionError(f"{response.status_code} to what is described: {problem}")


@schemathesis.check
def a_bad_item_is_told_in_its_place(ctx: Any, response: Any, case: Any) -> None:
    """A batch that is not as described is refused, or one of its items is."""
    if not case.path.endswith(("/batch", "/import")) or response.status_code != 200:
        return
    if case.meta is None or not case.meta.generation.mode.is_negative or case.method != "POST":
        return
    if not response.request.headers.get("Content-Type", "").startswith("application/json"):
        # That is what was not as described, and any content type is taken.
        return
    if any(value in ([], {}, None) for value in (case.query or {}).values()):
        # Such a parameter is not as described, but it is not sent either.
        return
    answer = response.json()
    # An array, or an entry on each line, is logged as a whole: docs/guide/sources.md.
    if "results" in answer and not any(result["status"] >= 400 for result in answer["results"]):
        raise AssertionError("a batch that is not as described was carried out")
