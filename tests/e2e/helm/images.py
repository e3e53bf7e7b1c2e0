"""Builds the container images as tar files, because the test cluster has no registry."""

from __future__ import annotations

import os
import re
import shutil
from pathlib import Path

from commands import TALLYKEEP, run
from tallykeep_testing import ROOT

PAUSE = "registry.example/pause:1"
# The Kubernetes guide installs the chart's default image tag, and then upgrades to a newer tag.
OLD_TAG = re.findall(r"appVersion: (\S+)", (ROOT / "cluster/helm/Chart.yaml").read_text())[0]
NEW_TAG = re.findall(r"image\.tag=(\S+)", (ROOT / "docs/operations/kubernetes.md").read_text())[0]
OLD_BIN = os.environ.get("TALLYKEEP_OLD_BIN")


def build_all(folder: Path) -> list[Path]:
    """Builds the pause image and the old and new tallykeep images, and returns their tar files.

    The new image contains the binary under test. The old image contains TALLYKEEP_OLD_BIN if that
    is set. Otherwise it contains the binary under test, restricted to version 5 of the Raft command
    format, so that the upgrade still has to activate a newer version."""
    assert OLD_TAG != NEW_TAG, "the page must upgrade to another version"
    folder.mkdir()
    older = [] if OLD_BIN else ["--config.env=TALLYKEEP__VERSION_MAX=5"]
    return [
        build_pause(folder / "pause"),
        build_tallykeep(folder / "old", OLD_BIN or TALLYKEEP, OLD_TAG, *older),
        build_tallykeep(folder / "new", TALLYKEEP, NEW_TAG),
    ]


def build_tallykeep(layout: Path, program: str | Path, tag: str, *options: str) -> Path:
    run("env", f"TALLYKEEP_BIN={program}", ROOT / "scripts/package.sh", "image")
    version = run(program, "--version").split()[1]
    layout.mkdir()
    run("tar", "-C", layout, "-xf", ROOT / f"target/package/tallykeep-{version}-oci.tar")
    built = f"--image={layout}:tallykeep:{version}"
    run("umoci", "config", built, f"--tag=registry.example/tallykeep:{tag}", *options)
    run("umoci", "remove", built)
    return pack(layout)


def build_pause(layout: Path) -> Path:
    """Builds the pause image. Kubernetes runs it in every pod to keep the namespaces alive."""
    program, layer = Path(shutil.which("catatonit")), layout.with_name("layer.tar")
    run("tar", "-C", program.parent, "-cf", layer, program.name)
    image = f"--image={layout}:{PAUSE}"
    run("umoci", "init", f"--layout={layout}")
    run("umoci", "new", image)
    run("umoci", "raw", "add-layer", image, layer)
    run("umoci", "config", image, "--config.entrypoint=/catatonit", "--config.cmd=-P")
    return pack(layout)


def pack(layout: Path) -> Path:
    archive = layout.with_suffix(".tar")
    run("tar", "-C", layout, "-cf", archive, ".")
    return archive
