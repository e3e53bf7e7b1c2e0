"""Simulates a year of production use, with faults and maintenance: scripts/suite.sh year

Simulated visitors continuously call two applications that use the cluster: a Cloudflare Worker and
a Python shop. After each month, `Year.simulate_month` checks that the cluster is healthy, that old
entries have expired, and that the month's audit logs pass verification."""

from datetime import timedelta

import reconciliation
from neighbours import Staging, bring_back_removed_machine, run_drill
from world import NAMES, World
from year import MONTHS, Year

JANUARY, FEBRUARY, MARCH, APRIL, MAY, JUNE = MONTHS[:6]
JULY, AUGUST, SEPTEMBER, OCTOBER, NOVEMBER, DECEMBER = MONTHS[6:]
FIRST, SECOND, THIRD = NAMES


def test_audit_log_and_billing_stay_correct_through_a_year_of_faults():
    with World(JANUARY.at(1)) as world:
        year = Year(world, token_lifetime=APRIL.at(25) - JANUARY.at(1))
        operator, auditor, witness = year.operator, year.auditor, year.witness

        with year.simulate_month(JANUARY):
            first_certificate = world.read_certificate(THIRD)

        with year.simulate_month(FEBRUARY):
            world.fill_disk(FIRST)
            year.visitors.wait_for_visits()
            operator.enlarge_full_disk()

        with year.simulate_month(MARCH):
            year.place_hold(MARCH)

        with year.simulate_month(APRIL):
            year.replace_tokens()

        with year.simulate_month(MAY):
            world.corrupt_disk(SECOND)
            operator.clear_quarantine()

        with year.simulate_month(JUNE):
            # This node has run since January, so it must have renewed its certificate by now.
            assert world.read_certificate(THIRD) != first_certificate
            world.lose(FIRST)
            operator.replace_dead_machine()

        with year.simulate_month(JULY):
            witness.stop()
            operator.wait_for_finding("witness_unavailable")
            year.skip_to(JULY.at(20))
            year.visitors.wait_for_visits()
            auditor.wait_for_proof(JUNE)
            witness.start()

        with year.simulate_month(AUGUST):
            world.lose(SECOND)
            operator.replace_dead_machine()
            # The legal hold has preserved March's entries, while April's entries have expired.
            assert year.count_entries(MARCH) > 0 and year.count_entries(APRIL) == 0
            year.end_hold()
            year.erase("bob")

        with year.simulate_month(SEPTEMBER):
            machine = world.switch_off(THIRD)
            bring_back_removed_machine(year, machine, operator.replace_dead_machine())
            run_drill(year)
            auditor.wait_for_proof(AUGUST)

        with year.simulate_month(OCTOBER):
            staging = Staging(year)
            year.lose_all_machines(outage=timedelta(hours=6))
            staging.assert_production_backups_survive()
            operator.restore(year.list_own_backups()[-1], foreign=staging.stop())
            operator.endorse_keys()
            operator.introduce_ledger_to_witness()
            operator.wait_for_finding("deletion_paused")
            operator.confirm_clock()

        with year.simulate_month(NOVEMBER):
            year.erase("carol")

        with year.simulate_month(DECEMBER):
            pass

        reconciliation.assert_each_entry_is_kept_once(year)
        reconciliation.assert_auditor_proves_the_year(year)
        reconciliation.assert_statements_equal_what_was_served(year)
        operator.wait_for_clean_status()
