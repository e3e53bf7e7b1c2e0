"""Fixtures."""

from __future__ import annotations

import os
import signal
import ssl
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from support.cluster import ROOT
from support.either import open_client
from support.fake import Asked, FakeNode, Reply, fake_nodes
from support.installed import InstalledCluster, installed_cluster
from tallykeep import _nodes

# Or LiteLLM asks the network for prices when it is imported.
os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"

Nodes = Callable[..., list[FakeNode]]
Connect = Callable[..., Any]
Stop = Callable[[int, signal.Signals], None]


@pytest.fixture(params=["sync", "async"])
def connect(request: pytest.FixtureRequest) -> Iterator[Connect]:
    """Makes clients of both kinds. A test that asks for it runs once with each."""
    with ExitStack() as stack:

        def make(*args: Any, **kwargs: Any) -> Any:
            client = open_client(request.param, *args, **kwargs)
            stack.callback(client.close)
            return client

        yield make


@pytest.fixture
def nodes(monkeypatch: pytest.MonkeyPatch) -> Iterator[Nodes]:
    """Makes fake nodes. Tests count their requests, so one that is slow because the machine is busy
    is not overtaken.
    """
    monkeypatch.setattr(_nodes, "HEDGE_S", 30)
    with ExitStack() as stack:

        def make(
            *answers: Callable[[Reply, Asked], None], tls: ssl.SSLContext | None = None
        ) -> list[FakeNode]:
            return stack.enter_context(fake_nodes(*answers, tls=tls))

        yield make


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InstalledCluster]:
    """Three machines, with two bindings of each class."""
    bindings = "".join(
        f'[[durable_objects.bindings]]\nname = "{name}"\nclass_name = "{sort}"\nscript_name = "b"\n'
        for name, sort in (("OTHER_LIMITER", "RateLimiter"), ("OTHER_LOG", "AuditLogger"))
    )
    wrangler = tmp_path_factory.mktemp("worker") / "wrangler.toml"
    wrangler.write_text((ROOT / "cluster/wrangler.toml").read_text() + bindings)
    with installed_cluster(3, "--wrangler", str(wrangler)) as cluster:
        yield cluster


@pytest.fixture
def stop(cluster: InstalledCluster) -> Iterator[Stop]:
    """Kills or freezes a node of the shared cluster, and restarts it after the test."""
    stopped = []

    def stop_node(id: int, number: signal.Signals) -> None:
        stopped.append(id)
        cluster.signal(id, number)

    yield stop_node
    for id in stopped:
        cluster.signal(id, signal.SIGKILL)
    if stopped:
        cluster.start(*stopped)
