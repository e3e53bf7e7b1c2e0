"""Runs rounds. A round starts clients, injects and heals a fault, and checks the history."""

import asyncio
import contextlib
import dataclasses
import gc
import hashlib
import json
import random
import time

from checkers import auditlog, feed, limiter, liveness
from checkers.auditlog import Entry
from checkers.history import CLOSED, Outcome
from checkers.usage import Customers
from harness.clients import Clients
from harness.cluster import READY_TIMEOUT_S, NodeLagging
from net.topology import NODES, STANDBY, VOTERS
from tallykeep_testing import Failure
from tallykeep_testing.run import say


@dataclasses.dataclass(frozen=True)
class Timing:
    """The durations of a round's phases before, after and during the fault."""

    before_s: float = 2.0
    after_s: float = 2.0
    # An upper bound on the fault's own duration.
    fault_max_s: float = 3600.0


QUICK = Timing(before_s=0.5, after_s=1.0, fault_max_s=2.0)


@dataclasses.dataclass
class Round:
    """The result of a round."""

    number: int
    name: str
    fault: str
    operations: int = 0
    failed: int = 0
    unknown: int = 0
    # How many of the `unknown` calls ended with a cleanly closed connection instead of a response.
    closed: int = 0
    # The longest time without any successful call, and the longest without a successful write.
    pause_s: float = 0.0
    write_pause_s: float = 0.0
    # Number of Raft terms that began during the round.
    terms: int = 0
    # Violated guarantees.
    violations: list = dataclasses.field(default_factory=list)
    # Other problems, such as nodes that do not recover, or unexpectedly failed requests.
    failures: list = dataclasses.field(default_factory=list)
    undecided: list = dataclasses.field(default_factory=list)
    notes: list = dataclasses.field(default_factory=list)
    # Number of unsuccessful calls, by error.
    reasons: dict = dataclasses.field(default_factory=dict)
    # The number of audit entries from this round, and their hash. `recheck_logs` verifies the hash
    # again at the end of the run.
    entries: int = 0
    log_hash: str = ""

    def fail(self, text):
        self.failures.append(text)
        say(f"  FAILED: {text}")

    @property
    def passed(self):
        # The round also fails if the linearizability checker gave up (`undecided`).
        return not self.violations and not self.failures and not self.undecided


