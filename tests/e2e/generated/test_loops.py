"""Runs the loops in `examples/loops` through failures, and compares the bill with what they have allowed."""

import json
import os
import subprocess
from signal import SIGCONT, SIGKILL, SIGSTOP

import pytest

from tallykeep_testing import ROOT
from tallykeep_testing.installed import installed_cluster
from tallykeep_testing.wait import wait_for
from test_generated import GENERATOR, QUICK_JVM, run

LOOPS = ROOT / "examples/loops"


def build_go(folder):
    assert run("gofmt", "-l", LOOPS, cwd=folder) == ""
    run("go", "vet", LOOPS / "check.go", cwd=folder, CGO_ENABLED="0")
    run("go", "build", "-o", "check", LOOPS / "check.go", cwd=folder, CGO_ENABLED="0")
    return [folder / "check"]


def build_java(folder):
    # The generator's jar contains Jackson.
    options = ["-Xlint:all,-path", "-Werror", "-proc:none", "-cp", GENERATOR, "-d", folder]
    run("javac", *options, LOOPS / "Limiter.java", cwd=folder)
    return ["java", *QUICK_JVM, "-cp", f"{folder}:{GENERATOR}", "Limiter"]


@pytest.mark.parametrize("build", [build_go, build_java])
def test_exactly_the_allowed_checks_stay_billed(build, tmp_path):
    command = build(tmp_path)
    with installed_cluster(3) as cluster:
        cluster.run("policy", "put", "api", "calls=100/year,metered")
        leader = cluster.leader()
        followers = [id for id in cluster.ids if id != leader]
        endpoints = [cluster.endpoints[id - 1] for id in (leader, *followers)]
        settings = {
            "TALLYKEEP_CA": str(cluster.ca),
            "TALLYKEEP_TOKEN": cluster.create_token("check"),
        }
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        with subprocess.Popen(
            [*command, *endpoints], env=os.environ | settings, text=True, bufsize=1, **pipes
        ) as loop:

            def check(identifier, **fields):
                print(
                    json.dumps({"identifier": identifier, "type": "api", **fields}), file=loop.stdin
                )
                return loop.stdout.readline().strip()

            # A busy machine may need more than one call for the first connection, and for an election.
            wait_for("the first decision", lambda: check("acme", cost=60) == "allowed")
            assert check("acme", cost=60) == "denied"
            assert check("acme", type="missing").startswith("failed: status 400")

            # The leader stores this check in its log, but can commit it only after the loop has given up.
            for id in followers:
                cluster.signal(id, SIGSTOP)
            assert check("acme", cost=7).startswith("failed: no decision")
            for id in followers:
                cluster.signal(id, SIGCONT)

            wait_for("a decision after the outage", lambda: check("acme") == "allowed")
            cluster.signal(cluster.leader(), SIGKILL)
            wait_for("a decision of the next leader", lambda: check("acme") == "allowed")
            assert loop.communicate(timeout=120) == ("", "")
        assert json.loads(cluster.run("usage", "acme", "--format", "ndjson"))["total"] == 62
