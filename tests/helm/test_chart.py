"""The chart, as docs/operations/kubernetes.md uses it."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from kubelet import TALLYKEEP, Pod, running
from release import CHART, CommandError, Release, run, wait_for

REQUIRED = {
    "cluster": "prod",
    "image": {"repository": "registry.example:5000/tallykeep"},
    "tls": {"caSecret": "tallykeep-ca"},
}

# Takes the other branch of each condition in the templates.
UNUSUAL = REQUIRED | {
    "replicas": 1,
    "image": {"repository": "tallykeep", "tag": "1", "pullPolicy": "Never"},
    "imagePullSecrets": [{"name": "registry"}],
    "tls": {"certificatesSecret": "certificates"},
    "operatorSha256": ["0" * 64],
    "settings": {"backups": None},
    "envSecret": "bucket",
    "extraEnv": [{"name": "TALLYKEEP_LOG", "value": "warn"}],
    "extraVolumes": [{"name": "wrangler", "configMap": {"name": "wrangler"}}],
    "extraVolumeMounts": [{"name": "wrangler", "mountPath": "/etc/wrangler"}],
    "maintenance": True,
    "persistence": {"size": "1Ti", "storageClass": "fast", "accessMode": "ReadWriteOnce"},
    "service": {"type": "LoadBalancer", "annotations": {"a": "b"}},
    "podAntiAffinity": "preferred",
    "nodeSelector": {"a": "b"},
    "tolerations": [{"operator": "Exists"}],
    "priorityClassName": "high",
    "podAnnotations": {"a": "b"},
}


def create_ca(release: Release) -> None:
    certs = release.folder / "certs"
    if not certs.exists():
        run(TALLYKEEP, "certs", "init", certs, "--cluster=prod")
    release.create_secret("tallykeep-ca", certs / "ca.crt", certs / "ca.key")


def operator_token(release: Release) -> str:
    return release.secret("tallykeep-operator")["token"]


def client(release: Release, token: str, command: str) -> str:
    """Runs a command of tallykeep outside the pods, against the service."""
    endpoint = f"--endpoint=https://tallykeep.{release.namespace}.svc:7001"
    ca = f"--ca={release.folder}/certs/ca.crt"
    return run(TALLYKEEP, *command.split(), endpoint, ca, f"--token={token}")


def settings(pod: Pod) -> Any:
    return json.loads(pod.exec("tallykeep config check /etc/tallykeep/node.toml --json"))


def apply_strictly(release: Release, values: dict[str, Any]) -> None:
    options = ("--dry-run=server", "--validate=strict", "--warnings-as-errors")
    release.kubectl("apply", *options, "-f-", stdin=release.helm("template", values).encode())


@pytest.mark.parametrize("values", [REQUIRED, UNUSUAL], ids=["required", "unusual"])
def test_manifests_are_valid_and_restricted(release: Release, values: dict[str, Any]) -> None:
    run("helm", "lint", "--strict", CHART, "--values=-", stdin=json.dumps(values).encode())
    apply_strictly(release, values)
    with pytest.raises(CommandError, match="would violate PodSecurity"):
        apply_strictly(release, values | {"podSecurityContext": {"runAsUser": 0}})
    with pytest.raises(CommandError, match="unknown field"):
        apply_strictly(release, values | {"resources": {"limit": {}}})


def test_the_default_image_has_the_programs_version() -> None:
    version = run(TALLYKEEP, "--version").split()[1]
    assert f"appVersion: {version}\n" in run("helm", "show", "chart", CHART)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"cluster": ""}, "set cluster"),
        ({"cluster": "not a name"}, "/cluster"),
        ({"image": {"repository": ""}}, "set image.repository"),
        ({"image": {"repository": "tallykeep:1"}}, "/image/repository"),
        ({"replicas": 2}, "/replicas"),
        ({"replicaCount": 3}, "replicaCount"),
        ({"tls": {}}, "set either"),
        ({"tls": {"caSecret": "a", "certificatesSecret": "b"}}, "set either"),
        ({"operatorSha256": ["tk_operator_00"]}, "/operatorSha256/0"),
        ({"settings": {"insecure": True}}, "/settings/insecure"),
        ({"settings": {"backups": {"url": "/backups"}}}, "/settings/backups/url"),
        ({"persistence": {"size": "20GB"}}, "/persistence/size"),
    ],
)
def test_bad_values_are_rejected(values: dict[str, Any], message: str) -> None:
    with pytest.raises(CommandError, match=message):
        run("helm", "template", CHART, "--values=-", stdin=json.dumps(REQUIRED | values).encode())


def test_token_and_data_outlive_upgrade_and_uninstall(release: Release) -> None:
    create_ca(release)
    notes = release.helm("install", REQUIRED)
    assert f"https://tallykeep.{release.namespace}.svc:7001" in notes
    token = operator_token(release)
    with running(release) as pods:
        client(release, token, "policy put login 5/1m")
        with pytest.raises(CommandError, match="401"):
            client(release, "tk_operator_" + "0" * 64, "policy list")
        pods[0].exec("tallykeep status --wait-ready 60s --token-file /dev/stdin", token.encode())

    more = {"storage": {"block_cache_bytes": 1 << 29}, "telemetry": {"sampling_ratio": 0.5}}
    release.helm("upgrade", REQUIRED | {"settings": more | {"allowed_hosts": ["tally.example"]}})
    assert operator_token(release) == token
    # A rolling update would wait for a kubelet's reports.
    release.kubectl("delete", "pods", "--all")
    in_force = settings(Pod(release, release.pods()[0]))
    assert all(more[table].items() <= in_force[table].items() for table in more)
    assert {"tally.example", "tallykeep"} < set(in_force["allowed_hosts"])

    release.uninstall()
    release.helm("install", REQUIRED)
    with running(release):
        assert "login" in client(release, token, "policy list")


def test_members_and_name_cannot_change(release: Release) -> None:
    release.helm("install", REQUIRED)
    release.pods()
    with pytest.raises(CommandError, match="replicas cannot change from 3 to 1"):
        release.helm("upgrade", REQUIRED | {"replicas": 1})
    with pytest.raises(CommandError, match="updates to statefulset spec .* are forbidden"):
        apply_strictly(release, REQUIRED | {"replicas": 1})
    release.uninstall()
    with pytest.raises(CommandError, match="cluster cannot change from prod to other"):
        release.helm("install", REQUIRED | {"cluster": "other"})


def test_own_certificates_token_and_environment(release: Release, tmp_path: Path) -> None:
    certs, domain = tmp_path / "certs", f"{release.namespace}.svc"
    nodes = (f"--node={n}=tallykeep-{n}.tallykeep-peers.{domain},tallykeep.{domain}" for n in "123")
    run(TALLYKEEP, "certs", "init", certs, "--cluster=prod", *nodes)
    release.create_secret("certificates", certs / "ca.crt", *certs.glob("node*"))
    release.kubectl(
        "create", "secret", "generic", "more", "--from-literal=TALLYKEEP__VERSION_MAX=1"
    )
    printed = run(TALLYKEEP, "tokens", "operator", tmp_path / "token")
    values = {
        "tls": {"certificatesSecret": "certificates"},
        "operatorSha256": re.findall(r'"(\w{64})"', printed),
        "envSecret": "more",
        "settings": {"backups": None},
    }
    release.helm("install", REQUIRED | values)
    assert "operator" not in release.kubectl("get", "secrets")
    with running(release) as pods:
        client(release, (tmp_path / "token").read_text().strip(), "policy put login 5/1m")
        in_force = settings(pods[0])
        assert (in_force["version_max"], in_force.get("backups")) == (1, None)


def test_a_scheduled_backup_restores_into_another_namespace(release: Release) -> None:
    create_ca(release)
    release.helm("install", REQUIRED | {"replicas": 1, "settings": {"backups": {"interval": "1s"}}})
    with running(release) as (pod,):

        def backups() -> set[Path]:
            files = pod.volumes["data"].glob("backups/*.tar")
            return {file for file in files if not Path(f"{file}.partial").exists()}

        client(release, operator_token(release), "policy put login 5/1m")
        # The next backup may have begun before the policy.
        earlier = backups()
        wait_for(lambda: len(backups() - earlier) >= 2)
    copied = pod.volumes["data"] / "backups"

    new = Release(f"{release.namespace}-restored", release.folder)
    create_ca(new)
    new.helm("install", REQUIRED | {"maintenance": True})
    for pod in (Pod(new, pod) for pod in new.pods()):
        assert pod.command == ["sleep", "infinity"]
        run("cp", "-a", str(copied), str(pod.volumes["data"] / "restore"))
        restore = "tallykeep restore /var/lib/tallykeep/restore --successor"
        pod.exec(f"{restore} --config /etc/tallykeep/node.toml")
    new.helm("upgrade", REQUIRED)
    new.kubectl("delete", "pods", "--all")
    with running(new):
        assert "login" in client(new, operator_token(new), "policy list")
