"""A Django site, which test_gevent.py runs under gunicorn."""

import os
import subprocess
from unittest import mock

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connections
from django.http import HttpRequest, JsonResponse
from django.urls import path

from tallykeep import AuditLog, Client

TYPE = os.environ["SHOP_TYPE"]
client = Client(timeout_s=60)
audit = AuditLog(client)
# No server listens on this port, which simulates an outage. The URL has a host name instead of an
# IP address, so that the client's DNS lookup is also tested under gevent.
unreachable = AuditLog(Client(["http://localhost:1"]))


def count(identifier: str) -> int:
    decision = client.check(identifier, TYPE, requests=100, window_ms=3_600_000)
    assert decision.counted
    return 100 - decision.remaining


def page(request: HttpRequest, action: str) -> JsonResponse:
    used = count("visitor")
    audit.log(TYPE, str(used))
    if action == "subprocess":
        subprocess.run(["true"], check=True)
    elif action == "fork":
        arbiter = os.getppid()
        if not (child := os.fork()):
            # The child inherits gunicorn's worker loop. That loop exits if the parent pid changes,
            # so make `os.getppid` return the old value.
            with mock.patch("os.getppid", return_value=arbiter):
                os._exit(count("child"))
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 1
    elif action == "outage":
        unreachable.log(TYPE, "undelivered")
    # Django rejects queries inside a running event loop. This query proves that Django does not see
    # the client's loop. (The default connection fails with --preload, so open a new one.)
    connections.create_connection("default").cursor().execute("select 1")
    return JsonResponse(used, safe=False)


settings.configure(
    ALLOWED_HOSTS=["*"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    DEBUG_PROPAGATE_EXCEPTIONS=True,
    ROOT_URLCONF=(path("<action>", page),),
)
application = get_wsgi_application()
# Use the client at import time, so that with --preload the worker inherits an active client.
count("start")
