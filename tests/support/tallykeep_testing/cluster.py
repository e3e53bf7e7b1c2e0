"""Starts test clusters without TLS or tokens. Each node is a separate process."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from . import BINARY, ROOT, SNAPSHOT_LOG_BYTES
from .http import POLL_TIMEOUT_S, get
from .ports import free_ports
from .wait import wait_for


class Cluster:
    """A cluster whose node ids start at 1. `settings` is TOML for each node's configuration."""

    def __init__(
        self,
        directory: Path,
        count: int,
        settings: str = "",
        snapshot_log_bytes: int | None = SNAPSHOT_LOG_BYTES,
    ) -> None:
        # Further environment variables for each node.
        self.environments: dict[int, dict[str, str]] = {}
        self._directory = directory
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        ports = free_ports(count * 2)
        self._http = {id: f"127.0.0.1:{ports[id * 2 - 2]}" for id in range(1, count + 1)}
        peers = {id: f"127.0.0.1:{ports[id * 2 - 1]}" for id in self._http}
        nodes = "".join(
            f'[[nodes]]\nid = {id}\nhttp = "{http}"\npeer = "{peers[id]}"\n'
            for id, http in self._http.items()
        )
        wrangler = json.dumps(str(ROOT / "cluster/wrangler.toml"))
        for id in self._http:
            head = f'cluster = "python"\nid = {id}\ndata = "data{id}"\nwrangler = {wrangler}\n'
            if snapshot_log_bytes is not None:
                head += f"snapshot_log_bytes = {snapshot_log_bytes}\n"
            self._file(id, "toml").write_text(head + settings + nodes)

    @property
    def ids(self) -> list[int]:
        """The ids of all nodes."""
        return list(self._http)

    @property
    def hosts(self) -> list[str]:
        """The addresses of all nodes, in the order of their ids."""
        return list(self._http.values())

    @property
    def endpoints(self) -> list[str]:
        """The URLs of all nodes, in the order of their ids."""
        return [f"http://{host}" for host in self.hosts]

    def start(self, id: int) -> None:
        """Starts a node, without waiting until it is ready."""
        with self._file(id, "log").open("ab") as log:
            self._processes[id] = subprocess.Popen(
                [BINARY, "serve", "--config", str(self._file(id, "toml"))],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=log,
                env=os.environ | self.environments.get(id, {}),
            )

    def start_all(self) -> None:
        """Starts all nodes, and waits until they are ready."""
        for id in self.ids:
            self.start(id)
        for id in self.ids:
            self.wait_ready(id)

    def wait_ready(self, id: int) -> None:
        """Waits until a node is ready."""
        try:
            wait_for(f"node {id} is ready", lambda: self._is_ready(id), retry_on=(OSError,))
        except AssertionError as error:
            raise AssertionError(self._file(id, "log").read_text()[-4000:]) from error

    def _is_ready(self, id: int) -> bool:
        code = self._processes[id].poll()
        assert code is None, f"node {id} exited with code {code}"
        return get(f"http://{self._http[id]}/readyz", POLL_TIMEOUT_S).status == 200

    def leader(self) -> int:
        """Waits until a running node is the leader, and returns its id."""
        return wait_for("a leader is known", self._leader)

    def _leader(self) -> int | None:
        for id in self._processes:
            response = get(f"http://{self._http[id]}/admin/cluster", POLL_TIMEOUT_S)
            nodes = json.loads(response.content)["nodes"]
            leader = [node["id"] for node in nodes if node["role"] == "leader"]
            if leader and leader[0] in self._processes:
                return int(leader[0])
        return None

    def signal(self, id: int, number: signal.Signals) -> None:
        """Sends a signal to a node. After SIGKILL or SIGTERM, waits for the node to exit."""
        process = self._processes[id]
        process.send_signal(number)
        if number in (signal.SIGKILL, signal.SIGTERM):
            process.wait(60)
            del self._processes[id]

    def kill_all(self) -> None:
        """Kills all running nodes."""
        for id in list(self._processes):
            self.signal(id, signal.SIGKILL)

    def _file(self, id: int, extension: str) -> Path:
        return self._directory / f"node{id}.{extension}"


@contextmanager
def running_cluster(count: int, settings: str = "") -> Iterator[Cluster]:
    """Yields a ready cluster. On exit, kills its nodes and deletes their data."""
    directory = Path(tempfile.mkdtemp(prefix="tallykeep-python-"))
    cluster = Cluster(directory, count, settings)
    try:
        cluster.start_all()
        yield cluster
    finally:
        cluster.kill_all()
        shutil.rmtree(directory)
