"""Measures what a distant standby costs, and which debits it lacks when it takes over."""

import json
import statistics
import tomllib

import apart
import arrivals
from load import IDENTIFIERS, PRICE, median
from nodes import Nodes
from scenarios import GRANT, Testbed, grant_credits, sum_balances
from tallykeep_testing.processes import run_program

RATE = 1_000
STANDBY_ID = 4
CATCH_UP_TIMEOUT_S = 180


def measure(testbed: Testbed) -> None:
    rounds = [_lose_site(testbed, number) for number in range(testbed.options.rounds)]
    losses = [result["missing"] for result in rounds]
    testbed.record("lost debits", statistics.median(losses))
    testbed.record("worst round", max(losses))
    testbed.record("p50 without a standby, ms", median(rounds, "alone_ms"))
    testbed.record("p50 with it, ms", median(rounds, "replicated_ms"))


def _lose_site(testbed: Testbed, number: int) -> dict[str, float]:
    """Sends debits to a new cluster, kills its voters, and lets its standby take over."""
    voters, link = testbed.nodes(f"voters-{number}"), testbed.servers(f"link-{number}")
    grant_credits(voters, IDENTIFIERS)
    run = arrivals.arrive(arrivals.Tallykeep(voters), RATE)
    reports = []

    def send_debits() -> float:
        """Returns the median latency in ms, as soon as the last debit is acknowledged."""
        for seconds in (testbed.options.warm_up, testbed.options.seconds):
            reports.append(run(seconds, False, arrivals.CONNECTIONS))
        return reports[-1]["p50_ms"]

    alone_ms = send_debits()
    standby = testbed.create_nodes(f"standby-{number}", relay=apart.relay(link), count=1)
    _add_standby(voters, standby)
    replicated_ms = send_debits()
    # The link ends first, so that the writes that are still on their way are lost with the site.
    link.kill()
    voters.kill()

    standby.terminate()
    recover = [standby.binary, "recover", "--config=node1.toml", "--data", standby.data(1)]
    run_program([*recover, "--unsafe-forget-others"], directory=standby.directory)
    standby.start()
    kept = (IDENTIFIERS * GRANT - sum_balances(standby)) // PRICE
    standby.kill()
    missing = sum(report["requests"] for report in reports) - kept
    return {"missing": missing, "alone_ms": alone_ms, "replicated_ms": replicated_ms}


def _add_standby(voters: Nodes, standby: Nodes) -> None:
    """Starts the only node of `standby` as a member of `voters`, and waits until it has caught up."""
    text = standby.texts[1].replace("\nid = 1\n", f"\nid = {STANDBY_ID}\n")
    (own,) = tomllib.loads(text)["nodes"]
    for voter in tomllib.loads(voters.texts[1])["nodes"]:
        text += "\n[[nodes]]\n" + "".join(f"{key} = {json.dumps(voter[key])}\n" for key in voter)
    standby.texts[1] = text
    standby.configure()
    standby.launch(1)
    standby.wait_until(lambda: standby.get(1, "/healthz"), CATCH_UP_TIMEOUT_S, "the standby runs")
    voters.command("members", "add", "--standby", *(f"--{key}={own[key]}" for key in own))
    standby.wait_until(lambda: standby.is_ready(1), CATCH_UP_TIMEOUT_S, "the standby is ready")
