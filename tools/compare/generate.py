"""Generates load with `tallykeep bench`, and measures the nodes' CPU time."""

import json
import os
import time

from nodes import NODES
from processes import CpuMeter, run_program

CONNECTIONS = 256
# Begins all identifiers, so that each load meets those that were filled.
PREFIX = "user-"
# Longer than any run: what is filled stays.
WINDOW_MS = 60 * 24 * 60 * 60 * 1000
# What a run may take beyond its time: connecting, and answers that are late.
GRACE_S = 60


class Generator:
    """Runs `tallykeep bench` against a cluster that contains `keys` identifiers.

    A run returns a sample: what `tallykeep bench --json` reports of the checks, and the CPU use."""

    def __init__(self, nodes, keys):
        self.nodes = nodes
        self.keys = keys

    def at_peak(self, seconds):
        """Sends checks as fast as the nodes respond, for uniformly random identifiers."""
        return self._run(seconds, ["--warm-up", "0s"], NODES)

    def at_rate(self, seconds, rate, targets=NODES):
        """Sends `rate` checks per second to the nodes `targets`, with a Zipf distribution."""
        # The warm-up, in which the connections are opened, is not measured.
        arguments = ["--warm-up", "1s", "--rate", rate, "--distribution", "zipf"]
        return self._run(seconds, arguments, targets)

    def _run(self, seconds, arguments, targets):
        command = [self.nodes.binary, "bench", "--json", "--mix", "check=1", *arguments]
        command += ["--duration", f"{seconds}s", "--connections", CONNECTIONS]
        command += ["--identifiers", self.keys]
        command += ["--prefix", PREFIX, "--limit", f"1000000/{WINDOW_MS}ms"]
        command += [f"--endpoint=http://{NODES[node]}" for node in targets]
        # Only the targets are measured, because another node may be restarting.
        meter, began = CpuMeter(self.nodes.pids(*targets)), time.monotonic()
        try:
            summary = json.loads(run_program(command, seconds + GRACE_S))
        finally:
            self.nodes.check_alive(*targets)
        servers_s, own_s, machine_s = meter.elapsed_s()
        available_s = os.cpu_count() * (time.monotonic() - began)
        checks = summary["operations"]["check"]
        return checks | {
            # Of all nodes, in seconds per 1,000 responses.
            "cpu_per_1000_s": servers_s * 1000 / checks["responses"],
            # The share of all cores' time that other processes used or the host stole.
            "others_share": max(0.0, machine_s - servers_s - own_s) / available_s,
        }
