"""Fixtures."""

from __future__ import annotations

import os
import ssl
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from support.cluster import Cluster, running_cluster
from support.either import open_client
from support.fake import Asked, FakeNode, Reply, fake_nodes
from tallykeep import _nodes

# Or LiteLLM asks the network for prices when it is imported.
os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"

Nodes = Callable[..., list[FakeNode]]
Connect = Callable[..., Any]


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
def cluster() -> Iterator[Cluster]:
    """Three nodes, for tests that break none."""
    with running_cluster(3) as cluster:
        yield cluster
