"""Computes what a cluster of larger machines can do. tools/compare.sh --ceiling runs it.

Three nodes and the load share this machine, so checks/s say little about three machines. The
processor time that each node takes for a check says more. The load goes to followers alone, so
the work of the leader, of a follower and for a node's own clients can be told apart."""

import datetime
import json
import os
import re
import shutil
import signal
import statistics
import sys
import tempfile
from pathlib import Path

import load
import machine
import report
import run
from nodes import NODES, Nodes
from processes import Failure, cpu_seconds
from run import ROOT, say

BEGIN = "<!-- tools/compare.sh --ceiling writes from here -->"
END = "<!-- to here: ceiling -->"

CONNECTIONS = 256
# The machines that the table is about.
CORES = 8
SIZES = (3, 5, 7)


def main():
    options = run.arguments().parse_args()
    # The finally clauses below end what was started.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    options.output.mkdir(parents=True, exist_ok=True)
    started = datetime.datetime.now(datetime.UTC)
    # Beside the build and not in /tmp, which may be memory: a sync has to reach a disk.
    data = Path(tempfile.mkdtemp(prefix="data-", dir=options.output))
    described = machine.describe(data, options)
    try:
        rounds = [_round(number, data, options) for number in range(1, options.rounds + 1)]
    except Failure as failure:
        say(f"error: {failure}")
        return 1
    finally:
        shutil.rmtree(data, ignore_errors=True)

    raw = options.output / f"ceiling-{started:%Y%m%dT%H%M%SZ}.json"
    content = {"started": started.isoformat(timespec="seconds"), "rounds": rounds}
    raw.write_text(json.dumps(content, indent=1) + "\n", encoding="utf-8")
    figures = {name: statistics.median(one[name] for one in rounds) for name in rounds[0]}
    text = tables(figures)
    print(text)
    if options.write:
        section = report.section(started, described, options, text)
        report.write(ROOT / "docs/internals/performance.md", section, BEGIN, END)
    say(f"All figures: {raw}")
    return 0


def _round(number, data, options):
    """Times in µs for each check, of one new cluster."""
    nodes = Nodes(options.binary, data / f"round{number}")
    nodes.configure()
    try:
        nodes.start()
        leader = nodes.leader()
        one, other = [node for node in NODES if node != leader]
        both = _loaded(nodes, [one, other], leader, options)
        single = _loaded(nodes, [one], leader, options)
        nodes.stop(other)
        alone = _loaded(nodes, [one], leader, options)
    finally:
        nodes.stop()
    follow = single[other]
    found = {
        "lead": single[leader],
        "send": max(0.0, single[leader] - alone[leader]),
        "follow": follow,
        "serve": single[one] - follow,
        "apply": both["apply"],
        "bytes": both["bytes"],
        "checks": both["checks"],
        "entry": both["entry"],
        # What the model has to predict.
        "lead_of_both": both[leader],
        "follow_of_both": (both[one] + both[other]) / 2,
        "rate_of_both": both["rate"],
        "load_of_both": both["load"],
    }
    say(f"round {number}  " + "  ".join(f"{name} {value:.2f}" for name, value in found.items()))
    return found


def _loaded(nodes, targets, leader, options):
    """CPU time of each node in µs for each check, with the load on `targets` alone; and what the
    leader's metrics say of its entries."""
    addresses = [NODES[node] for node in targets]
    wanted = load.Load("check", CONNECTIONS, load.wrk(addresses, "check"))
    load.warm_up(wanted, options.warm_up)
    running = [node for node in NODES if nodes.pids(node)]
    before = {node: cpu_seconds(nodes.pids(node)) for node in running}
    metrics = _metrics(nodes, leader)
    row = load.measure(wanted, options.seconds, nodes.pids(), 0)
    metrics = {name: value - metrics[name] for name, value in _metrics(nodes, leader).items()}
    found = {
        node: (cpu_seconds(nodes.pids(node)) - spent) * 1e6 / row.requests
        for node, spent in before.items()
    }
    entries = metrics["tallykeep_batch_seconds_count"]
    return found | {
        "apply": metrics["tallykeep_apply_seconds_sum"] * 1e6 / row.requests,
        "bytes": metrics["tallykeep_batch_bytes_total"] / row.requests,
        "checks": row.requests / entries,
        "entry": metrics["tallykeep_batch_seconds_sum"] * 1e6 / entries,
        "rate": row.rate,
        "load": row.load_cpu_us,
    }


def _metrics(nodes, node):
    """The metrics without labels of a node."""
    text = nodes.get(node, "/metrics")
    return {name: float(value) for name, value in re.findall(r"(?m)^(\w+) (\S+)$", text)}


def bounds(figures, size):
    """What bounds a cluster of `size` machines: checks/s by the name of the bound."""
    cores = CORES * 1e6
    followers = size - 1
    return {
        "the leader's processor": cores / (figures["lead"] + (size - 3) * figures["send"]),
        "a follower's processor": cores / (figures["follow"] + figures["serve"] / followers),
        "applying, on one core": 1e6 / figures["apply"],
    }


def tables(figures):
    """What was measured, how well it predicts another load, and what follows from it."""
    measured = report.table(
        ["µs of processor time for a check", ""],
        [
            ["the leader, without clients of its own", f"{figures['lead']:.1f}"],
            ["  of it for each follower", f"{figures['send']:.1f}"],
            ["a follower, without clients of its own", f"{figures['follow']:.1f}"],
            ["the node that the client asks, in addition", f"{figures['serve']:.1f}"],
            ["applying, one entry after the other", f"{figures['apply']:.2f}"],
        ],
        left=1,
    )
    follower = figures["follow"] + figures["serve"] / 2
    whole = figures["lead"] + 2 * follower + figures["load_of_both"]
    checked = report.table(
        ["load on both followers", "computed", "measured"],
        [
            ["µs of the leader", f"{figures['lead']:.1f}", f"{figures['lead_of_both']:.1f}"],
            ["µs of each follower", f"{follower:.1f}", f"{figures['follow_of_both']:.1f}"],
            [
                "checks/s on this machine",
                f"{(os.cpu_count() or 1) * 1e6 / whole:,.0f}",
                f"{figures['rate_of_both']:,.0f}",
            ],
        ],
        left=1,
    )
    rows = []
    for size in SIZES:
        found = bounds(figures, size)
        bound = min(found, key=found.get)
        rate = found[bound]
        sent = rate * figures["bytes"] * (size - 1) * 8 / 1e9
        cells = [f"{value:,.0f}" for value in found.values()]
        rows.append([str(size), *cells, f"{rate:,.0f}", f"{sent:.1f}"])
    names = list(bounds(figures, SIZES[0]))
    header = [f"machines of {CORES} cores", *names, "checks/s at most", "Gbit/s the leader sends"]
    return "\n\n".join([measured, checked, report.table(header, rows, left=1)])


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
