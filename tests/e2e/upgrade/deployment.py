"""An installed cluster whose nodes can run either release, and the operator's procedures."""

import json
import os
import shutil
import ssl
import subprocess
import urllib.error
import urllib.request
from pathlib import Path
from signal import SIGKILL, SIGTERM

from tallykeep_testing import BINARY, ROOT
from tallykeep_testing.installed import InstalledCluster
from tallykeep_testing.processes import run_program
from tallykeep_testing.wait import wait_for

TIMEOUT_S = 120
POLL_S = 0.25


class Release:
    def __init__(self, program, sources):
        self.program = program
        self.clients = sources / "clients"
        self.number = run_program([program, "--version"]).split()[1]
        self.settings = {"TALLYKEEP_BIN": program}

    def run(self, line, environment, codes=(0,)):
        """Runs a command that must exit with one of `codes`, and returns the finished process."""
        result = subprocess.run(
            [self.program, *line.split()],
            env=os.environ | environment,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )
        assert result.returncode in codes, f"{self.number}: {line}: {result.stdout}{result.stderr}"
        return result


OLD = Release(os.environ["TALLYKEEP_OLD_BIN"], Path(os.environ["TALLYKEEP_OLD_SOURCES"]))
NEW = Release(BINARY, ROOT)


class Deployment:
    """Operates `cluster`, which the old release has installed."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.folder = cluster.folder
        self.releases = dict.fromkeys(cluster.ids, OLD)
        self._token = (self.folder / "operator.token").read_text().strip()
        self._tls = ssl.create_default_context(cafile=cluster.ca)
        self.old_version = self.describe(1)["version"]
        self._pin = f"version_max = {self.old_version}\n"

    def run(self, release, line, codes=(0,), node=None):
        """Runs a command as the operator. It contacts `node`, or else any node."""
        endpoints = self.cluster.endpoints
        access = {
            "TALLYKEEP_ENDPOINT": endpoints[node - 1] if node else ",".join(endpoints),
            "TALLYKEEP_CA": str(self.cluster.ca),
            "TALLYKEEP_TOKEN": self._token,
        }
        return release.run(line, access, codes)

    def fetch(self, node, path, method="GET", body=None, headers=None):
        headers = {"Authorization": f"Bearer {self._token}"} | (headers or {})
        url = self.cluster.endpoints[node - 1] + path
        data = body and json.dumps(body).encode()
        request = urllib.request.Request(url, data, headers=headers, method=method)
        with urllib.request.urlopen(request, timeout=TIMEOUT_S, context=self._tls) as response:
            return response.read().decode()

    def post(self, node, path, body, headers):
        """Returns the status of a request that may fail."""
        try:
            self.fetch(node, path, "POST", body, headers)
        except urllib.error.HTTPError as error:
            return error.code
        return 200

    def describe(self, node):
        return json.loads(self.fetch(node, "/admin/cluster"))

    def read_versions(self):
        """Returns the command versions that are active on the nodes."""
        return {self.describe(node)["version"] for node in self.releases}

    def read_status(self, release):
        return json.loads(self.run(release, "status --json --wait-ready 60s").stdout)

    def read_log(self, node):
        return (self.folder / f"{node}/lib/tallykeep.log").read_text()

    def config(self, node):
        return self.folder / f"{node}/etc/node.toml"

    def set_version_max(self, node):
        self.config(node).write_text(self._pin + self.config(node).read_text())

    def remove_version_max(self, node):
        self.config(node).write_text(self.config(node).read_text().removeprefix(self._pin))

    def stop(self, node, signal=SIGTERM):
        wait_for(
            "the cluster can lose a node",
            lambda: self.read_status(self.releases[node])["canLoseNode"],
            interval_s=POLL_S,
        )
        self.cluster.signal(node, signal)

    def start(self, node, release):
        print(f"Starting node {node} with {release.number}.")
        InstalledCluster(self.folder, len(self.releases), release.settings).start(node)
        self.releases[node] = release
        assert self.describe(node)["release"] == release.number

    def rebuild(self, node):
        # A redaction purges the Raft logs, so that the leader must send a snapshot.
        self.run(OLD, f"log --type shop --action visit --user visitor-{node}")
        self.run(OLD, f"redact --user visitor-{node} --reason request --yes")
        self.stop(node)
        shutil.rmtree(self.folder / f"{node}/lib/data")
        offset = len(self.read_log(node))
        self.start(node, self.releases[node])
        wait_for(
            f"node {node} has installed a snapshot",
            lambda: "installed a snapshot" in self.read_log(node)[offset:],
        )

    def crash(self, node):
        """Kills a node, and starts it again once the others have a leader."""
        self.stop(node, SIGKILL)
        self.cluster.leader()
        self.start(node, self.releases[node])

    def assert_equal_state(self):
        def read_hashes():
            states = [json.loads(self.fetch(node, "/admin/hash")) for node in self.releases]
            is_settled = len({state["applied"] for state in states}) == 1
            return is_settled and {state["hash"] for state in states}

        hashes = wait_for("all nodes have applied the same entries", read_hashes, interval_s=POLL_S)
        assert len(hashes) == 1, "the nodes have different states"
