"""Stands in for the kubelet and for DNS: runs the pods that the API server has.

A container gets its pod's command, environment, volumes and user, a read-only root, and its own
network namespace. Its image is this machine's files with TALLYKEEP_BIN. Resource limits, fsGroup
and network policies do not apply, and no status is reported to the API server.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any
from urllib.request import HTTPSHandler, ProxyHandler, build_opener

from pyroute2 import IPRoute, netns

from release import Release, run, wait_for

TALLYKEEP = os.environ["TALLYKEEP_BIN"]
BRIDGE_ADDRESS = "10.0.0.254"
INDEX = "apps.kubernetes.io/pod-index"


def create_network(folder: Path) -> None:
    """Connects the network namespaces `pod1` to `pod3`, at 10.0.0.1 to 10.0.0.3, to this one."""
    (folder / "hosts").write_text("127.0.0.1 localhost\n")
    run("mount", "--bind", folder / "hosts", "/etc/hosts")
    run("mount", "-t", "tmpfs", "tmpfs", "/run")

    def bring_up(ip: IPRoute, name: str, address: str) -> None:
        ip.link("set", ifname="lo", state="up")
        ip.link("set", ifname=name, state="up")
        ip.addr("add", index=ip.link_lookup(ifname=name)[0], address=address, prefixlen=24)

    with IPRoute() as ip:
        ip.link("add", ifname="bridge", kind="bridge")
        bring_up(ip, "bridge", BRIDGE_ADDRESS)
        for index in (1, 2, 3):
            name = f"pod{index}"
            netns.create(name)
            ip.link("add", ifname=name, kind="veth", peer={"ifname": "eth0", "net_ns_fd": name})
            ip.link("set", ifname=name, state="up", master=ip.link_lookup(ifname="bridge")[0])
            with IPRoute(netns=name) as inside:
                bring_up(inside, "eth0", f"10.0.0.{index}")


class Pod:
    """A pod of the API server, with its volumes in the release's folder."""

    def __init__(self, release: Release, pod: Any) -> None:
        self.release = release
        self.metadata = pod["metadata"]
        self.labels = self.metadata["labels"]
        self.spec = pod["spec"]
        (self.container,) = self.spec["containers"]
        self.address = f"10.0.0.{self.labels[INDEX]}"
        self.volumes = {volume["name"]: self._volume(volume) for volume in self.spec["volumes"]}
        self.environment = self._environment()
        self.command = self.container.get("command", ["tallykeep"]) + self.container.get("args", [])

    def _field(self, reference: Any) -> str:
        """A label or an annotation, from a path such as `metadata.labels['a']`."""
        kind, key = re.findall(r"metadata\.(\w+)\['(.+)'\]", reference["fieldPath"])[0]
        return self.metadata[kind][key]

    def _volume(self, volume: Any) -> Path:
        folder = self.release.folder / self.release.namespace
        if claim := volume.get("persistentVolumeClaim"):
            folder /= claim["claimName"]
            (folder / "lost+found").mkdir(parents=True, exist_ok=True)
            return folder
        if source := volume.get("downwardAPI"):
            files = {item["path"]: self._field(item["fieldRef"]) for item in source["items"]}
        else:
            source = volume["secret"]
            files = self.release.secret(source["secretName"])
        folder = folder / self.metadata["name"] / volume["name"]
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        for name, text in files.items():
            (folder / name).write_text(text)
            (folder / name).chmod(source["defaultMode"])
        return folder

    def _environment(self) -> dict[str, str]:
        variables = {"PATH": "/image:/usr/bin:/bin"}
        variables["LD_LIBRARY_PATH"] = os.environ.get("LD_LIBRARY_PATH", "")
        for source in self.container.get("envFrom", []):
            variables |= self.release.secret(source["secretRef"]["name"])
        for variable in self.container["env"]:
            match variable:
                case {"value": text}:
                    value = re.sub(r"\$\((\w+)\)", lambda name: variables[name[1]], text)
                case {"valueFrom": {"secretKeyRef": {"name": name, "key": key}}}:
                    value = self.release.secret(name)[key]
                case {"valueFrom": {"fieldRef": reference}}:
                    value = self._field(reference)
                case _:
                    raise NotImplementedError(variable)
            variables[variable["name"]] = value
        return variables

    def _enter(self) -> list[str | Path]:
        """The command that runs its arguments in the container."""
        user = self.spec["securityContext"]
        command: list[str | Path] = ["nsenter", f"--net=/run/netns/pod{self.labels[INDEX]}"]
        command += ["bwrap", "--unshare-user", "--clearenv"]
        command += ["--uid", str(user["runAsUser"]), "--gid", str(user["runAsGroup"])]
        for path in Path("/").iterdir():
            if path.name not in ("dev", "etc", "run", "var"):
                command += ["--ro-bind-try", path, path]
        command += ["--dev", "/dev", "--ro-bind", TALLYKEEP, "/image/tallykeep"]
        for file in ("/etc/hosts", "/etc/ssl"):
            command += ["--ro-bind-try", file, file]
        for mount in self.container["volumeMounts"]:
            bind = "--ro-bind" if mount.get("readOnly") else "--bind"
            command += [bind, self.volumes[mount["name"]], mount["mountPath"]]
        for name, value in self.environment.items():
            command += ["--setenv", name, value]
        return [*command, "--remount-ro", "/"]

    def exec(self, command: str, stdin: bytes = b"") -> str:
        """Like `kubectl exec`."""
        return run(*self._enter(), *command.split(), stdin=stdin)

    @contextmanager
    def started(self) -> Iterator[subprocess.Popen[bytes]]:
        """Runs the container's command, and stops it with SIGTERM."""
        # bwrap forwards no signals, but reports the process.
        read, write = os.pipe()
        command = [*self._enter(), "--info-fd", str(write), *self.command]
        with subprocess.Popen(command, stdin=subprocess.DEVNULL, pass_fds=[write]) as bwrap:
            os.close(write)
            with open(read) as info:
                pid = json.load(info)["child-pid"]
            try:
                yield bwrap
            finally:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGTERM)

    def passes(self, probe: str) -> bool:
        """Like the kubelet, this trusts any certificate."""
        request = self.container[probe]["httpGet"]
        ports = {port["name"]: port["containerPort"] for port in self.container["ports"]}
        url = f"{request['scheme']}://{self.address}:{ports[request['port']]}{request['path']}"
        opener = build_opener(
            ProxyHandler({}), HTTPSHandler(context=ssl._create_unverified_context())
        )
        try:
            opener.open(url, timeout=5).close()
        except OSError:
            return False
        return True


