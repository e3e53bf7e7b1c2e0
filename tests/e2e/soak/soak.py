"""Checks that a node's use of resources levels off under a steady load: scripts/suite.sh soak

The cluster is installed, and has a standby. The run consists of rounds, and the clock jumps ahead
after each, so that even the rows with a fixed lifetime of 35 days expire many times. The first
third of the run fills the caches. The last third must use no more than the second."""

import argparse
import contextlib
import itertools
import re
import subprocess
import tempfile
import threading
import time
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from pathlib import Path
from statistics import median

from load import POLICIES, Connection, serve_customers
from tallykeep_testing import Failure
from tallykeep_testing.fakeclock import FakeClock
from tallykeep_testing.installed import installed_cluster
from tallykeep_testing.processes import CpuMeter
from tallykeep_testing.run import execute, say
from tallykeep_testing.tables import table

ROUNDS = 60
JUMP_S = 5 * 86_400
MIB = 1 << 20
SETTINGS = {
    "TALLYKEEP__RETENTION": "7d",
    "TALLYKEEP__IDEMPOTENCY__RETENTION": "10s",
    # Larger caches would still be filling after a third of the run.
    "TALLYKEEP__STORAGE__BLOCK_CACHE_BYTES": str(8 * MIB),
    "TALLYKEEP__STORAGE__WRITE_BUFFER_BYTES": str(4 * MIB),
    "TALLYKEEP__STORAGE__LIMITER_CACHE_BYTES": str(MIB),
    "TALLYKEEP__SNAPSHOT_LOG_BYTES": str(4 * MIB),
}
# The load costs this process the same in every round, so a node's CPU time relative to it does not
# depend on the changing speed of a shared machine.
MEMORY, DISK, FILES, CPU = "memory (MiB)", "disk (MiB)", "open files", "CPU (% of the load's)"
# A quantity that grows steadily from zero would be 1.67 times as large in the last third. The
# bounds leave room for the cycles of compaction.
GROWTH_MAX = {MEMORY: 1.1, DISK: 1.2, FILES: 1.2, CPU: 1.3}


def read_metrics(node):
    """Returns a node's metrics, by name with labels."""
    lines = re.findall(r"(?m)^(\w\S*) (\S+)$", node.send("GET", "/metrics"))
    return {name: float(value) for name, value in lines}


def measure_memory_mib(pid):
    """Returns the memory that a process has allocated. The pages of its program and libraries are
    omitted, because the kernel loads and evicts those regardless of what the process retains."""
    status = Path(f"/proc/{pid}/status").read_text()
    return sum(map(int, re.findall(r"(?m)^(?:RssAnon|VmSwap):\s+(\d+)", status))) / 1024


def measure_disk_mib(directory):
    # `du` fails if a file disappears while it runs, but still prints the total of the others.
    result = subprocess.run(["du", "-sk", directory], capture_output=True, text=True)
    return int(result.stdout.split()[0]) / 1024


class Soak:
    def __init__(self, cluster, clock):
        self.cluster, self.clock = cluster, clock
        self.token = cluster.create_token("check", "log", "read", "billing", "admin")
        self.callers = [self.connect(endpoint) for endpoint in cluster.endpoints]
        cluster.add_standby()
        self.samples = {id: [] for id in cluster.ids}
        self.cpu_meters = {id: CpuMeter([cluster.read_pid(id)]) for id in cluster.ids}
        self.last_totals = dict.fromkeys(cluster.ids, (0, time.process_time(), 0))

    def connect(self, endpoint):
        return Connection(self.cluster, endpoint, self.token)

    def record_samples(self):
        for id, endpoint in zip(self.cluster.ids, self.cluster.endpoints, strict=True):
            with contextlib.closing(self.connect(endpoint)) as node:
                metrics = read_metrics(node)
            cpu_s, *_ = self.cpu_meters[id].elapsed_s()
            load_cpu_s = time.process_time()
            requests = sum(caller.requests for caller in self.callers)
            last_cpu_s, last_load_cpu_s, last_requests = self.last_totals[id]
            if requests == last_requests:
                raise Failure("no request has succeeded in a whole round")
            self.last_totals[id] = cpu_s, load_cpu_s, requests
            sample = {
                MEMORY: measure_memory_mib(self.cluster.read_pid(id)),
                DISK: measure_disk_mib(self.cluster.folder / f"{id}/lib/data"),
                FILES: metrics["process_open_fds"],
                CPU: 100 * (cpu_s - last_cpu_s) / (load_cpu_s - last_load_cpu_s),
            }
            self.samples[id].append(sample)
        rows = {name: n for name, n in metrics.items() if name.startswith("tallykeep_state_rows")}
        figures = [
            " ".join([name, *(f"{samples[-1][name]:.0f}" for samples in self.samples.values())])
            for name in GROWTH_MAX
        ]
        say("; ".join([f"{requests} requests", f"{sum(rows.values()):.0f} rows", *figures]))

    def advance_clock(self):
        self.clock.jump(JUMP_S)
        with contextlib.closing(self.connect(self.cluster.endpoints[0])) as node:
            node.post("/admin/clock/confirm", {"time": node.post("/admin/clock/set")["time"]})

    def run(self, duration_s, rate):
        stopping, interval_s = threading.Event(), len(self.callers) / rate
        with ThreadPoolExecutor() as pool, contextlib.ExitStack() as cleanup:
            cleanup.callback(stopping.set)
            loads = [
                pool.submit(serve_customers, node, f"c{number}-", self.clock, interval_s, stopping)
                for number, node in enumerate(self.callers)
            ]
            for _ in range(ROUNDS):
                for failed in wait(loads, duration_s / ROUNDS, FIRST_EXCEPTION).done:
                    failed.result()
                self.record_samples()
                self.advance_clock()

    def report(self):
        """Prints the medians of each third of the run. Raises `Failure` if one has grown."""
        rows, grown, third = [], [], ROUNDS // 3
        for (name, growth_max), id in itertools.product(GROWTH_MAX.items(), self.samples):
            values = [sample[name] for sample in self.samples[id]]
            thirds = [median(values[start : start + third]) for start in range(0, ROUNDS, third)]
            growth = thirds[2] / thirds[1]
            rows.append([name, str(id), *(f"{it:.0f}" for it in thirds), f"{growth:.2f}"])
            if growth > growth_max:
                grown.append(f"{name} of node {id}")
        print(table(["resource", "node", "first", "second", "last", "growth"], rows, left=1))
        if grown:
            raise Failure(f"these have not levelled off: {', '.join(grown)}")


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=60, help="duration of the load")
    parser.add_argument("--rate", type=float, default=10, help="new customers per second")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        clock = FakeClock(Path(directory))
        with installed_cluster(3, **SETTINGS, **clock.environment()) as cluster:
            cluster.run("settings", "set", "--usage-retention", "14d", "--yes")
            for type, limits in POLICIES.items():
                cluster.run("policy", "put", type, *limits)
            soak = Soak(cluster, clock)
            soak.run(60 * options.minutes, options.rate)
            soak.report()


if __name__ == "__main__":
    execute(main)
