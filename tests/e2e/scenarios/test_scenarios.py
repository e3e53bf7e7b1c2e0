"""Every client returns the results that tests/data/scenarios.json lists."""

import pytest

from steps import FILE


@pytest.mark.parametrize("name", FILE["scenarios"])
def test_with_a_cluster(scenario, name):
    scenario.run(FILE["scenarios"][name])


@pytest.mark.parametrize("name", FILE["outages"])
def test_in_an_outage(outage, name):
    outage.run(FILE["outages"][name])