def publish_names(release: Release, pods: list[Pod]) -> None:
    """Writes the names of the services to /etc/hosts. A cluster IP is that of the first pod."""
    lines = ["127.0.0.1 localhost"]
    for service in release.get("services")["items"]:
        name, spec = service["metadata"]["name"], service["spec"]
        domain = f"{name}.{release.namespace}.svc"
        selected = [pod for pod in pods if spec["selector"].items() <= pod.labels.items()]
        if spec["clusterIP"] != "None":
            lines.append(f"{selected[0].address} {domain} {domain}.cluster.local")
        elif spec.get("publishNotReadyAddresses"):
            named = (pod for pod in selected if pod.spec["subdomain"] == name)
            lines += (f"{pod.address} {pod.spec['hostname']}.{domain}" for pod in named)
    Path("/etc/hosts").write_text("\n".join(lines) + "\n")


@contextmanager
def running(release: Release) -> Iterator[list[Pod]]:
    """Starts the release's pods, waits until they pass all probes, and stops them at the end."""
    pods = [Pod(release, pod) for pod in release.pods()]
    publish_names(release, pods)
    with ExitStack() as stack:
        processes = [stack.enter_context(pod.started()) for pod in pods]

        def passes(pod: Pod, probe: str) -> bool:
            assert all(process.poll() is None for process in processes), "a container has exited"
            return pod.passes(probe)

        for pod in pods:
            for probe in ("startupProbe", "readinessProbe", "livenessProbe"):
                wait_for(partial(passes, pod, probe))
        yield pods
