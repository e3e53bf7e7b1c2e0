"""Fixtures for a cluster whose disks can be slow, and for the sellers that use it."""

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from selling import Seller, run_each
from tallykeep_testing import ROOT
from tallykeep_testing.fakeclock import build_shim
from tallykeep_testing.installed import installed_cluster

HERE = Path(__file__).parent
COMMANDS = {
    "js": ["node", HERE / "seller.mjs"],
    "threads": [sys.executable, HERE / "seller.py", "threads"],
    "asyncio": [sys.executable, HERE / "seller.py", "asyncio"],
    "rust": [os.environ["RUST_SELLER"]],
}


@pytest.fixture(scope="module")
def disk(tmp_path_factory):
    """Returns the environment of a node with a slow disk, and the delay of all such disks."""
    source = ROOT / "tools/chaos/harness/slowdisk.c"
    library, file, delay_ns = build_shim(source, tmp_path_factory.mktemp("disk"))
    return {"LD_PRELOAD": str(library), "CHAOS_DISK": str(file)}, delay_ns


@pytest.fixture
def delay_syncs(disk):
    """Yields a function that sets how many milliseconds each sync of each node takes."""

    def delay(delay_ms):
        disk[1][0] = delay_ms * 10**6

    yield delay
    delay(0)


@pytest.fixture
def cluster(disk):
    with installed_cluster(3, **disk[0]) as cluster:
        # The fallback serves a metered limit only if it is soft and has no cap.
        cluster.run("policy", "put", "soft", "calls=1000000/month,metered,soft")
        cluster.run("policy", "put", "hard", "calls=20/month,metered")
        yield cluster


@pytest.fixture
def sellers(cluster, tmp_path):
    """Yields a seller for each client. Each has cached the policies."""
    sellers, environment = [], os.environ | {"TALLYKEEP_URL": cluster.url}
    with ExitStack() as stack:
        for name, command in COMMANDS.items():
            log = tmp_path / f"{name}.log"
            process = subprocess.Popen(
                command,
                env=environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=stack.enter_context(log.open("w")),
                text=True,
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            sellers.append(Seller(name, process, log))
        run_each(sellers, Seller.wait_until_served)
        yield sellers
