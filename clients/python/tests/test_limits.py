"""The package ``limits``, and what is built on it, with counts in a cluster."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import django
import pytest
from django.conf import settings
from django.http import HttpRequest, HttpResponse
from django.test import Client as DjangoClient
from django.urls import path
from fastapi import FastAPI, Request, Response
from fastapi.testclient import TestClient
from flask import Flask
from flask_limiter import Limiter as FlaskLimiter
from flask_limiter.util import get_remote_address
from limits import RateLimitItemPerSecond, aio, parse, strategies
from limits.errors import StorageError
from limits.storage import storage_from_string
from slowapi import Limiter as SlowapiLimiter
from slowapi.errors import RateLimitExceeded

from support.either import Blocking
from support.installed import InstalledCluster
from support.ports import dead_endpoint
from support.wait import wait_for
from tallykeep import Client, NoResponseError, network_of
from tallykeep.limits import AsyncStorage, Storage
from test_cluster import some

PATIENT = {"timeout_s": 30}


@contextmanager
def fixed_window(kind: str, cluster: InstalledCluster) -> Iterator[Any]:
    """The library's fixed window, of the kind ``"sync"`` or ``"async"``. Its calls block."""
    if kind == "sync":
        storage = storage_from_string(cluster.url, **PATIENT)
        assert isinstance(storage, Storage)
        with storage.client:
            yield strategies.FixedWindowRateLimiter(storage)
    else:
        storage = storage_from_string("async+" + cluster.url, **PATIENT)
        assert isinstance(storage, AsyncStorage)
        limiter = Blocking(aio.strategies.FixedWindowRateLimiter(storage))
        try:
            yield limiter
        finally:
            limiter.end(storage.client.close())


def closed(limiter: FlaskLimiter | SlowapiLimiter) -> Client:
    """The client of an application, which closes it at the end of a block."""
    storage = limiter.limiter.storage
    assert isinstance(storage, Storage)
    return storage.client


@pytest.fixture(params=["sync", "async"])
def limiter(request: pytest.FixtureRequest, cluster: InstalledCluster) -> Iterator[Any]:
    with fixed_window(request.param, cluster) as limiter:
        yield limiter


def test_a_fixed_window_is_that_of_the_library(limiter: Any) -> None:
    limit, user = parse("10 per 2 hours"), some()
    assert limiter.get_window_stats(limit, user).remaining == 10
    assert abs(limiter.get_window_stats(limit, user).reset_time - time.time()) < 60
    assert not limiter.hit(limit, some(), cost=11)
    assert limiter.hit(limit, user, cost=5)
    assert [limiter.test(limit, user, cost=cost) for cost in (5, 6)] == [True, False]
    assert [limiter.hit(limit, user) for _ in range(6)] == [True] * 5 + [False]
    stats = limiter.get_window_stats(limit, user)
    assert stats.remaining == 0
    assert abs(stats.reset_time - time.time() - 7_200) < 60
    # Another limit of the same user has its own count.
    assert limiter.hit(parse("10 per hour"), user)
    limiter.clear(limit, user)
    assert limiter.get_window_stats(limit, user).remaining == 10


def test_whatever_the_library_accepts_gets_a_decision(limiter: Any) -> None:
    limit, user = parse("3 per 10 years"), some()
    assert limiter.hit(limit, user, cost=1.5)
    assert not any(limiter.hit(limit, user, cost=cost) for cost in (-1, 2**53 - 1, 10**30))
    stats = limiter.get_window_stats(limit, user)
    assert (stats.remaining, round((stats.reset_time - time.time()) / 86_400)) == (1, 400)
    assert not limiter.hit(parse("0/hour"), user)
    fraction: Any = 0.5
    for odd in (parse(f"{10**30}/hour"), RateLimitItemPerSecond(5, fraction)):
        assert limiter.hit(odd, user)
        assert limiter.test(odd, user)


