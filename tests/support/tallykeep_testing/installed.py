"""Wraps tests/support/installed.sh, which installs a cluster with TLS and tokens."""

from __future__ import annotations

import os
import subprocess
import tempfile
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from signal import Signals

from . import ROOT


class InstalledCluster:
    """A cluster of simulated machines whose ids start at 1."""

    def __init__(self, folder: Path, count: int, settings: dict[str, str]) -> None:
        self.folder = folder
        self.ca = folder / "ca.crt"
        self.ids = list(range(1, count + 1))
        self._settings = settings

    @property
    def endpoints(self) -> list[str]:
        """The URLs of the current members, in the order of their ids."""
        return [(self.folder / f"{id}/endpoint").read_text().strip() for id in self.ids]

    @cached_property
    def url(self) -> str:
        """A connection string whose token has the scopes `check`, `log` and `read`."""
        return self.create_token("check", "log", "read", options=["--connection-string"])

    def create_token(self, *scopes: str, options: list[str] | None = None) -> str:
        """Creates a token, and returns what `tallykeep tokens create` prints."""
        arguments = [f"--scope={scope}" for scope in scopes] + (options or [])
        return self.run("tokens", "create", uuid.uuid4().hex, *arguments)

    def run(self, *arguments: object) -> str:
        """Runs `tallykeep` as the operator, and returns its output."""
        return self.call("run", *arguments)

    def leader(self) -> int:
        """Returns the leader's id."""
        return int(self.call("leader"))

    def read_pid(self, id: int) -> int:
        """Returns the process id of a running node."""
        return int((self.folder / f"{id}/lib/tallykeep.pid").read_text())

    def signal(self, id: int, number: Signals) -> None:
        """Sends a signal to a node. After SIGKILL or SIGTERM, waits for the node to exit."""
        self.call("signal", id, number.name)

    def start(self, *ids: int) -> None:
        """Starts stopped nodes, and waits until they are ready."""
        self.call("start", *ids)

    def replace(self, id: int) -> None:
        """Replaces a machine with a new one at another address."""
        self.ids.append(int(self.call("replace", id)))
        self.ids.remove(id)

    def add_standby(self) -> None:
        """Joins a new machine as a standby."""
        self.ids.append(int(self.call("add_standby")))

    def call(self, *arguments: object) -> str:
        """Runs a subcommand of installed.sh and returns its output. Raises on failure."""
        command = [
            str(one) for one in (ROOT / "tests/support/installed.sh", self.folder, *arguments)
        ]
        return subprocess.check_output(command, text=True, env=os.environ | self._settings).strip()


@contextmanager
def installed_cluster(count: int, *options: str, **settings: str) -> Iterator[InstalledCluster]:
    """Installs a cluster. `options` go to `init`, and `settings` are `TALLYKEEP__…` variables."""
    cluster = InstalledCluster(Path(tempfile.mkdtemp(prefix="tallykeep-")), count, settings)
    try:
        cluster.call("create", count, *options)
        yield cluster
    finally:
        cluster.call("destroy")
