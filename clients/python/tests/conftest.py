"""Fixtures that provide clients, fake nodes and a shared cluster."""

from __future__ import annotations

import math
import os
import random
import signal
import ssl
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from support.either import open_client
from support.fake import FakeNode, ReceivedRequest, Reply, fake_nodes
from tallykeep import _nodes
from tallykeep_testing import ROOT, SEED
from tallykeep_testing.installed import InstalledCluster, installed_cluster

# Without this setting, LiteLLM downloads its price list when it is imported.
os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"

Nodes = Callable[..., list[FakeNode]]
Connect = Callable[..., Any]
Stop = Callable[[int, signal.Signals], None]


@pytest.fixture(autouse=True)
def seed_random() -> None:
    """Seeds the global generator. pytest shows the printed seed if the test fails."""
    print(f"TEST_SEED={SEED}")
    random.seed(SEED)


@pytest.fixture(params=["sync", "async"])
def connect(request: pytest.FixtureRequest) -> Iterator[Connect]:
    """Returns a client factory. The test runs once with the sync and once with the async client."""
    with ExitStack() as stack:

        def make(*args: Any, **kwargs: Any) -> Any:
            client = open_client(request.param, *args, **kwargs)
            stack.callback(client.close)
            return client

        yield make


@pytest.fixture
def nodes(monkeypatch: pytest.MonkeyPatch) -> Iterator[Nodes]:
    """Returns a factory for fake nodes.

    It also raises the delay after which the client resends a slow request to another node. Tests
    count requests, and on a busy machine such hedged requests would change the counts. For the
    same reason, the nodes count as near, whatever their latency.
    """
    monkeypatch.setattr(_nodes, "HEDGE_S", 30)
    monkeypatch.setattr(_nodes, "NEAR_S", math.inf)
    with ExitStack() as stack:

        def make(
            *handlers: Callable[[Reply, ReceivedRequest], None], tls: ssl.SSLContext | None = None
        ) -> list[FakeNode]:
            return stack.enter_context(fake_nodes(*handlers, tls=tls))

        yield make


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InstalledCluster]:
    """Installs a three-node cluster with an extra rate limiter binding and audit log binding."""
    bindings = "".join(
        f'[[durable_objects.bindings]]\nname = "{name}"\nclass_name = "{kind}"\nscript_name = "b"\n'
        for name, kind in (("OTHER_LIMITER", "RateLimiter"), ("OTHER_LOG", "AuditLogger"))
    )
    wrangler = tmp_path_factory.mktemp("worker") / "wrangler.toml"
    wrangler.write_text((ROOT / "cluster/wrangler.toml").read_text() + bindings)
    with installed_cluster(3, "--wrangler", str(wrangler)) as cluster:
        yield cluster


@pytest.fixture
def stop(cluster: InstalledCluster) -> Iterator[Stop]:
    """Yields a function that kills or freezes a node. The node is restarted after the test."""
    stopped = []

    def stop_node(id: int, signal_number: signal.Signals) -> None:
        stopped.append(id)
        cluster.signal(id, signal_number)

    yield stop_node
    for id in stopped:
        cluster.signal(id, signal.SIGKILL)
    if stopped:
        cluster.start(*stopped)
