"""Runs the shell scripts in ``examples/recipes``."""

import json
import os
import re
import subprocess
from pathlib import Path
from signal import SIGTERM
from typing import Any

from tallykeep import Client
from tallykeep_testing import BINARY, ROOT
from tallykeep_testing.installed import InstalledCluster, installed_cluster
from tallykeep_testing.markdown import code_blocks

RECIPES = ROOT / "examples/recipes"


def run(script: str, folder: Path, **variables: str) -> None:
    path = f"{RECIPES}:{os.path.dirname(BINARY)}:{os.environ['PATH']}"
    environment = {**os.environ, "PATH": path, **variables}
    command = ["bash", "-e", "-o", "pipefail", "-c", script]
    subprocess.run(command, cwd=folder, env=environment, check=True, timeout=120)


def create_admin_url(cluster: InstalledCluster) -> str:
    return cluster.create_token("admin", options=["--connection-string"])


def describe_policies(cluster: InstalledCluster) -> dict[str, Any]:
    policies = json.loads(cluster.run("policy", "list", "--json"))["policies"]
    return {
        one["type"]: (one["limits"], [(plan["name"], plan["limits"]) for plan in one["plans"]])
        for one in policies
    }


def test_production_gets_the_policies_and_plans_of_staging(tmp_path: Path) -> None:
    save, send = "copy_policies.sh save >policies.txt", "copy_policies.sh send <policies.txt"
    with installed_cluster(1) as staging, installed_cluster(1) as production:
        credits = "credits=0/month,timezone=Europe/Berlin,metered,soft,overage=5"
        staging.run("policy", "put", "a b/c", "minute=60/1m,token-bucket,burst=9", credits)
        staging.run("plans", "put", "a b/c", "pro plus", "credits=1000,overage=50", "minute=600")
        run(save, tmp_path, TALLYKEEP_URL=create_admin_url(staging))
        run(
            send,
            tmp_path,
            PRODUCTION=production.endpoints[0],
            TOKEN=production.create_token("admin"),
            CURL_CA_BUNDLE=str(production.ca),
        )
        assert describe_policies(production) == describe_policies(staging)
        assert len(describe_policies(production)["a b/c"][1]) == 1


def test_new_plan_replaces_no_pending_cancellation(tmp_path: Path) -> None:
    script = "replace_plan.sh studio pro pro-2027"
    with installed_cluster(1) as cluster:
        cluster.run("policy", "put", "studio", "minute=60/1m", "credits=0/month,metered")
        for plan in ["free", "pro", "pro-2027", "team"]:
            cluster.run("plans", "put", "studio", plan, "credits=1000")
        for customer, plan, pending in [
            ("stays 'as is'", "pro", []),
            ("cancels", "pro", ["--no-plan", "--at", "period-end"]),
            ("downgrades", "pro", ["free", "--at", "period-end"]),
            ("arrives", "team", ["pro", "--at", "2999-01-01"]),
            ("other", "team", []),
        ]:
            cluster.run("terms", "plan", "studio", customer, plan)
            if pending:
                cluster.run("terms", "plan", "studio", customer, *pending)

        def list_pending() -> dict[str, Any]:
            listed = json.loads(cluster.run("terms", "list", "studio", "--json"))["identifiers"]
            return {one["identifier"]: one["pendingPlan"] for one in listed}

        expected = list_pending()
        expected["arrives"]["plan"] = "pro-2027"
        expected["stays 'as is'"] = {**expected["cancels"], "plan": "pro-2027"}
        for _ in range(2):
            run(script, tmp_path, TALLYKEEP_URL=create_admin_url(cluster))
            assert list_pending() == expected


def test_second_binding_keeps_the_existing_objects_and_has_its_own_retention() -> None:
    page = (ROOT / "docs/operations/retention.md").read_text()
    (wrangler,) = code_blocks(page, "toml")
    (command,) = re.findall(r"^tallykeep (.*--binding LONG_TERM.*)", page, re.MULTILINE)
    with installed_cluster(3) as cluster, Client(cluster.url, timeout_s=60) as client:
        client.log("login", "before")
        assert client.check("acme", "api", requests=1, window_ms=3_600_000)
        for id in cluster.ids:
            config = cluster.folder / f"{id}/etc/node.toml"
            config.with_name("wrangler.toml").write_text(wrangler)
            config.write_text('wrangler = "wrangler.toml"\n' + config.read_text())
            cluster.signal(id, SIGTERM)
            cluster.start(id)
        cluster.run(*command.split())
        with Client(cluster.url, timeout_s=60, log_binding="LONG_TERM") as long_term:
            long_term.log("login", "kept")
            assert [entry.action for entry in long_term.query().entries] == ["kept"]
        assert [entry.action for entry in client.query(type="login").entries] == ["before"]
        assert not client.check("acme", "api", requests=1, window_ms=3_600_000)
        assert list(json.loads(cluster.run("settings", "--json"))["bindingRetentionsMs"]) == [
            "LONG_TERM"
        ]
