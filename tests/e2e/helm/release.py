"""Runs helm and kubectl for one release of the chart."""

from __future__ import annotations

import json
from typing import Any

from commands import run
from tallykeep_testing import ROOT

CHART = ROOT / "cluster/helm"
REQUIRED = {
    "cluster": "prod",
    "image": {"repository": "registry.example/tallykeep"},
    "tls": {"caSecret": "tallykeep-ca"},
}


class Release:
    """The release `tallykeep` in a namespace."""

    def __init__(self, namespace: str) -> None:
        self.namespace = namespace

    @classmethod
    def create(cls, namespace: str) -> Release:
        """Creates a namespace that enforces the `restricted` Pod Security Standard."""
        run("kubectl", "create", "namespace", namespace)
        levels = (f"pod-security.kubernetes.io/{mode}=restricted" for mode in ("enforce", "warn"))
        run("kubectl", "label", "namespace", namespace, *levels)
        return cls(namespace)

    def kubectl(self, *arguments: str, stdin: bytes = b"") -> str:
        return run("kubectl", "--namespace", self.namespace, *arguments, stdin=stdin)

    def helm(self, command: str, values: dict[str, Any], *options: str) -> str:
        """Runs `helm <command>` on the chart, and passes `values` on standard input."""
        arguments = ("tallykeep", CHART, "--namespace", self.namespace, "--values=-", *options)
        return run("helm", command, *arguments, stdin=json.dumps(values).encode())

    def apply_strictly(self, values: dict[str, Any]) -> None:
        """Validates the chart's manifests with a server-side dry run of `kubectl apply`."""
        options = ("--dry-run=server", "--validate=strict", "--warnings-as-errors")
        self.kubectl("apply", *options, "-f-", stdin=self.helm("template", values).encode())

    def uninstall(self) -> None:
        run("helm", "uninstall", "tallykeep", "--namespace", self.namespace, "--wait")

    def get(self, *what: str) -> Any:
        return json.loads(self.kubectl("get", *what, "--output=json"))

    def ready_pods(self) -> list[str]:
        """Returns the names of the ready pods, excluding any that are being deleted."""
        return [
            pod["metadata"]["name"]
            for pod in self.get("pods")["items"]
            if "deletionTimestamp" not in pod["metadata"]
            and any(it["ready"] for it in pod["status"].get("containerStatuses", []))
        ]

    def settings(self) -> Any:
        """Returns the settings that are in force in the first pod."""
        command = "tallykeep config check /etc/tallykeep/node.toml --json"
        return json.loads(self.kubectl("exec", "tallykeep-1", "--", *command.split()))
