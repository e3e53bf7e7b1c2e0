"""Injects faults into three real voters and a standby, and checks every response to the clients.

Run this tool through tools/chaos.sh, which builds tallykeep first."""

import argparse
import asyncio
import dataclasses
import os
import random
import shlex
import shutil
import sys
import tempfile
import time
from pathlib import Path

from faults import disk, lasting, partition, process, settings, standby
from faults.base import Fault
from harness import preload, results
from harness.cluster import Cluster
from harness.rounds import QUICK, Rounds, Timing
from net import isolation
from net.topology import NODES, Loopback, Namespaces
from tallykeep_testing import SEED, Failure, machine
from tallykeep_testing.run import execute, save, say

FAULTS = {
    fault.name: fault
    for module in (process, partition, lasting, disk, settings, standby)
    for fault in vars(module).values()
    if isinstance(fault, type) and issubclass(fault, Fault) and fault.name
}
QUICK_FAULTS = (
    "kill-leader",
    "kill-all",
    "pause-leader",
    "pause-follower",
    "partition-leader",
    "wipe",
    "new-address",
)

DESCRIPTION = """\
Starts three voters and a standby, injects one fault after the other, and checks every response that
clients got meanwhile. Without options: each fault once."""
EPILOG = """\
Each node runs in a network namespace of its own, and a program forwards their packets, and loses,
delays or blocks them. A round trip between the standby and a voter takes 80 ms.
This needs root, or permission to create user namespaces, and /dev/net/tun.
Without it the nodes run on loopback, and the table says which
faults were skipped. Clock faults and slow disks need a C compiler. Namespaces, mounts and processes
end with the run, however it ends.

24 clients check, reset, reserve, log and query on all nodes all the time. After each fault it is verified, from
every call and its time, that
  - the responses of each limiter are linearizable: some order that agrees with real time explains them,
    without exceeding the limit, a stale count or a lost reset;
  - each reservation is settled exactly once, and nothing stays reserved after it expires;
  - each acknowledged entry is in the log once, in order, on all nodes, and no rejected one is;
  - each query saw the log as it was at one moment between its request and its response;
  - the hashes of the nodes' states are equal, and no node panicked;
  - while a majority of the voters is healthy and connected, they accept writes, and elections are rare;
  - the standby never leads or votes, and its faults cause no election, pause or failure at the voters.
All nodes must recover by themselves, and a rolling restart must not fail a request.

In the table, the longest pause is the longest time without a successful response to any client from any node,
until two seconds after the fault; "of changes" ignores reads. Failed requests changed
nothing, as the node confirmed. Unknown ones got no response.

Exits 1 if a check failed. Each round is in target/chaos/chaos-*.json.

  TALLYKEEP_BIN     a tallykeep binary to test instead of building one"""


def parse_arguments():
    parser = argparse.ArgumentParser(
        prog="tools/chaos.sh",
        description=DESCRIPTION,
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--minutes", type=float, help="repeat the faults in a random order for this many minutes")
    add("--quick", action="store_true", help="seven faults, in about a minute")
    add("--seed", type=int, default=SEED, help="selects the faults (default: TEST_SEED, or 1)")
    add("--only", type=lambda text: text.split(","), metavar="FAULT,...", help="only these faults")
    add("--list", action="store_true", help="list the faults")
    add("--keep", action="store_true", help="keep the nodes' data and logs, even on success")
    add("--loopback", action="store_true", help="all nodes on 127.0.0.1, without network faults")
    for name in ("--binary", "--output"):
        add(name, type=lambda text: Path(text).resolve(), help=argparse.SUPPRESS)
    options = parser.parse_args()
    for name in options.only or ():
        if name not in FAULTS:
            parser.error(f"there is no fault '{name}'; see --list")
    return options


def main():
    options = parse_arguments()
    if options.list:
        for name, fault in FAULTS.items():
            print(f"{name:<20} {fault.description}")
        return 0
    seed = options.seed
    options.output.mkdir(parents=True, exist_ok=True)
    # Avoid /tmp, which may be in memory, because syncs must reach a real disk.
    directory = Path(tempfile.mkdtemp(prefix="run-", dir=options.output))
    machine_info = machine.describe(directory, options)
    unavailable = {}
    reason = "--loopback was given" if options.loopback else isolation.enter()
    if reason:
        say(f"no network namespaces ({reason}): all nodes on loopback, no network faults")
        unavailable["network"] = unavailable["mount"] = f"no namespaces ({reason})"
        network = Loopback()
    else:
        network = Namespaces(seed)
    preloads = {}
    if shutil.which("cc"):
        preloads = {node: preload.Preload(directory / f"preload{node}") for node in NODES}
    else:
        unavailable["preload"] = "no C compiler (cc)"
    machine_info["network"] = network.name

    passed = False
    cluster = Cluster(options.binary, directory, network, preloads)
    try:
        passed = asyncio.run(_run(options, seed, machine_info, cluster, unavailable))
    finally:
        cluster.kill()
        network.close()
        if passed and not options.keep:
            shutil.rmtree(directory, ignore_errors=True)
        else:
            say(f"The nodes' logs and data are in {directory}")
    return 0 if passed else 1


def _schedule(names, seed, minutes):
    """Yields the names of the faults to run.

    By default, each fault runs once. If `minutes` is set, the faults repeat in random order until
    that time is up."""
    if minutes is None:
        yield from names
        return
    rng, deadline = random.Random(f"{seed}/order"), time.monotonic() + minutes * 60
    while names:
        rng.shuffle(names)
        for name in names:
            if time.monotonic() > deadline:
                return
            yield name


async def _run(options, seed, machine_info, cluster, unavailable):
    """Runs all rounds and reports their results. Returns true if all checks passed."""
    chosen = options.only or (QUICK_FAULTS if options.quick else FAULTS)
    skipped = {
        name: unavailable[need]
        for name in chosen
        for need in FAULTS[name].needs
        if need in unavailable
    }
    for name, reason in skipped.items():
        say(f"Skipped: {name}: {reason}")
        # `.ci/run` lists the checks in this file, and fails on them with `--strict`.
        with Path(os.environ.get("NOT_CHECKED", os.devnull)).open("a") as file:
            print(f"NOT CHECKED: the fault {name}: {reason}", file=file)
    runnable = [name for name in chosen if name not in skipped]
    # Omit `--binary PATH --output PATH`, because tools/chaos.sh adds those four arguments itself.
    repeat_command = shlex.join(["tools/chaos.sh", "--seed", str(seed), *sys.argv[5:]])
    say(f"seed {seed}; to repeat: {repeat_command}")
    rounds = Rounds(cluster, seed, QUICK if options.quick else Timing())
    failed = []
    try:
        await cluster.create()
        for name in _schedule(runnable, seed, options.minutes):
            await rounds.run(FAULTS[name])
        await rounds.recheck_logs()
    except Failure as failure:
        failed.append(str(failure))
        say(f"error: {failure}")
    finally:
        # Report the results so far, even if the run was interrupted.
        print(results.table(rounds.done, skipped, failed), flush=True)
        content = {
            "seed": seed,
            "command": repeat_command,
            "machine": machine_info,
            "rounds": [dataclasses.asdict(result) for result in rounds.done],
            "skipped": skipped,
            "failed": failed,
        }
        save(options.output, "chaos", content)
    passed = not failed and all(result.passed for result in rounds.done)
    if not passed:
        say(f"FAILED. Seed {seed}; to repeat: {repeat_command}")
    return passed


if __name__ == "__main__":
    execute(main)
