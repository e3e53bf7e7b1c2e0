"""Runs helm and kubectl for one release of the chart."""

from __future__ import annotations

import json
import subprocess
import time
from base64 import b64decode
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

CHART = Path(__file__).parents[2] / "cluster/helm"
TIMEOUT_S = 180

T = TypeVar("T")


class CommandError(Exception):
    """A command has failed. The message is its output."""


def run(*command: str | Path, stdin: bytes = b"") -> str:
    """Returns a command's standard output, or raises `CommandError`."""
    done = subprocess.run(command, input=stdin, capture_output=True, timeout=TIMEOUT_S)
    if done.returncode != 0:
        raise CommandError((done.stdout + done.stderr).decode())
    return done.stdout.decode()


def succeeds(*command: str | Path) -> bool:
    return subprocess.run(command, capture_output=True, timeout=TIMEOUT_S).returncode == 0


def wait_for(condition: Callable[[], T]) -> T:
    """Returns the first result of `condition` that is true."""
    deadline = time.monotonic() + TIMEOUT_S
    while not (result := condition()):
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.2)
    return result


class Release:
    """The release `tallykeep`, in a new namespace that admits only `restricted` pods."""

    def __init__(self, namespace: str, folder: Path) -> None:
        self.namespace = namespace
        self.folder = folder
        run("kubectl", "create", "namespace", namespace)
        levels = (f"pod-security.kubernetes.io/{mode}=restricted" for mode in ("enforce", "warn"))
        run("kubectl", "label", "namespace", namespace, *levels)

    def kubectl(self, *arguments: str, stdin: bytes = b"") -> str:
        return run("kubectl", "--namespace", self.namespace, *arguments, stdin=stdin)

    def helm(self, command: str, values: dict[str, Any]) -> str:
        """Runs `helm install`, `upgrade` or `template`, with `values` as a file."""
        arguments = ("tallykeep", CHART, "--namespace", self.namespace, "--values=-")
        return run("helm", command, *arguments, stdin=json.dumps(values).encode())

    def uninstall(self) -> None:
        run("helm", "uninstall", "tallykeep", "--namespace", self.namespace)

    def get(self, *what: str) -> Any:
        return json.loads(self.kubectl("get", *what, "--output=json"))

    def secret(self, name: str) -> dict[str, str]:
        data = self.get("secret", name)["data"]
        return {key: b64decode(value).decode() for key, value in data.items()}

    def create_secret(self, name: str, *files: Path) -> None:
        self.kubectl("create", "secret", "generic", name, *(f"--from-file={f}" for f in files))

    def pods(self) -> list[Any]:
        """Waits until the controller has created all pods from the StatefulSet as it is now."""

        def current() -> list[Any]:
            owner = self.get("statefulset", "tallykeep")
            if owner["status"].get("observedGeneration") != owner["metadata"]["generation"]:
                return []
            wanted = (owner["metadata"]["uid"], owner["status"]["updateRevision"])
            pods = [pod for pod in self.get("pods")["items"] if origin(pod) == wanted]
            return pods if len(pods) == owner["spec"]["replicas"] else []

        def origin(pod: Any) -> tuple[str, str]:
            metadata = pod["metadata"]
            revision = metadata["labels"]["controller-revision-hash"]
            return metadata["ownerReferences"][0]["uid"], revision

        return wait_for(current)
