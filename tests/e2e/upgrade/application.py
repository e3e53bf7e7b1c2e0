"""Sells calls through the Python client that PYTHONPATH selects.

Each input line is a JSON array with a function's name and arguments. Each output line is the
result. An error ends the program."""

import json
import sys

from tallykeep import Client

TYPE = "models"
client = Client()


def check(customer, tokens):
    decision = client.check(customer, TYPE, cost={"tokens": tokens})
    return (decision.reason or "allowed") if decision.counted else "fallback"


def reserve(customer, tokens):
    decision, reservation = client.reserve(
        customer, TYPE, cost={"tokens": tokens}, ttl_ms=3_600_000
    )
    return (decision.reason or reservation.id) if decision.counted else "fallback"


def commit(job, tokens):
    client.reservation(job).commit({"tokens": tokens})


def inspect(customer):
    return {
        "terms": client.get_terms(customer, TYPE),
        "grants": client.list_grants(customer, TYPE)["grants"],
        "periods": client.query_usage(customer, TYPE)["periods"],
    }


functions = {"check": check, "reserve": reserve, "commit": commit, "inspect": inspect}
for line in sys.stdin:
    name, *arguments = json.loads(line)
    print(json.dumps(functions[name](*arguments)), flush=True)
