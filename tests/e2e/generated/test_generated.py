"""Generates clients from `/openapi.json`, and tests that they compile and work over TLS."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from importlib.resources import files
from pathlib import Path

import pytest

from tallykeep_testing import ROOT
from tallykeep_testing.installed import InstalledCluster, installed_cluster

HERE = Path(__file__).parent
EXAMPLES = ROOT / "examples/generated"
# Join continued lines, so that each command is on one line.
PAGE = (ROOT / "docs/guide/generated-clients.md").read_text().replace("\\\n", "")
GENERATOR = str(files("openapi_generator_cli") / "openapi-generator.jar")
# JVM options for a fast start. The generator, javac and the examples exit too soon to benefit from
# the optimizing JIT compiler.
QUICK_JVM = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
CODE_ONLY = ["--global-property", "apiDocs=false,modelDocs=false,modelTests=false"]


def run(*command: str | Path, cwd: Path, **environment: str) -> str:
    """Runs a command that must succeed, and returns its output."""
    environment = os.environ | environment
    result = subprocess.run(
        command, cwd=cwd, env=environment, capture_output=True, text=True, timeout=900
    )
    assert result.returncode == 0, result.stdout[-5000:] + result.stderr[-5000:]
    return result.stdout


def generate(language: str, folder: Path) -> None:
    """Runs the manual's generator command, skipping documentation and tests to save time."""
    [words] = re.findall(rf"^openapi-generator-cli (.* -g {language} .*)", PAGE, re.MULTILINE)
    run("java", *QUICK_JVM, "-jar", GENERATOR, *shlex.split(words), *CODE_ONLY, cwd=folder)


def build_go(folder: Path) -> list[list[str]]:
    """Builds the manual's Go example and `more.go`, and returns the commands to run them."""
    shutil.copy(EXAMPLES / "main.go", folder)
    run("go", "mod", "init", "example", cwd=folder)
    for program, source in ("main", folder / "main.go"), ("more", HERE / "more.go"):
        run("go", "build", "-o", program, source, cwd=folder, CGO_ENABLED="0")
    return [["./main"], ["./more"]]


def build_java(folder: Path) -> list[list[str]]:
    """Builds the manual's Java example and `More.java`, and returns the commands to run them."""
    shutil.copy(EXAMPLES / "Main.java", folder)
    # The generator's jar provides all of the client's dependencies except the `Generated`
    # annotation, so define that annotation here.
    (folder / "Generated.java").write_text(
        "package javax.annotation;"
        "public @interface Generated { String value(); String date(); String comments(); }"
    )
    client = (folder / "tallykeep/src/main").rglob("*.java")
    sources = ["Main.java", "Generated.java", HERE / "More.java", *client]
    options = [f"-J{option}" for option in QUICK_JVM] + ["-encoding", "UTF-8", "-proc:none"]
    run("javac", *options, "-cp", GENERATOR, "-d", "classes", *sources, cwd=folder)
    return [["java", *QUICK_JVM, "-cp", f"classes:{GENERATOR}", name] for name in ("Main", "More")]


@pytest.fixture
def node() -> Iterator[InstalledCluster]:
    with installed_cluster(1) as cluster:
        yield cluster


def normalize(output: str) -> str:
    """Replaces timestamps, retry delays and UUIDs with placeholders."""
    output = re.sub(r"\b\d{13} [1-9]\d?$", "TIME WAIT", output, flags=re.MULTILINE)
    return re.sub(r"[-0-9a-f]{36}", "ID", re.sub(r"\b\d{13}\b", "TIME", output))


@pytest.mark.parametrize(("language", "build"), [("go", build_go), ("java", build_java)])
def test_generated_client_compiles_and_calls_the_api_over_tls(
    language: str, build: Callable[[Path], list[list[str]]], node: InstalledCluster, tmp_path: Path
) -> None:
    commands = re.findall(r"^tallykeep (.*)", PAGE, re.MULTILINE)
    _, token = (node.run(*shlex.split(command)) for command in commands)
    settings = {
        "TALLYKEEP_ENDPOINT": node.endpoints[0],
        "TALLYKEEP_CA": str(node.ca),
        "TALLYKEEP_TOKEN": token,
        "no_proxy": "*",
    }
    [download] = re.findall(r"^curl .*", PAGE, re.MULTILINE)
    run("bash", "-c", download, cwd=tmp_path, **settings)
    generate(language, tmp_path)
    main, more = build(tmp_path)

    with installed_cluster(1) as other, pytest.raises(AssertionError, match="x509|PKIX"):
        run(*main, cwd=tmp_path, **settings | {"TALLYKEEP_CA": str(other.ca)})

    started_ms = time.time() * 1000
    output = run(*main, cwd=tmp_path, **settings)
    assert normalize(output) == normalize((HERE / "output.txt").read_text())
    # Compare times with a tolerance, because the cluster's clock may be a second off the test's.
    for reset_ms in re.findall(r"\b\d{13}\b", output):
        assert started_ms - 1000 <= int(reset_ms) - 60_000 <= time.time() * 1000 + 1000
    [entry] = map(json.loads, node.run("query", "--type", "login", "--json").splitlines())
    assert output.endswith(f"logged {entry['id']}\n")
    assert (entry["userId"], entry["details"]) == ("alice", {"attempt": 2})

    settings["TALLYKEEP_TOKEN"] = (node.folder / "operator.token").read_text().strip()
    # more.go uses Go's default HTTP transport, so pass the CA certificate in SSL_CERT_FILE.
    output = run(*more, cwd=tmp_path, SSL_CERT_FILE=str(node.ca), **settings)
    assert output.splitlines() == [
        "policy tokens 5000000000 token-bucket",
        "terms small 7",
        "listed dave",
        "cost 0 true 5000000000",
        "reserved open 1000000000",
        "committed committed",
        "reserve 200 true false",
        "reserve 429 false false",
        "settle 200 -",
        "settle 409 reservation_settled",
        "never false false",
        "atomic true 2",
        "item 200 -",
        "item 400 no_policy",
        "error no_policy",
        "log 200 -",
        "log 400 invalid_field",
        "query alice",
        "object llm:carol",
        "cluster leader",
        "token check",
    ]
