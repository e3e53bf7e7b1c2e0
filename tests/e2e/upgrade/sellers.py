"""Sells calls through the clients of both releases."""

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from threading import Event

from deployment import NEW, OLD
from tallykeep_testing.wait import wait_for

HERE = Path(__file__).parent
TOKENS_PER_SALE = 10


class Application:
    """Calls the functions of application.py or application.mjs, which runs throughout the test."""

    pause_s = 0.4

    def __init__(self, name, process):
        self.name = name
        self._process = process

    def call(self, *arguments):
        print(json.dumps(arguments), file=self._process.stdin, flush=True)
        line = self._process.stdout.readline()
        assert line, f"{self.name} has failed in {arguments}"
        return json.loads(line)


class Command:
    """Offers the same functions through the command, which is built on the Rust client."""

    # Each call starts a process.
    pause_s = 1

    def __init__(self, release, environment):
        self.name = f"command-{release.number}"
        self._release = release
        self._environment = environment

    def call(self, function, *arguments):
        return getattr(self, f"_{function}")(*arguments)

    def _run(self, line, codes=(0,)):
        return json.loads(self._release.run(f"{line} --json", self._environment, codes).stdout)

    def _check(self, customer, tokens):
        decision = self._run(f"check {customer} --type models --cost tokens={tokens}", (0, 1))
        return decision.get("reason", "allowed")

    def _reserve(self, customer, tokens):
        line = f"reserve {customer} --type models --cost tokens={tokens} --expires-in 1h"
        decision = self._run(line, (0, 1))
        return decision.get("reason") or decision["reservation"]

    def _commit(self, job, tokens):
        self._run(f"reservation commit {job} --cost tokens={tokens}")

    def _inspect(self, customer):
        usage = self._release.run(f"usage {customer} --format ndjson", self._environment).stdout
        return {
            "terms": self._run(f"terms show models {customer}"),
            "grants": self._run(f"grants list models {customer}")["grants"],
            "periods": [json.loads(line) for line in usage.splitlines()],
        }


@contextmanager
def start_sellers(url):
    """Yields a seller for each client of each release."""
    sellers = []
    with ExitStack() as stack:
        for release in (OLD, NEW):
            environment = {"TALLYKEEP_URL": url, "PYTHONPATH": str(release.clients / "python/src")}
            commands = {
                "python": [sys.executable, HERE / "application.py"],
                "js": ["node", HERE / "application.mjs", release.clients / "js/dist/index.js"],
            }
            for language, command in commands.items():
                process = subprocess.Popen(
                    command,
                    env=os.environ | environment,
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    text=True,
                )
                stack.enter_context(process)
                stack.callback(process.kill)
                sellers.append(Application(f"{language}-{release.number}", process))
            sellers.append(Command(release, environment))
        yield sellers


class Load:
    """Within a `with` block, each seller serves the customer who has the seller's name.

    The block fails if a call fails, is denied, or is decided by a client's fallback."""

    def __init__(self, sellers):
        self.sales = dict.fromkeys(sellers, 0)
        self._stopped = Event()

    def __enter__(self):
        self._stopped.clear()
        self._pool = ThreadPoolExecutor(len(self.sales))
        self._tasks = [self._pool.submit(self._sell, seller) for seller in self.sales]

    def __exit__(self, *_):
        self._stopped.set()
        self._pool.shutdown()
        for task in self._tasks:
            task.result()

    def _sell(self, seller):
        while not self._stopped.wait(seller.pause_s):
            outcome = seller.call("check", seller.name, 3)
            assert outcome == "allowed", f"{seller.name}: {outcome}"
            job = seller.call("reserve", seller.name, 50)
            assert job != "fallback", f"{seller.name}: {job}"
            seller.call("commit", job, TOKENS_PER_SALE - 3)
            self.sales[seller] += 1

    def wait_for_sales(self):
        """Waits until each seller has made another sale."""
        before = dict(self.sales)

        def have_all_sold():
            assert not any(task.done() for task in self._tasks), "a seller has failed"
            return all(self.sales[seller] > count for seller, count in before.items())

        wait_for("each seller has made a sale", have_all_sold, retry_on=())