def test_a_window_ends(limiter: Any) -> None:
    limit, user = RateLimitItemPerSecond(1), some()
    assert limiter.hit(limit, user)
    wait_for("the window ends", lambda: limiter.test(limit, user))
    assert limiter.get_window_stats(limit, user).remaining == 1
    assert limiter.hit(limit, user)


def test_other_strategies_are_rejected() -> None:
    storage = storage_from_string("tallykeep://127.0.0.1:7001")
    for strategy in (
        strategies.MovingWindowRateLimiter,
        strategies.SlidingWindowCounterRateLimiter,
    ):
        with pytest.raises(NotImplementedError, match=r"tallykeep\.limits\.Storage"):
            strategy(storage)


def test_a_storage_tells_an_outage(cluster: InstalledCluster) -> None:
    async def check(uri: str) -> bool:
        storage = AsyncStorage("async+" + uri)
        async with storage.client:
            return await storage.check()

    dead = dead_endpoint().replace("http", "tallykeep")
    for one, decides in ((cluster.url, True), (dead, False)):
        storage = Storage(one)
        with storage.client:
            assert storage.check() == asyncio.run(check(one)) == decides
    with pytest.raises(NoResponseError):
        Storage(dead).clear("a")
    with pytest.raises(StorageError):
        Storage(dead, wrap_exceptions=True).clear("a")


@pytest.mark.parametrize(("fallback", "passed"), [("local", 3), ("allow", 10), ("deny", 0)])
def test_in_an_outage_the_fallback_counts(fallback: str, passed: int) -> None:
    storage = Storage(dead_endpoint().replace("http", "tallykeep"), fallback=fallback)
    with storage.client:
        limiter = strategies.FixedWindowRateLimiter(storage)
        assert sum(limiter.hit(parse("3/hour"), "a") for _ in range(10)) == passed
        # The libraries turn this time into `Retry-After`.
        assert limiter.get_window_stats(parse("3/hour"), "a").reset_time <= time.time() + 1


def test_flask_limiter(cluster: InstalledCluster) -> None:
    app = Flask("shop")
    limiter = FlaskLimiter(
        get_remote_address,
        app=app,
        storage_uri=cluster.url,
        key_prefix=some(),
        headers_enabled=True,
    )

    @app.get("/")
    @limiter.limit("2/hour")
    def page() -> str:
        return "served"

    with closed(limiter):
        answers = [app.test_client().get("/") for _ in range(3)]
    assert [one.status_code for one in answers] == [200, 200, 429]
    assert [one.headers["X-RateLimit-Remaining"] for one in answers] == ["1", "0", "0"]
    assert 3_500 < int(answers[2].headers["Retry-After"]) < 3_700


def test_slowapi(cluster: InstalledCluster) -> None:
    app = FastAPI()
    limiter = SlowapiLimiter(
        key_func=lambda request: network_of(request.client.host),
        key_style="endpoint",
        storage_uri=cluster.url,
        key_prefix=some(),
    )
    app.state.limiter = limiter
    app.add_exception_handler(RateLimitExceeded, lambda *_: Response(status_code=429))

    @app.get("/{item}")
    @limiter.limit("2/hour")
    async def page(request: Request, item: int) -> str:
        return "served"

    with closed(limiter), TestClient(app) as client:
        assert [client.get(path).status_code for path in ("/1", "/01", "/1?a")] == [200, 200, 429]


def test_a_django_view(cluster: InstalledCluster) -> None:
    limit, name = parse("2/hour"), some()
    with fixed_window("sync", cluster) as limiter:

        def page(request: HttpRequest) -> HttpResponse:
            is_allowed = limiter.hit(limit, name, request.META["REMOTE_ADDR"])
            return HttpResponse(status=200 if is_allowed else 429)

        settings.configure(ROOT_URLCONF=(path("", page),), ALLOWED_HOSTS=["testserver"])
        django.setup()
        assert [DjangoClient().get("/").status_code for _ in range(3)] == [200, 200, 429]
