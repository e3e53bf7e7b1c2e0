"""A real Kubernetes in the sandbox: a control plane, three machines, kube-proxy, DNS and volumes.

Each machine is a kubelet and a containerd in a mount namespace. The machines share the sandbox's
network. Nothing is hardened, and no network plugin enforces NetworkPolicies.
"""

from __future__ import annotations

import json
import os
from pathlib import Path

import images
from commands import run, succeeds, wait_until
from sandbox import ADDRESS, Sandbox

MACHINES = (1, 2, 3)
# Create plenty of volumes, because none is reused after its PersistentVolumeClaim is deleted.
VOLUMES = 40


def start(sandbox: Sandbox) -> None:
    """Starts Kubernetes, points `kubectl` and `helm` at it, and waits until pods can run."""
    archives = images.build_all(sandbox.state / "images")
    start_control_plane(sandbox)
    for number in MACHINES:
        start_machine(sandbox, number, archives)
    start_services(sandbox)
    create_volumes(sandbox)
    nodes = [f"node/machine{number}" for number in MACHINES]
    wait_until(
        "all machines are ready",
        lambda: succeeds("kubectl", "wait", "--for=condition=Ready", *nodes),
    )


def start_control_plane(sandbox: Sandbox) -> None:
    def start(command: str) -> None:
        sandbox.start(command.split()[0], *command.split())

    os.environ["KUBECONFIG"] = str(sandbox.state / "kubeconfig")
    for arguments in (
        f"set-cluster test --server=https://{ADDRESS}:6443 --insecure-skip-tls-verify",
        "set-credentials admin --token=secret",
        "set-context test --cluster=test --user=admin",
        "use-context test",
    ):
        run("kubectl", "config", *arguments.split())
    sandbox.write("tokens", "secret,admin,admin,system:masters\n")
    sandbox.write("accounts.key", run("openssl", "genrsa"))

    start("etcd --data-dir=etcd")
    start(f"""kube-apiserver --etcd-servers=http://127.0.0.1:2379 --cert-dir=certs
        --advertise-address={ADDRESS} --service-cluster-ip-range=10.96.0.0/16
        --kubelet-preferred-address-types=InternalIP --token-auth-file=tokens
        --service-account-issuer=test --service-account-key-file=accounts.key
        --service-account-signing-key-file=accounts.key""")
    wait_until("the API server is ready", lambda: succeeds("kubectl", "get", "--raw=/readyz"))
    common = "--kubeconfig=kubeconfig --leader-elect=false --secure-port=0"
    start(f"kube-scheduler {common}")
    start(f"""kube-controller-manager {common} --service-account-private-key-file=accounts.key
        --flex-volume-plugin-dir=flex""")


def start_machine(sandbox: Sandbox, number: int, archives: list[Path]) -> None:
    name = f"machine{number}"
    folder = sandbox.state / name
    addresses = {
        "type": "host-local",
        "subnet": f"10.244.{number}.0/24",
        "routes": [{"dst": "0.0.0.0/0"}],
    }
    network = {
        "cniVersion": "0.4.0",
        "name": "pods",
        "plugins": [{"type": "ptp", "ipam": addresses}],
    }
    sandbox.write(f"{name}/cni/pods.conflist", json.dumps(network))
    containerd_config = f"""
        version = 2
        root = "{folder}/containerd"
        disabled_plugins = ["io.containerd.internal.v1.opt"]
        [plugins."io.containerd.grpc.v1.cri"]
        sandbox_image = "{images.PAUSE}"
        disable_cgroup = true
        disable_apparmor = true
        restrict_oom_score_adj = true
        cni.bin_dir = "{os.environ["CNI_PATH"]}"
        cni.conf_dir = "{folder}/cni"
        containerd.runtimes.runc.runtime_type = "io.containerd.runc.v2"
        containerd.runtimes.runc.options.BinaryName = "{sandbox.runc}"
        """
    kubelet_config = {
        "kind": "KubeletConfiguration",
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "port": 10260 + number,
        "healthzPort": 0,
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "clusterDNS": [ADDRESS],
        "clusterDomain": "cluster.local",
        "resolvConf": "",
        "volumePluginDir": f"{folder}/flex",
        # Let the kubelet run without cgroups and other privileges, which the sandbox lacks.
        "featureGates": {"KubeletInUserNamespace": True},
        "cgroupsPerQOS": False,
        "enforceNodeAllocatable": [],
        "oomScoreAdj": 0,
        "makeIPTablesUtilChains": False,
        # Ignore the real machine's swap and disks.
        "failSwapOn": False,
        "evictionHard": {"memory.available": "100Mi"},
        "imageGCHighThresholdPercent": 100,
        "localStorageCapacityIsolation": False,
    }

    # containerd and the kubelet write to fixed paths, so each machine gets private mounts.
    machine = sandbox.hold_mounts(name, "/run", "/var/lib", "/var/log")
    config = sandbox.write(f"{name}/containerd.toml", containerd_config)
    sandbox.start(f"{name}-containerd", *machine, "containerd", f"--config={config}")
    wait_until("containerd is ready", lambda: succeeds(*machine, "ctr", "version"))
    for archive in archives:
        run(*machine, "ctr", "--namespace=k8s.io", "images", "import", archive)
    config = sandbox.write(f"{name}/kubelet.json", json.dumps(kubelet_config))
    options = (
        f"--kubeconfig={os.environ['KUBECONFIG']} --hostname-override={name} --node-ip={ADDRESS}"
    )
    sandbox.start(f"{name}-kubelet", *machine, "kubelet", f"--config={config}", *options.split())


def start_services(sandbox: Sandbox) -> None:
    """Starts kube-proxy and CoreDNS, so that pods and tests can reach Kubernetes Services."""
    # The zero values stop kube-proxy from changing the host's kernel settings.
    options = """--kubeconfig=kubeconfig --proxy-mode=nftables --hostname-override=machine1
        --oom-score-adj=0 --conntrack-max-per-core=0 --conntrack-tcp-timeout-established=0
        --conntrack-tcp-timeout-close-wait=0"""
    sandbox.start("kube-proxy", "kube-proxy", *options.split())
    # Responses are cached for 30 seconds, as in a cluster that kubeadm sets up.
    corefile = """.:53 {
        errors
        kubernetes cluster.local {
            kubeconfig kubeconfig test
            ttl 30
        }
        cache 30
    }"""
    sandbox.write("Corefile", corefile)
    sandbox.start("coredns", "coredns")


def create_volumes(sandbox: Sandbox) -> None:
    """Creates the default storage class, with volumes that any machine can mount."""
    is_default = {"storageclass.kubernetes.io/is-default-class": "true"}
    storage_class = {
        "kind": "StorageClass",
        "apiVersion": "storage.k8s.io/v1",
        "metadata": {"name": "local", "annotations": is_default},
        "provisioner": "kubernetes.io/no-provisioner",
    }
    any_machine = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}

    def create_volume(number: int) -> dict[str, object]:
        folder = sandbox.state / f"volumes/{number}"
        (folder / "lost+found").mkdir(parents=True)
        return {
            "kind": "PersistentVolume",
            "apiVersion": "v1",
            "metadata": {"name": f"volume{number}"},
            "spec": {
                "storageClassName": "local",
                "capacity": {"storage": "20Gi"},
                "accessModes": ["ReadWriteOncePod"],
                "local": {"path": str(folder)},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [any_machine]}},
            },
        }

    objects = [storage_class, *map(create_volume, range(VOLUMES))]
    run("kubectl", "create", "-f-", stdin="\n".join(map(json.dumps, objects)).encode())
