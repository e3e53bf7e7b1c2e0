"""Prevents Kubernetes and Docker from changing the host that runs the tests.

scripts/suite.sh runs pytest in new Linux namespaces, which isolate ports, firewall rules, processes
and mounts. Cgroups and most sysctls are still shared with the host, so this module mounts them
read-only. As a result, containers cannot create cgroups, and run without memory or CPU limits."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

from commands import run, wait_until

# The only address of the sandbox, besides loopback. Pods reach it too.
ADDRESS = "10.0.0.1"

# The kubelet requires these sysctl values. The sandbox fakes them with plain files, to avoid
# changing the host's settings.
FAKE_SYSCTLS = {
    "kernel/keys/root_maxbytes": 25_000_000,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
}


class Sandbox:
    """The isolated environment in which the servers run.

    The servers keep their files in `state`, a tmpfs directory. Their output goes to the directory
    `logs`, and is kept after the tests."""

    def __init__(self, folder: Path) -> None:
        is_isolated = os.getppid() == 1 and len(run("ip", "-o", "addr").splitlines()) == 0
        assert is_isolated, "this changes the network and the mounts: use scripts/suite.sh helm"
        self.state, self.logs = folder / "state", folder / "logs"
        self.logs.mkdir()
        self.state.mkdir()
        run("mount", "-t", "tmpfs", "none", self.state)
        os.environ["HOME"] = str(self.state)
        self._protect_sysctls()
        protect_cgroups()
        self._create_network()
        # Wrap runc to add `--rootless=true`, so that it tolerates the read-only cgroups.
        self.runc = self.write(
            "runc", f'#!/bin/sh\nexec {shutil.which("runc")} --rootless=true "$@"\n'
        )
        self.runc.chmod(0o755)

    def write(self, name: str, text: str) -> Path:
        """Creates a file below `state`."""
        file = self.state / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        return file

    def start(self, name: str, *command: str | Path) -> subprocess.Popen[bytes]:
        """Starts a server in the `state` directory. The server is killed when pytest exits."""
        with open(self.logs / f"{name}.log", "w") as log:
            return subprocess.Popen(command, cwd=self.state, stdout=log, stderr=log)

    def hold_mounts(self, name: str, *folders: str) -> list[str]:
        """Creates a mount namespace, and mounts an empty tmpfs on each of `folders`.

        Returns a command prefix that runs a program in the namespace."""
        holder = self.start(name, "unshare", "--mount", "sleep", "infinity")
        wait_until(
            "the namespace exists",
            lambda: Path(f"/proc/{holder.pid}/comm").read_text() == "sleep\n",
        )
        enter = ["nsenter", "--mount", f"--target={holder.pid}"]
        for folder in folders:
            run(*enter, "mount", "-t", "tmpfs", "none", folder)
        # Share the mounts, so that volumes mounted later propagate into the containers.
        run(*enter, "mount", "--make-rshared", "/")
        return enter

    def _protect_sysctls(self) -> None:
        for path in ("/proc/sys", "/proc/sys/net"):
            run("mount", "--bind", path, path)
        make_read_only("/proc/sys")
        for name, value in FAKE_SYSCTLS.items():
            run("mount", "--bind", self.write(f"sysctl/{name}", f"{value}\n"), f"/proc/sys/{name}")

    def _create_network(self) -> None:
        # Kubernetes Service addresses are unreachable without a default route. The route's gateway
        # need not exist, because kube-proxy's rules redirect the packets to a pod.
        commands = f"""link set lo up
            link add eth0 up type veth peer name eth1
            link set eth1 up
            address add {ADDRESS}/24 dev eth0
            route add default via 10.0.0.2
            """
        run("ip", "-batch", "-", stdin=commands.encode())
        resolver = f"nameserver {ADDRESS}\nsearch cluster.local\noptions ndots:5\n"
        run("mount", "--bind", self.write("resolv.conf", resolver), "/etc/resolv.conf")


def make_read_only(path: str | Path) -> None:
    """Remounts a path read-only. The `bind` option confines the change to this namespace."""
    run("mount", "-o", "remount,bind,ro", path)


def protect_cgroups() -> None:
    """Replaces /sys with a read-only mount that shows the sandbox's network devices and cgroups."""
    run("umount", "--recursive", "--lazy", "/sys")
    run("mount", "-t", "sysfs", "none", "/sys")
    make_read_only("/sys")
    root = Path("/sys/fs/cgroup")
    listed = [line.split(":")[1] for line in Path("/proc/self/cgroup").read_text().splitlines()]
    version_1 = [name for name in listed if name and not name.startswith("name=")]
    if version_1:
        run("mount", "-t", "tmpfs", "none", root)
    else:
        run("mount", "-t", "cgroup2", "none", root)
    for name in version_1:
        (root / name).mkdir()
        run("mount", "-t", "cgroup", "-o", name, "none", root / name)
        make_read_only(root / name)
    make_read_only(root)
