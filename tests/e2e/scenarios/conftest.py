"""Fixtures that run scenarios on a cluster of three nodes, or on a single node, whose failure is an outage."""

from contextlib import contextmanager

import pytest

from drivers import start_drivers
from steps import FILE, Scenario
from tallykeep_testing.installed import installed_cluster


@contextmanager
def install(count):
    with installed_cluster(count) as cluster:
        for command in FILE["setup"]:
            cluster.run(*command)
        yield (
            cluster,
            cluster.create_token(
                "check", "billing", "log", "read", "admin", options=["--connection-string"]
            ),
        )


@contextmanager
def prepare_scenario(cluster, url, folder):
    with start_drivers(url, folder) as drivers:
        scenario = Scenario(cluster, drivers)
        try:
            yield scenario
        finally:
            scenario.restart()


@pytest.fixture(scope="session")
def three_nodes():
    with install(3) as installed:
        yield installed


@pytest.fixture(scope="session")
def one_node():
    with install(1) as installed:
        yield installed


@pytest.fixture
def scenario(three_nodes, tmp_path):
    with prepare_scenario(*three_nodes, tmp_path) as scenario:
        yield scenario


@pytest.fixture
def outage(one_node, tmp_path):
    with prepare_scenario(*one_node, tmp_path) as scenario:
        yield scenario
