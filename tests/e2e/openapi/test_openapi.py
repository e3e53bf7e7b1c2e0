"""Checks that `/openapi.json` is valid OpenAPI 3.1, and that a real cluster conforms to it."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import xml.etree.ElementTree as tree
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from openapi_spec_validator import OpenAPIV31SpecValidator

from tallykeep_testing.cluster import Cluster, running_cluster

HERE = Path(__file__).parent


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with running_cluster(3) as cluster:
        yield cluster


def get(url: str, **headers: str) -> httpx.Response:
    """Sends a GET request, ignoring the environment's proxies."""
    return httpx.get(url, headers=headers, trust_env=False)


@pytest.fixture(scope="module")
def document(cluster: Cluster) -> Any:
    """The OpenAPI document that the first node serves."""
    return get(f"{cluster.endpoints[0]}/openapi.json").json()


def test_api_document_is_valid_openapi_3_1(document: Any) -> None:
    assert document["openapi"] == "3.1.0"
    OpenAPIV31SpecValidator(document).validate()


def test_every_node_serves_the_same_openapi_document(cluster: Cluster, document: Any) -> None:
    tags = set()
    for endpoint in cluster.endpoints:
        response = get(f"{endpoint}/openapi.json")
        assert response.json() == document
        tags.add(response.headers["etag"])
    assert len(tags) == 1
    again = get(f"{cluster.endpoints[0]}/openapi.json", **{"If-None-Match": tags.pop()})
    assert (again.status_code, again.content) == (304, b"")


def without_mappings(document: Any) -> Any:
    """Removes all query parameters except `binding` from the log routes. Returns a copy.

    The removed parameters change the format of the request body in ways that OpenAPI cannot
    describe."""
    document = json.loads(json.dumps(document))
    for path, item in document["paths"].items():
        if path.endswith(("/log", "/log/batch")):
            item["post"]["parameters"] = [
                parameter
                for parameter in item["post"]["parameters"]
                if parameter["in"] != "query" or parameter["name"] == "binding"
            ]
    return document


def test_responses_conform_to_the_openapi_document(
    cluster: Cluster, document: Any, tmp_path: Path
) -> None:
    report = tmp_path / "report.xml"
    schemathesis = Path(sys.executable).with_name("schemathesis")
    # Pass the document as a file, because schemathesis skips the route from which it downloaded the
    # document.
    document_file = tmp_path / "openapi.json"
    document_file.write_text(json.dumps(without_mappings(document)))
    run = [schemathesis, "--config-file", HERE / "schemathesis.toml", "run", document_file]
    options = ["--url", cluster.endpoints[0], "--report", "junit", "--report-junit-path", report]
    # schemathesis imports its hooks from the working directory.
    shutil.copy(HERE / "hooks.py", tmp_path)
    environment = os.environ | {"NO_PROXY": "127.0.0.1"}
    result = subprocess.run(
        [*run, *options, "--report-dir", tmp_path, "--no-color"],
        cwd=tmp_path,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=900,
    )
    print(result.stdout)
    assert result.returncode == 0, result.stdout[-20_000:]
    # Every documented operation must have been tested.
    paths = document["paths"]
    described = {f"{method.upper()} {path}" for path in paths for method in paths[path]}
    cases = list(tree.parse(report).getroot().iter("testcase"))
    tried = {case.get("name") for case in cases if case.find("skipped") is None}
    assert described <= tried, described - tried


def test_check_returns_400_if_the_identifier_or_window_exceeds_its_documented_maximum(
    cluster: Cluster, document: Any
) -> None:
    check = document["components"]["schemas"]["Check"]["properties"]
    limit = document["components"]["schemas"]["Limit"]["properties"]
    window_max_ms = limit["windowMs"]["maximum"]
    identifier_max_bytes = check["identifier"]["maxLength"]
    for identifier, window_ms, status in [
        ("x" * identifier_max_bytes, window_max_ms, 200),
        ("x" * (identifier_max_bytes + 1), window_max_ms, 400),
        ("x", window_max_ms + 1, 400),
    ]:
        body = {"identifier": identifier, "config": {"requests": 10, "windowMs": window_ms}}
        url = f"{cluster.endpoints[1]}/check"
        # The bounds apply regardless of the content type.
        for headers in ({}, {"Content-Type": "text/plain"}):
            response = httpx.post(url, content=json.dumps(body), headers=headers, trust_env=False)
            assert response.status_code == status
