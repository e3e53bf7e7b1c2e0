"""Runs the example Worker and the shop, with simulated visitors that record each outcome."""

import contextlib
import itertools
import json
import random
import re
import shutil
import sys
import threading
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from tallykeep_testing import ROOT, SEED
from tallykeep_testing.hosts import TIMEOUT_S, start_server, wait_until
from tallykeep_testing.manual import find_command
from world import HERE

CUSTOMERS = ("acme", "tiny")
PAUSE_S = 0.2
# Like `urlopen`, but ignores proxy settings in environment variables.
fetch = urllib.request.build_opener(urllib.request.ProxyHandler({})).open


def read_token(url):
    return re.search("//(.*)@", url)[1]


@dataclass
class Visit:
    """A visitor's request. `path` is unique, so it identifies the request's audit entry."""

    path: str
    time: datetime
    response_time: datetime | None = None
    is_acknowledged: bool = True
    is_counted: bool = True
    is_allowed: bool = True
    user: str | None = None
    customer: str | None = None
    cost: int = 0


class Worker:
    """Runs the example Cloudflare Worker locally, as docs/guide/workers.md describes."""

    def __init__(self, host, url, ca):
        self.host, self.url, self.port = host, url, 8080
        shutil.copytree(ROOT / "clients/js/examples/worker", host.folder, dirs_exist_ok=True)
        (host.folder / "ca.crt").write_text(ca)
        (host.folder / "node_modules").mkdir()
        (host.folder / "node_modules/tallykeep-client").symlink_to(ROOT / "clients/js")
        node = Path(shutil.which("node"))
        host.environment["PATH"] += f":{node.parent}:{ROOT}/clients/js/node_modules/.bin"
        host.run(
            find_command("guide/workers.md", "esbuild src").splitlines()[0].removeprefix("npx")
        )
        self._start(self.port)

    def _start(self, port):
        serve = f"workerd serve workerd.capnp --socket-addr http=*:{port}"
        start_server(self.host, f"env TALLYKEEP_URL='{self.url}' {serve}", port, "worker.log")
        self.port = port

    def set_token(self, token):
        """Starts a second Worker that uses `token`.

        The first Worker keeps running, so that it can deliver its pending audit entries."""
        self.url = self.url.replace(read_token(self.url), token)
        self._start(self.port + 1)

    def serve(self, visit):
        try:
            fetch(f"http://{self.host.address}:{self.port}{visit.path}", timeout=TIMEOUT_S).close()
        except urllib.error.HTTPError as error:
            assert error.code == 429, (self.host.folder / "worker.log").read_text()

    def list_undelivered(self):
        """Returns the request paths of the audit entries that the Worker failed to deliver.

        The client library prints such entries to the console, so they appear in worker.log."""
        lines = (self.host.folder / "worker.log").read_text().splitlines()
        # A pending entry is still resent, and is printed again if the client gives it up.
        given_up = "\n".join(line for line in lines if "pending entry:" not in line)
        return set(re.findall(r'"path":"(.*?)"', given_up))


class Shop:
    """Runs shop.py on a host, and sends requests to it."""

    def __init__(self, host, url):
        self.host, self.origin = host, f"http://{host.address}:8000"
        variables = f"TALLYKEEP_URL='{url}'"
        start_server(
            host, f"env {variables} {sys.executable} {HERE}/shop.py 8000", 8000, "shop.log"
        )

    def _call(self, action, *arguments):
        try:
            body = json.dumps(arguments).encode()
            with fetch(f"{self.origin}/{action}", body, TIMEOUT_S) as response:
                return json.load(response)
        except OSError as error:
            raise AssertionError((self.host.folder / "shop.log").read_text()) from error

    def set_token(self, token):
        self._call("token", token)

    def sell(self, customer, payment, amount):
        self._call("sell", customer, payment, amount)

    def serve(self, visit):
        vars(visit).update(self._call("serve", visit.path, visit.user, visit.customer, visit.cost))


class Visitors:
    """Calls each application a few times a second, whatever happens to the cluster."""

    def __init__(self, world, worker, shop):
        self.clock, self.users = world.clock, ["alice", "bob", "carol", "dave"]
        self.visits = {worker: [], shop: []}
        self._locks = {worker: threading.Lock(), shop: threading.Lock()}
        self._shop, self._is_stopped = shop, False
        world.report(f"TEST_SEED={SEED}")
        threads = world.enter_context(ThreadPoolExecutor())
        world.callback(self.stop)
        self._loops = [threads.submit(self._keep_visiting, one) for one in self.visits]

    def _keep_visiting(self, application):
        choices = random.Random(SEED)
        for number in itertools.count():
            with self._locks[application]:
                if self._is_stopped:
                    return
                visit = Visit(f"/{type(application).__name__}/{number}", self.clock.now())
                if application is self._shop:
                    visit.user, visit.customer = map(choices.choice, (self.users, CUSTOMERS))
                    visit.cost = choices.randint(10, 50)
                application.serve(visit)
                visit.response_time = self.clock.now()
                self.visits[application].append(visit)
            time.sleep(PAUSE_S)

    @contextlib.contextmanager
    def pause(self):
        with contextlib.ExitStack() as stack:
            for lock in self._locks.values():
                stack.enter_context(lock)
            yield

    def wait_for_visits(self, count=10):
        """Waits until each application has served `count` more requests.

        If a visitor thread has failed, raises its exception."""
        wanted = [(visits, len(visits) + count) for visits in self.visits.values()]

        def are_served():
            for loop in self._loops:
                if loop.done():
                    loop.result()
            return all(len(visits) >= number for visits, number in wanted)

        wait_until("the applications serve their visitors", are_served)

    def stop(self):
        with self.pause():
            self._is_stopped = True