class Rounds:
    """All rounds of a run, on one cluster."""

    def __init__(self, cluster, seed, timing):
        self.cluster = cluster
        self.network = cluster.network
        self.seed = seed
        self.timing = timing
        # The results of the rounds that have finished.
        self.done = []

    async def run(self, fault_type):
        """Runs one round with the given fault, and records its result."""
        number = len(self.done) + 1
        # Number the rounds of each fault separately, so that a round's random seed does not depend
        # on which other faults run.
        earlier_rounds = sum(result.fault == fault_type.name for result in self.done)
        name = f"{fault_type.name}-{earlier_rounds + 1}"
        rng = random.Random(f"{self.seed}/{name}")
        result = Round(number, name, fault_type.name)
        say(f"round {number}: {fault_type.name}: {fault_type.description}")
        log_sizes = self.cluster.log_sizes()
        fault = fault_type(self.cluster, rng, result)
        is_over = asyncio.Event()
        reader = asyncio.create_task(feed.follow(self.network, name, is_over))
        try:
            calls, limiters = await self._run_workload(fault, result)
            _count_outcomes(calls, result)
            is_over.set()
            await self._check(fault, calls, limiters, await reader, result)
        except Failure as failure:
            result.fail(str(failure))
            await self._reset_cluster()
        finally:
            reader.cancel()
        self._scan_logs(log_sizes, result)
        await fault.restore()
        for node in NODES:
            if self.cluster.remove_quarantined(node):
                result.fail(f"node {node} has quarantined data that no fault had touched")
        self.done.append(result)
        self._print_summary(result)

    async def _reset_cluster(self):
        """Restarts the cluster after an aborted round, so that the next round can run."""
        self.network.heal()
        self.cluster.restart()
        await self.cluster.wait_ready()

    async def _run_workload(self, fault, result):
        """Runs the clients and the fault. Returns the calls, and the limiters that they used."""
        await self.cluster.wait_ready()
        await fault.prepare()
        # Collect garbage now, because a collection pause during the workload would look like an
        # outage.
        gc.collect()
        gc.disable()
        clients = Clients(self.network, result.name, self.seed)
        customers = Customers(self.network, result.name)
        try:
            await asyncio.sleep(self.timing.before_s)
            clients.check_alive()
            term = await self.cluster.term()
            began = time.monotonic()
            await fault.pick_victim()
            await fault.inject()
            injected = time.monotonic()
            longest = min(fault.duration_range_s[1], self.timing.fault_max_s)
            duration_s = fault.random.uniform(min(fault.duration_range_s[0], longest), longest)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(fault.sustain(), duration_s)
            healed = time.monotonic()
            say(f"  healed after {healed - began:.1f} s")
            await fault.heal()
            await self._wait_recovered(result)
            await asyncio.sleep(self.timing.after_s)
            ended = time.monotonic()
            result.terms = await self.cluster.term() - term
            clients.check_alive()
            result.violations += await customers.violations()
        finally:
            gc.enable()
            customers.cancel()
            await clients.stop()
        await clients.recheck_limiters()
        result.violations += await clients.reservations_violations()
        calls = clients.calls
        writes = [call for call in calls if liveness.is_write(call)]
        result.pause_s = liveness.longest_pause(calls, began, ended)
        result.write_pause_s = liveness.longest_pause(writes, began, ended)
        result.violations += liveness.violations(
            calls, fault.healthy, injected, healed, result.terms
        )
        if fault.target == "standby":
            voter_calls = [call for call in calls if call.node != STANDBY]
            result.violations += liveness.interruptions(voter_calls, began, ended, result.terms)
        return calls, clients.limiters

    async def _wait_recovered(self, result):
        """Waits until all nodes have caught up.

        If a node stays behind, the round fails, and the node is restarted so that the run can
        continue. If a restart does not help, the node's data is wiped."""
        for attempt in range(2 * len(NODES)):
            try:
                await self.cluster.wait_ready()
                await self.cluster.wait_caught_up(*VOTERS)
                # The standby may need a snapshot, which takes a few long round trips for each file.
                return await self.cluster.wait_caught_up(STANDBY, timeout_s=READY_TIMEOUT_S)
            except NodeLagging as failure:
                result.fail(f"{failure}; it is {'wiped' if attempt else 'restarted'}")
                self.cluster.kill(failure.node)
                if attempt:
                    self.cluster.wipe(failure.node)
                self.cluster.start(failure.node)
            except Failure as failure:
                result.fail(f"a node did not recover: {failure}")
                for node in NODES:
                    if not self.cluster.is_running(node):
                        self.cluster.start(node)
        raise Failure("the nodes did not recover despite repeated restarts")

    async def _check(self, fault, calls, limiters, feed_ids, result):
        result.violations += await self.cluster.compare_states()
        exports = {}
        for node in NODES:
            text = await self.cluster.export(node, result.name)
            exports[node] = [_parse_entry(line) for line in text.splitlines()]
            if node == NODES[0]:
                result.entries = len(exports[node])
                result.log_hash = hashlib.sha256(text).hexdigest()
        result.violations += auditlog.violations(calls, exports, fault.is_graceful)
        result.violations += feed.violations(feed_ids, exports[NODES[0]])
        histories = {identifier: [] for identifier in limiters}
        for call in calls:
            if call.kind in ("check", "reset"):
                histories[call.key].append(call)
        for identifier, history in histories.items():
            try:
                violation = limiter.violation(history, limiters[identifier])
            except limiter.Undecided as undecided:
                result.undecided.append(f"limiter {identifier}: {undecided}")
                continue
            if violation:
                result.violations.append(f"limiter {identifier}: {violation}")
        if fault.is_graceful:
            unexpected = result.failed + result.unknown - result.closed
            if unexpected or result.closed > fault.closed_connections_max:
                result.failures.append(
                    f"requests failed in a graceful fault: {result.reasons}; the limit for closed"
                    f" connections is {fault.closed_connections_max}"
                )

    def _scan_logs(self, log_sizes, result):
        """Reports panics in the nodes' logs as violations, and prints logged errors."""
        for node, offset in log_sizes.items():
            for line in self.cluster.read_log(node, offset).splitlines():
                if "panicked" in line:
                    result.violations.append(f"node {node}: {line.strip()}")
                elif " ERROR " in line:
                    say(f"  node {node}: {line.strip()[:300]}")

    def _print_summary(self, result):
        say(
            f"  {result.operations} operations, longest pause {result.pause_s:.2f} s"
            f" ({result.write_pause_s:.2f} s of changes), {result.terms} terms, {result.failed} failed,"
            f" {result.unknown} unknown {result.reasons}, {result.entries} entries,"
            f" {len(result.violations)} violations"
        )
        for line in result.violations:
            say(f"  VIOLATION: {line}")
        for line in result.undecided:
            say(f"  undecided: {line}")

    async def recheck_logs(self):
        """Checks that later faults have not changed the audit entries of any earlier round."""
        # Skip aborted rounds, which have no log hash to compare.
        for result in filter(lambda result: result.log_hash, self.done):
            for node in NODES:
                text = await self.cluster.export(node, result.name)
                if hashlib.sha256(text).hexdigest() != result.log_hash:
                    result.violations.append(
                        f"node {node} had {result.entries} entries of this round, equal to the"
                        f" others', and has {len(text.splitlines())} that are not the same"
                    )
                    say(f"VIOLATION: round {result.number}: {result.violations[-1]}")


def _parse_entry(line):
    content = json.loads(line)
    client_id = content.get("details", {}).get("own", "")
    return Entry(content["id"], content["timestamp"], client_id, content.get("userId", ""))


def _count_outcomes(calls, result):
    result.operations = len(calls)
    for call in calls:
        if call.outcome is not Outcome.DONE:
            result.reasons[call.reason] = result.reasons.get(call.reason, 0) + 1
            result.failed += call.outcome is Outcome.FAILED
            result.unknown += call.outcome is Outcome.UNKNOWN
            result.closed += call.reason == CLOSED
