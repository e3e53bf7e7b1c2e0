"""The same random calls during an outage get the same decisions from every client, and lead to the same bills.

TEST_SEED selects the calls. All windows outlast the test, so that no result depends on the time.
"""

import random

import pytest

from tallykeep_testing import SEED

CALLS = 750
CUSTOMERS = [f"$-{index}" for index in range(8)]
# The limits of each policy in the scenarios' `setup`. No client learns `unseen`.
POLICIES = {
    "api": ["calls"],
    "model": ["tokens"],
    "job": ["calls", "running", "tokens"],
    "mixed": ["calls", "hard", "soft"],
    "storage": ["input", "output"],
    "unseen": ["input", "output"],
}
METERED = [type for type in POLICIES if type != "api"]
TERMS = [
    {"identifier": "$-0", "type": "api", "plan": "gold"},
    {"identifier": "$-1", "type": "api", "plan": "trial"},
    {"identifier": "$-2", "type": "api", "block": {}},
    {"identifier": "$-3", "type": "api", "overrides": {"calls": {"requests": 0}}},
    {"identifier": "$-0", "type": "model", "plan": "capped"},
    {"identifier": "$-1", "type": "storage", "block": {}},
    {"identifier": "$-2", "type": "mixed", "overrides": {"calls": {"requests": 50}}},
]
LIMITS = [
    {"requests": 0, "windowMs": 3_600_000},
    {"requests": 4, "windowMs": 7_200_000, "name": "calls"},
    {"requests": 30, "period": "day", "name": "input"},
    {"requests": 9, "windowMs": 86_400_000, "algorithm": "sliding-window"},
    {
        "requests": 1,
        "windowMs": 30_000_000_000,
        "algorithm": "token-bucket",
        "burst": 12,
        "name": "tokens",
    },
    {"requests": 2, "algorithm": "concurrency", "name": "running"},
    {"requests": 1, "period": "month", "soft": True, "name": "soft"},
]
FALLBACK_LIMIT = [
    {"requests": 40, "windowMs": 3_600_000, "name": name} for name in POLICIES["unseen"]
]


def choose_cost(rng, names):
    amounts = [0, 1, 1, 1, 2, 3, 7, 60]
    if rng.random() < 0.4 or not names:
        return rng.choice(amounts)
    chosen = rng.sample(names, rng.randint(1, len(names))) + ["misspelt"] * (rng.random() < 0.05)
    return {name: rng.choice(amounts) for name in chosen}


def choose_check(rng):
    """Returns a check, and the names of its limits."""
    check = {"identifier": rng.choice(CUSTOMERS), "type": rng.choice(list(POLICIES))}
    names = POLICIES[check["type"]]
    if rng.random() < 0.3:
        check["type"] = rng.choice(["own", "own", check["type"]])
        check["limits"] = rng.sample(LIMITS, rng.choice([1, 1, 2, 3]))
        names = [limit["name"] for limit in check["limits"] if "name" in limit]
    if rng.random() < 0.8:
        check["cost"] = choose_cost(rng, names)
    return check, names


def choose_ending(rng, reservation, names):
    """Returns the steps that settle a reservation."""
    call = rng.choice(["finish", "finish", "fail", "release"])
    record = {"call": "record", "on": reservation, "args": {"cost": choose_cost(rng, names)}}
    return [record] * (rng.random() < 0.7) + [{"call": call, "on": reservation}]


def make_random_calls(outage, rng):
    endings = []
    for index in range(CALLS):
        call = rng.choice(["check", "check", "checkAll", "reserve", "reserveAll"])
        chosen = [
            choose_check(rng) for _ in range(rng.randint(1, 3) if call.endswith("All") else 1)
        ]
        chosen += chosen[:1] * (rng.random() < 0.2)
        checks = [check for check, _ in chosen]
        arguments = {"checks": checks} if call.endswith("All") else checks[0]
        if call.startswith("reserve"):
            arguments["ttlMs"] = 3_600_000
        decision = outage.run_step({"call": call, "args": arguments, "as": str(index)})["js"]
        if call.startswith("reserve") and decision["allowed"]:
            endings.append(
                choose_ending(
                    rng, str(index), sorted({name for _, names in chosen for name in names})
                )
            )
        if endings and rng.random() < 0.15:
            outage.run(endings.pop(rng.randrange(len(endings))))
    for ending in endings:
        outage.run(ending)


def query_bills(outage):
    """Returns each client's totals by type, customer and limit."""
    bills = {}
    for type in METERED:
        for customer in CUSTOMERS:
            pages = outage.run_step(
                {"call": "queryUsage", "args": {"identifier": customer, "type": type}}
            )
            for name, page in pages.items():
                totals = {
                    (type, customer, one["limit"]): one["total"]
                    for one in page["periods"]
                    if one["total"]
                }
                bills.setdefault(name, {}).update(totals)
    return bills


@pytest.mark.parametrize(
    "options",
    [{}, {"fallbackLimit": FALLBACK_LIMIT}, {"fallback": "allow"}, {"fallback": "deny"}],
    ids=["local", "fallbackLimit", "allow", "deny"],
)
def test_clients_agree(outage, options):
    print(f"TEST_SEED={SEED}")
    rng = random.Random(f"{SEED} {options}")
    outage.run(
        [
            {"call": "reopen", "args": options},
            *({"call": "changeTerms", "args": terms} for terms in TERMS),
        ]
    )
    for type in POLICIES.keys() - {"unseen"}:
        outage.run(
            {"call": "check", "args": {"identifier": one, "type": type, "cost": 0}}
            for one in CUSTOMERS
        )
    outage.run([{"call": "stop"}])
    make_random_calls(outage, rng)
    outage.run([{"call": "restart"}, {"call": "reopen"}])

    bills = query_bills(outage)
    assert bool(bills["js"]) == (options.get("fallback") != "deny")
    for name, bill in bills.items():
        assert bill == bills["js"], f"{name} and js disagree"
