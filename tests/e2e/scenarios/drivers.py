"""Starts a program for each client, and sends calls to it.

A driver reads one JSON request on each line, and performs them concurrently. A request has the `id`, `call`, `args`, `on`
and `as` of a step of tests/data/scenarios.json. Instead of `finish`, `fail` and `failToConfirm`, it gets `enter` and `leave`
for a reservation's scope. It replies with a line that has the `id`, and a `result` or an `error`.
"""

import itertools
import json
import os
import re
import subprocess
import sys
import threading
import uuid
from collections import defaultdict
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager
from pathlib import Path

HERE = Path(__file__).parent
COMMANDS = {
    "js": ["node", HERE / "driver.mjs"],
    "threads": [sys.executable, HERE / "driver.py", "sync"],
    "asyncio": [sys.executable, HERE / "driver.py", "async"],
    "rust": [os.environ["RUST_DRIVER"]],
}
LOG_LINE = re.compile(r"(?:tallykeep: )?([^{]*?)(?:: )?(\{.*\})?")


class Driver:
    """One client, in a process of its own."""

    def __init__(self, name, process, log):
        self.name = name
        self.identifier = f"{name}-{uuid.uuid4().hex}"
        self._process = process
        self._log = log
        self._ids = itertools.count()
        self._replies = {}
        self._input_lock = threading.Lock()
        threading.Thread(target=self._read_replies, daemon=True).start()

    def send(self, request):
        """Returns the reply to a request."""
        with self._input_lock:
            id = next(self._ids)
            reply = self._replies[id] = Future()
            print(
                json.dumps({"args": {}, **request, "id": id}), file=self._process.stdin, flush=True
            )
        return reply.result(120)

    def read_log(self):
        """Returns the JSON of each line of the client's log, by the text before it."""
        lines = defaultdict(list)
        for line in self._log.read_text().split("\n")[:-1]:
            if match := LOG_LINE.fullmatch(line):
                lines[match[1]].append(match[2] and json.loads(match[2]))
        return lines

    def _read_replies(self):
        for line in self._process.stdout:
            reply = json.loads(line)
            self._replies.pop(reply.pop("id")).set_result(reply)
        for reply in list(self._replies.values()):
            reply.set_exception(EOFError(f"{self.name} has exited"))


@contextmanager
def start_drivers(url, folder):
    """Yields a driver for each client. Prints their logs at the end, which pytest shows after a failure."""
    drivers = []
    with ExitStack() as stack:
        for name, command in COMMANDS.items():
            log = folder / f"{name}.log"
            stack.callback(lambda log=log: print(f"{log.name}:\n{log.read_text()[-4000:]}"))
            process = subprocess.Popen(
                command,
                env=os.environ | {"TALLYKEEP_URL": url},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=stack.enter_context(log.open("w")),
                text=True,
            )
            stack.callback(process.wait)
            stack.callback(process.kill)
            drivers.append(Driver(name, process, log))
        yield drivers
