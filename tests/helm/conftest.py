"""A Kubernetes control plane for all tests, and a namespace for each.

scripts/suite.sh runs pytest in its own network, mount and process namespaces. So fixed ports are
free, and no process outlives the tests.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import count
from pathlib import Path

import pytest

import kubelet
from release import Release, run, succeeds, wait_for

numbers = count(1)


@pytest.fixture(scope="session")
def control_plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """etcd, the API server, and the controllers that turn a StatefulSet into pods and claims."""
    assert os.getpid() == 1, "this changes the network and /etc/hosts: use scripts/suite.sh helm"
    folder = tmp_path_factory.mktemp("kubernetes")
    kubelet.create_network(folder)
    (folder / "tokens").write_text("secret,admin,admin,system:masters\n")
    # Any private key can sign the tokens of service accounts.
    run(kubelet.TALLYKEEP, "certs", "init", folder, "--cluster=unused", "--node=1=unused")
    os.environ |= {"HOME": str(folder), "KUBECONFIG": str(folder / "kubeconfig")}
    for arguments in (
        "set-cluster test --server=https://127.0.0.1:6443 --insecure-skip-tls-verify",
        "set-credentials admin --token=secret",
        "set-context test --cluster=test --user=admin",
        "use-context test",
    ):
        run("kubectl", "config", *arguments.split())

    with ExitStack() as stack:

        def start(command: str) -> subprocess.Popen[bytes]:
            arguments = command.split()
            log = stack.enter_context(open(folder / f"{arguments[0]}.log", "w"))
            process = subprocess.Popen(arguments, cwd=folder, stdout=log, stderr=log)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        start("etcd --data-dir=etcd")
        server = start(f"""kube-apiserver --etcd-servers=http://127.0.0.1:2379 --cert-dir=.
            --advertise-address={kubelet.BRIDGE_ADDRESS} --service-cluster-ip-range=10.96.0.0/16
            --token-auth-file=tokens --service-account-issuer=test
            --service-account-key-file=ca.crt --service-account-signing-key-file=ca.key""")
        wait_for(lambda: server.poll() or succeeds("kubectl", "get", "--raw=/readyz"))
        assert server.poll() is None, (folder / "kube-apiserver.log").read_text()
        start("""kube-controller-manager --kubeconfig=kubeconfig --secure-port=0
            --leader-elect=false --controllers=statefulset,serviceaccount,garbagecollector""")
        yield


@pytest.fixture
def release(control_plane: None, tmp_path: Path) -> Release:
    """A release that is not installed yet, in an empty namespace."""
    return Release(f"test-{next(numbers)}", tmp_path)
