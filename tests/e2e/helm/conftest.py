"""Fixtures for the sandbox and the Kubernetes cluster that all tests share."""

from __future__ import annotations

from itertools import count

import pytest

import kubernetes
from release import Release
from sandbox import Sandbox

numbers = count(1)


@pytest.fixture(scope="session")
def sandbox(tmp_path_factory: pytest.TempPathFactory) -> Sandbox:
    sandbox = Sandbox(tmp_path_factory.mktemp("sandbox"))
    print(f"The logs of the servers are in {sandbox.logs}")
    return sandbox


@pytest.fixture(scope="session")
def cluster(sandbox: Sandbox) -> None:
    kubernetes.start(sandbox)


@pytest.fixture
def release(cluster: None) -> Release:
    """Creates an empty Kubernetes namespace, in which the test can install the chart."""
    return Release.create(f"test-{next(numbers)}")
