"""Counts the instructions that one node executes for an operation, with valgrind's callgrind.

Run it as `PYTHONPATH=tests/support python3 tools/compare/instructions.py BINARY [WORKLOAD...]`.
Unlike times, the counts are repeatable to about 1%. They omit the kernel, cache misses and flushes,
and SHA-256, for which valgrind hides the processor's instructions."""

import argparse
import http.client
import itertools
import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import fill
from nodes import Nodes
from scenarios import grant_credits
from tallykeep_testing import Failure
from tallykeep_testing.nodes import free_addresses
from tallykeep_testing.run import execute

IDENTIFIERS = 1024
BATCH_ITEMS = 100
CALLERS = 64
ROUNDS = 24
# A node caches its writes only after 256 commits.
WARM_UP_COMMITS = 270
CALLGRIND = ["valgrind", "--tool=callgrind", "--instr-atstart=no", "--fair-sched=yes"]
# callgrind would count `rep movsb` once for each byte.
TUNABLES = (
    "glibc.cpu.x86_rep_movsb_threshold=0x7fffffff:glibc.cpu.x86_rep_stosb_threshold=0x7fffffff"
)
SHA_256 = re.compile(r"sha2.*sha256.*compress|sha256_block_data_order")


class Workload(NamedTuple):
    path: str
    build_item: Callable[[int], object]
    # The field that lists the items of a batch. Without one, `CALLERS` requests arrive together.
    field: str | None = None
    has_key: bool = True


def build_check(number: int, **fields: object) -> object:
    return {"identifier": f"user-{number % IDENTIFIERS}", "type": "api", **fields}


def build_own_check(number: int) -> object:
    return build_check(number, type="own", config={"requests": 10**9, "windowMs": 86_400_000})


def build_debit(number: int) -> object:
    return build_check(number, type="plan", cost={"tokens": 7})


def build_first_check(number: int) -> object:
    return build_check(number, identifier=f"new-{number}")


def build_entry(number: int) -> object:
    details = {"text": fill.TEXT[number : number + 289]}
    return {"type": "t", "action": "read", "userId": f"user-{number}", "details": details}


WORKLOADS = {
    "batch-own": Workload("/check/batch", build_own_check, "checks"),
    "batch-policy": Workload("/check/batch", build_check, "checks"),
    "batch-debit": Workload("/check/batch", build_debit, "checks"),
    "batch-first": Workload("/check/batch", build_first_check, "checks"),
    "check": Workload("/check", build_own_check, has_key=False),
    "check-key": Workload("/check", build_own_check),
    "batch-entry": Workload("/log/batch", build_entry, "entries"),
    "entry": Workload("/log", build_entry, has_key=False),
}


class Profiled:
    """A node that runs under callgrind."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self._numbers = itertools.count()
        nodes.configure()
        nodes.start()
        grant_credits(nodes, IDENTIFIERS)
        nodes.command("policy", "put", "api", "1000000000/24h")
        nodes.terminate()
        serve = [nodes.binary, "serve", "--config", "node1.toml", "--data", nodes.data(1)]
        environment = {"TOKIO_WORKER_THREADS": "1", "GLIBC_TUNABLES": TUNABLES}
        nodes.spawn(1, [*CALLGRIND, "--callgrind-out-file=profile", *serve], environment)
        nodes.wait_until(lambda: nodes.is_ready(1), 180, "the node is ready")
        self._pid: int = nodes.processes[1].pid

    def send(self, workload: Workload, connections: list[http.client.HTTPConnection]) -> int:
        """Sends a request on each connection, and returns the number of operations."""
        # The requests wait together, so that the node's batches do not depend on its speed.
        os.kill(self._pid, signal.SIGSTOP)
        count = BATCH_ITEMS if workload.field else 1
        for connection in connections:
            numbers = list(itertools.islice(self._numbers, count))
            items = [workload.build_item(number) for number in numbers]
            body = {workload.field: items} if workload.field else items[0]
            headers = {"Idempotency-Key": f"key-{numbers[0]};ttl=3600"} if workload.has_key else {}
            connection.request(
                "POST", workload.path, json.dumps(body, separators=(",", ":")).encode(), headers
            )
        os.kill(self._pid, signal.SIGCONT)
        for connection in connections:
            response = connection.getresponse().read()
            if max(response.count(b'"success":true'), response.count(b'"allowed":true')) < count:
                raise Failure(f"unexpected response: {response[:300]!r}")
        return count * len(connections)

    def profile(self, workload: Workload) -> tuple[Path, int]:
        """Returns the profile of a workload, and the number of its operations."""
        count = 1 if workload.field else CALLERS
        connections = [http.client.HTTPConnection(self._nodes.http[1]) for _ in range(count)]
        for _ in range(WARM_UP_COMMITS):
            self.send(WORKLOADS["check"], connections[:1])
        time.sleep(2)
        for _ in range(ROUNDS):
            self.send(workload, connections)
        self._control("instrumentation", "on")
        self.send(workload, connections)
        self._control("zero")
        operations = sum(self.send(workload, connections) for _ in range(ROUNDS))
        self._control("dump")
        return self._nodes.directory / "profile.1", operations

    def _control(self, *words: str) -> None:
        command = ["vgdb", f"--pid={self._pid}", "--max-invoke-ms=0", *words]
        subprocess.run(command, check=True, capture_output=True)


def count_instructions(profile: Path) -> int:
    """Adds up the instructions in a profile, except those of SHA-256."""
    names: dict[str, str] = {}
    total, is_counted, is_call = 0, True, False
    for line in profile.read_text(errors="replace").splitlines():
        if match := re.match(r"(c?)fn=\((\d+)\) ?(.*)", line):
            name = names.setdefault(match[2], match[3])
            is_counted = is_counted if match[1] else not SHA_256.search(name)
        elif line.startswith("calls="):
            is_call = True
        elif match := re.match(r"[\d+*-]\S* (\d+)", line):
            # The line after a call has the callee's instructions, which are listed under it too.
            total += int(match[1]) if is_counted and not is_call else 0
            is_call = False
    return total


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="an optimised build of tallykeep")
    parser.add_argument("workloads", nargs="*", help=", ".join(WORKLOADS))
    parser.add_argument("--keep", type=Path, help="copy the profiles into this directory")
    options = parser.parse_args()
    for name in options.workloads or WORKLOADS:
        with tempfile.TemporaryDirectory() as directory:
            nodes = Nodes(options.binary.resolve(), Path(directory) / "node", free_addresses(1))
            try:
                profile, operations = Profiled(nodes).profile(WORKLOADS[name])
            finally:
                nodes.kill()
            print(f"{name:13}{count_instructions(profile) // operations:9,}", flush=True)
            if options.keep:
                shutil.copy(profile, options.keep / name)


if __name__ == "__main__":
    execute(main)
