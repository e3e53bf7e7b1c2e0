"""Tests the Dockerfile and the Compose file with the commands of docs/operations/package.md.

The test runs a real Docker daemon. No registry is reachable, so a locally built Debian image
replaces both base images. The Dockerfile's build stage copies the binary under test instead of
compiling it."""

from __future__ import annotations

import json
import os
import re
import shutil
from pathlib import Path

import pytest

from commands import TALLYKEEP, run, succeeds, wait_until
from page import Page
from sandbox import Sandbox
from tallykeep_testing import ROOT

COMPOSE = "docker compose -f cluster/docker/compose.yaml"

# A wrapper for runc that removes the cgroup settings from a container's configuration. Cgroups
# cannot be created in the sandbox.
RUNTIME = """#!/usr/bin/env python3
import json, os, pathlib, sys
if "--bundle" in sys.argv:
    file = pathlib.Path(sys.argv[sys.argv.index("--bundle") + 1], "config.json")
    config = json.loads(file.read_text())
    for key in ("cgroupsPath", "resources"):
        config["linux"].pop(key, None)
    file.write_text(json.dumps(config))
os.execv("{runc}", sys.argv)
"""


@pytest.fixture
def engine(sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch) -> None:
    runtime = sandbox.write("docker/bin/runc", RUNTIME.format(runc=sandbox.runc))
    runtime.chmod(0o755)
    plugins = sandbox.state / ".docker/cli-plugins"
    plugins.mkdir(parents=True)
    (plugins / "docker-compose").symlink_to(shutil.which("docker-compose"))
    monkeypatch.setenv("DOCKER_HOST", f"unix://{sandbox.state}/docker/socket")
    monkeypatch.setenv("DOCKER_BUILDKIT", "1")
    # Disable Docker's firewall rules, because they would drop the packets of Kubernetes pods.
    config = {
        "data-root": f"{sandbox.state}/docker/data",
        "deprecated-key-path": f"{sandbox.state}/docker/key.json",
        "hosts": [os.environ["DOCKER_HOST"]],
        "iptables": False,
    }
    file = sandbox.write("docker/daemon.json", json.dumps(config))
    enter = sandbox.hold_mounts("docker", "/run", "/opt")
    path = f"PATH={runtime.parent}:{os.environ['PATH']}"
    sandbox.start("dockerd", *enter, "env", path, "dockerd", f"--config-file={file}")
    wait_until("Docker is ready", lambda: succeeds("docker", "info"))


def create_base_images(folder: Path) -> None:
    builder, base = re.findall(r"(?m)^FROM (\S+)", (ROOT / "cluster/docker/Dockerfile").read_text())
    root = shutil.copy(os.environ["DEBIAN_ROOT"], folder / "root.tar")
    # Copy non-system libraries into the image, because a debug build may link conda-forge's
    # RocksDB.
    for library in re.findall(r"=> (/(?!lib|usr/lib)\S+)", run("env", "-i", "ldd", TALLYKEEP)):
        run("tar", "--append", "--dereference", "-f", root, library)
    run("docker", "import", root, "minimal")
    os.remove(root)
    # Create stand-ins for the Dockerfile's two base images. Each `change` lets apt-get succeed
    # without a network.
    for name, change in [
        (base, "rm /etc/apt/sources.list"),
        (builder, "ln -sf /bin/true /usr/bin/apt-get"),
    ]:
        run("docker", "build", "--tag", name, "-", stdin=f"FROM minimal\nRUN {change}".encode())


def replace_compiler(clone: Path) -> None:
    shutil.copy(TALLYKEEP, clone / "compiled")
    script = clone / "scripts/cargo.sh"
    script.parent.mkdir()
    script.write_text("#!/bin/sh\ninstall -D compiled target/release/tallykeep\n")
    script.chmod(0o755)


@pytest.mark.usefixtures("engine")
def test_docker_image_builds_and_compose_runs_a_cluster(tmp_path: Path) -> None:
    page = Page("docs/operations/package.md", tmp_path)
    create_base_images(tmp_path)
    replace_compiler(tmp_path)

    # Omit the command `scripts/package.sh image`, which test_manual.py already covers.
    page.run("docker build", {"scripts/package.sh image": ""})
    (image,) = re.findall(r"-t (\S+)", page.find("docker build"))
    assert run("docker", "run", "--rm", image, "--version") == run(TALLYKEEP, "--version")

    # The documented command uses `--wait`, so it returns only when all containers are healthy.
    assert "Pulling" not in page.run("docker compose")
    assert "can lose a node" in page.shell("tallykeep status")
    page.shell("tallykeep policy put login 5/1m --endpoint http://127.0.0.1:7001")
    page.shell(f"{COMPOSE} stop")
    assert page.shell(f"{COMPOSE} ps --all --format '{{{{.ExitCode}}}}'").split() == ["0"] * 3

    page.shell(f"{COMPOSE} down")
    page.run("docker compose")
    assert "login" in page.shell("tallykeep policy list --endpoint http://127.0.0.1:7003")
    page.shell(f"{COMPOSE} down --volumes")
