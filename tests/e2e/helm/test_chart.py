"""Tests the chart's values and manifests. For tests with running pods, see test_manual.py."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from commands import TALLYKEEP, CommandError, run
from release import CHART, REQUIRED, Release

# These values select the non-default branch of each condition in the templates.
UNUSUAL = REQUIRED | {
    "replicas": 1,
    "image": {"repository": "registry.example:5000/tallykeep", "tag": "1", "pullPolicy": "Never"},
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


@pytest.mark.parametrize("values", [REQUIRED, UNUSUAL], ids=["required", "unusual"])
def test_chart_manifests_are_valid_and_meet_restricted_pod_security(
    release: Release, values: dict[str, Any]
) -> None:
    run("helm", "lint", "--strict", CHART, "--values=-", stdin=json.dumps(values).encode())
    release.apply_strictly(values)
    with pytest.raises(CommandError, match="would violate PodSecurity"):
        release.apply_strictly(values | {"podSecurityContext": {"runAsUser": 0}})
    with pytest.raises(CommandError, match="unknown field"):
        release.apply_strictly(values | {"resources": {"limit": {}}})


@pytest.mark.parametrize("suffix", ["0123456789ab", "0" * 46 + ".1"], ids=["digest", "long"])
def test_chart_label_is_valid_with_the_version_that_flux_sets(tmp_path: Path, suffix: str) -> None:
    run("helm", "package", CHART, f"--version=1.2.3+{suffix}", f"--destination={tmp_path}")
    (package,) = tmp_path.iterdir()
    text = run("helm", "template", package, "--values=-", stdin=json.dumps(REQUIRED).encode())
    (label,) = set(re.findall(r"(?m)^ +helm.sh/chart: (.*)", text))
    assert re.fullmatch(r"tallykeep-1\.2\.3_\w{1,47}", label)


def test_pods_listen_at_ipv4_and_ipv6_addresses() -> None:
    text = run("helm", "template", CHART, "--values=-", stdin=json.dumps(REQUIRED).encode())
    assert re.findall(r'_listen = "(.*)"', text) == ["[::]:7001", "[::]:7101"]


def test_chart_app_version_matches_the_binary() -> None:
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
def test_chart_rejects_invalid_values(values: dict[str, Any], message: str) -> None:
    with pytest.raises(CommandError, match=message):
        run("helm", "template", CHART, "--values=-", stdin=json.dumps(REQUIRED | values).encode())
