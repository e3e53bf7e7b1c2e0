"""Makes each wrong change of the page's section "A wrong bulk change", and repairs it in place."""

import json

import pytest

from application import EXAMPLE
from tallykeep_testing.hosts import Network, wait_until
from tallykeep_testing.manual import find_command


@pytest.fixture(scope="module")
def machine():
    with Network() as network:
        host = network.add_host({})
        host.prepare_for_node()
        host.run(f"tallykeep init --nodes 1; {EXAMPLE}/setup.sh")
        yield host


def parse_details(table, *words):
    """Returns the column DETAILS of the rows that contain all `words`."""
    rows = [row for row in table.splitlines() if set(words) <= set(row.split())]
    return [json.loads(row[row.index("{") :]) for row in rows]


def read_changes(machine, action, customer, count=1):
    """Runs the page's command until it has printed `count` such changes, and returns them."""
    command = find_command("operations/disasters.md#a-wrong-bulk-change", "query").strip()
    pid = machine.run(f": >changes; {command} &>changes & echo $!")

    def read():
        complete_rows = (machine.folder / "changes").read_text().rpartition("\n")[0]
        changes = parse_details(complete_rows, action, customer)
        return len(changes) == count and changes

    try:
        return wait_until("the command prints the changes", read)
    finally:
        machine.run(f"kill {pid}")


def charge(machine, customer, tokens):
    machine.run(f"tallykeep charge {customer} --type models --cost tokens={tokens}")


def repair_overage(machine, customer):
    overage = read_period(machine, customer)["overage"]
    machine.run(f"tallykeep refund {customer} --type models --amount tokens={overage}")
    charge(machine, customer, overage)


def read_period(machine, customer):
    return json.loads(machine.run(f"tallykeep usage {customer} --format ndjson"))


def read_bill(machine, customer):
    """Returns the tokens that the allowance has paid, that credits have paid, and the overage."""
    period = read_period(machine, customer)
    return period["paidByAllowance"], period["paidByCredits"], period["overage"]


def read_balance(machine, customer):
    result = machine.attempt(f"tallykeep check {customer} --type models --cost 0 --json")
    return json.loads(result.stdout).get("balance", 0)


def test_wrong_terms_and_their_overage_are_repaired_from_the_usage_log(machine):
    machine.run("tallykeep terms plan models acme pro; tallykeep terms plan models acme free")
    charge(machine, "acme", 4000)
    assert read_bill(machine, "acme") == (1000, 0, 3000)

    _, wrong = read_changes(machine, "terms", "acme", count=2)
    machine.run(f"tallykeep terms plan models acme {wrong['before']['plan']}")
    assert read_bill(machine, "acme") == (1000, 0, 3000)
    repair_overage(machine, "acme")
    assert read_bill(machine, "acme") == (4000, 0, 0)


def test_usage_under_a_wrong_upgrade_becomes_overage_after_the_repair(machine):
    machine.run("tallykeep terms plan models echo pro")
    charge(machine, "echo", 4000)
    machine.run("tallykeep terms plan models echo free")
    assert read_bill(machine, "echo") == (4000, 0, 0)

    machine.run("tallykeep refund echo --type models --amount tokens=4000")
    charge(machine, "echo", 4000)
    assert read_bill(machine, "echo") == (1000, 0, 3000)


def test_wrong_revocation_and_its_overage_are_repaired_by_a_grant_with_a_new_id(machine):
    grant = "tallykeep grants create models bolt tokens {} --grant-id {}"
    machine.run(grant.format(5000, "payment"))
    charge(machine, "bolt", 500)
    machine.run("tallykeep grants revoke models bolt --grant-id payment")
    charge(machine, "bolt", 700)
    machine.run(grant.format(5000, "payment"))
    assert read_balance(machine, "bolt") == 0 and read_bill(machine, "bolt") == (0, 500, 700)

    (wrong,) = read_changes(machine, "revocation", "bolt")
    machine.run(grant.format(wrong["grant"]["removed"], "payment-again"))
    repair_overage(machine, "bolt")
    assert read_balance(machine, "bolt") == 3800 and read_bill(machine, "bolt") == (0, 1200, 0)


def test_wrong_grant_is_repaired_by_revoking_it(machine):
    machine.run("tallykeep grants create models core tokens 9000 --grant-id mistake")
    assert read_balance(machine, "core") == 9000

    (wrong,) = read_changes(machine, "grant", "core")
    machine.run(f"tallykeep grants revoke models core --grant-id {wrong['grant']['id']}")
    assert read_balance(machine, "core") == 0


def test_wrong_plan_is_repaired_from_the_usage_log(machine):
    machine.run("tallykeep plans put models team tokens=20000")
    machine.run("tallykeep terms plan models dart team")
    machine.run("tallykeep plans put models team tokens=20 --yes")
    charge(machine, "dart", 500)
    assert read_bill(machine, "dart") == (20, 0, 480)

    # The example's setup has stored three other plans.
    *_, wrong = read_changes(machine, "plan", "models", count=5)
    tokens = wrong["before"]["tokens"]["requests"]
    machine.run(f"tallykeep plans put models team tokens={tokens}")
    repair_overage(machine, "dart")
    assert read_bill(machine, "dart") == (500, 0, 0)
