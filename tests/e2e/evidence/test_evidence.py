"""Verifies the audit log with third-party programs, using the commands of the manual."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from aics_tlog import HttpTileReader, audit_tiles, parse_checkpoint, parse_note

from tallykeep_testing import BINARY, ROOT
from tallykeep_testing.cluster import Cluster, running_cluster
from tallykeep_testing.http import fetch, send
from tallykeep_testing.manual import find_command
from tallykeep_testing.markdown import code_blocks
from tallykeep_testing.wait import wait_for

GET_POLICY = find_command("guide/evidence.md", "-o policy")
GET_RECEIPT = find_command("guide/evidence.md", "-o receipt")
KEEP_DAY = find_command("guide/evidence.md", "day.bundle")
GET_LEDGER = find_command("guide/evidence.md", '"opened"')
PAGE = (ROOT / "docs/reference/verifier.md").read_text()
CHECK, CHECK_AGAIN, FIND_LEAF = code_blocks(PAGE, "sh")
[MAKE_LEAF] = code_blocks(PAGE, "python")

# The shell commands that run each third-party verifier. They expect a downloaded audit log in the
# directory `tlog`, and an earlier checkpoint of that log in the file `older`.
PROGRAMS = {
    "aics-tlog": CHECK
    + CHECK_AGAIN.replace("--old-checkpoint checkpoint", "--old-checkpoint older")
    + "aics-tlog verify-inclusion --tiles $day/tlog $(cat keys) --index 17",
    "go": "verify tlog older",
}

Run = Callable[..., "subprocess.CompletedProcess[str]"]


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    """Compiles verify.go, and returns a function that runs shell commands from the manual."""
    tools, installed = tmp_path_factory.mktemp("tools"), Path(sys.executable).parent
    environment = os.environ | {
        "PATH": f"{tools}:{installed}:{os.environ['PATH']}",
        "GO111MODULE": "off",
        "GOPATH": str(tools),
        "GOCACHE": str(installed.parent / "go"),
    }
    (tools / "tallykeep").symlink_to(BINARY)

    def run(commands: str, folder: Path, day: str = "") -> subprocess.CompletedProcess[str]:
        node = re.sub("/(do/.*|ledger)$", "", day)
        commands = re.sub("(?m)^(day|node)=.+", "", commands)
        commands = f"day={day} date=${{day##*/}} node={node}\n{commands}"
        return subprocess.run(
            ["bash", "-euo", "pipefail", "-c", commands],
            cwd=folder,
            env=environment | {"TALLYKEEP_ENDPOINT": node},
            capture_output=True,
            text=True,
        )

    # Go's own source tree includes the tlog library, so no download is needed.
    (tools / "src").mkdir()
    build = f"""
        ln -s "$(go env GOROOT)/src/cmd/vendor/golang.org" src
        go build -o verify {Path(__file__).with_name("verify.go")}
    """
    built = run(build, tools)
    assert built.returncode == 0, built
    return run


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with running_cluster(3) as cluster:
        yield cluster


def log(day: str, count: int) -> list[str]:
    """Logs entries in one batch, and returns their ids."""
    entries = [{"type": "payment", "action": "captured"}] * count
    response = send("POST", f"{day}/log/batch", {"entries": entries})
    return [result["id"] for result in json.loads(response.content)["results"]]


def download(log_url: str, folder: Path) -> None:
    """Downloads an audit log's signed checkpoint and the tiles (chunks) of its Merkle tree."""
    checkpoint = fetch(f"{log_url}/tlog/checkpoint")
    (folder / "checkpoint").write_bytes(checkpoint)
    tree = parse_checkpoint(parse_note(checkpoint).text)
    # The reader saves each verified tile in its cache directory.
    reader = HttpTileReader(f"{log_url}/tlog", cache_dir=folder, cache_partials=True)
    audit_tiles(reader, tree.size, tree.root)


def test_documented_verification_commands_accept_a_log_only_from_the_trusted_cluster(
    cluster: Cluster, run: Run, tmp_path: Path
) -> None:
    day = f"{cluster.endpoints[0]}/do/AUDIT_LOGGER/name/2026-12-21"
    log(day, 300)

    def output(commands: str) -> str:
        result = run(commands, tmp_path, day)
        assert result.returncode == 0, result
        return result.stdout

    output(GET_POLICY)
    assert '"size": 300' in output(CHECK)
    [id] = log(day, 1)
    assert '"new_size": 301' in output(CHECK_AGAIN)
    receipt = output(GET_RECEIPT.replace("$node/proof?id=$id", f"$day/proof?id={id}"))
    assert receipt.startswith(f'{{"id":"{id}"')
    assert "as number 301 of 301" in receipt
    assert "had 301 entries" in output(KEEP_DAY)
    assert output(f"python3 - <<'END'\n{MAKE_LEAF}\nEND") == "300\n"
    assert '"ok": true' in output(FIND_LEAF)

    assert '"log":"2026-12-21"' in output(GET_LEDGER)
    result = run(CHECK, tmp_path, f"{cluster.endpoints[0]}/ledger")
    assert result.returncode == 0, result

    # Verification must fail for another cluster's log, because that log is signed with different
    # keys.
    with running_cluster(1) as forger:
        day = f"{forger.endpoints[0]}/do/AUDIT_LOGGER/name/2026-12-21"
        log(day, 1)
        result = run(CHECK, tmp_path, day)
        assert result.returncode == 1 and '"ok": false' in result.stdout, result


@pytest.fixture(scope="module")
def files(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns a folder with an audit log that was downloaded after a failover and a redaction.

    The folder also contains the trusted public keys (`policy`) and a checkpoint (`older`), which
    were saved before the failover."""
    folder, path = tmp_path_factory.mktemp("files"), "/do/AUDIT_LOGGER/name/files"
    leader = cluster.leader()
    before, after = (cluster.endpoints[id - 1] + path for id in (leader, leader % 3 + 1))
    (folder / "tlog").mkdir()
    redacted = log(before, 300)[17]
    (folder / "older").write_bytes(fetch(f"{before}/tlog/checkpoint"))
    (folder / "tlog/policy").write_bytes(fetch(f"{before}/tlog/policy"))
    shutil.copy(folder / "tlog/policy", folder)

    cluster.signal(leader, signal.SIGKILL)
    wait_for("there is a new leader", lambda: log(after, 300))
    redact = after.replace("/do/", "/admin/redactions/")
    response = send("POST", redact, {"id": redacted, "reason": "a request"})
    assert response.status == 200, response.content
    download(after, folder / "tlog")
    cluster.start(leader)
    cluster.wait_ready(leader)
    return folder


def test_log_remains_verifiable_after_entries_expire(run: Run, tmp_path: Path) -> None:
    with running_cluster(3, 'retention = "6s"\n') as cluster:
        day = f"{cluster.endpoints[0]}/do/AUDIT_LOGGER/name/tenant"
        log(day, 300)
        result = run(GET_POLICY + CHECK, tmp_path, day)
        assert result.returncode == 0, result

        def oldest() -> object:
            # Add an entry on each poll, because the whole log would be deleted if all of its
            # entries expired.
            log(day, 1)
            page = send("POST", f"{day}/query", {"order": "asc", "limit": 1}).content
            return json.loads(page)["entries"][0]

        first = oldest()
        wait_for("the first entries have expired", lambda: oldest() != first)
        # The log has grown, and is still consistent with the earlier checkpoint.
        result = run(CHECK_AGAIN, tmp_path, day)
        assert result.returncode == 0, result

        def verify_with_go(log_url: str, folder: Path) -> None:
            folder.mkdir()
            (folder / "policy").write_bytes(fetch(f"{log_url}/tlog/policy"))
            download(log_url, folder)
            result = run(f"verify {folder} checkpoint", tmp_path)
            assert result.returncode == 0, result

        verify_with_go(day, tmp_path / "day")

        ledger = f"{cluster.endpoints[0]}/ledger"
        wait_for("the log has expired", lambda: b'"action":"expired"' in fetch(ledger))
        result = run(CHECK, tmp_path, ledger)
        assert result.returncode == 0, result
        verify_with_go(ledger, tmp_path / "ledger")


def corrupt_byte(data: bytes, at: int) -> bytes:
    """Replaces the byte at `at` with a different letter, so that base64 text stays decodable."""
    return data[:at] + (b"B" if data[at : at + 1] == b"A" else b"A") + data[at + 1 :]


ALTERATIONS = {
    "nothing": ("policy", lambda data: data),
    "a hash": ("tile/0/000", lambda data: corrupt_byte(data, 17 * 32)),
    "an entry": ("tile/entries/000", lambda data: corrupt_byte(data, data.index(b"=\n") - 9)),
    "the root": ("checkpoint", lambda data: corrupt_byte(data, data.index(b"=\n") - 9)),
    "a missing signature": ("checkpoint", lambda data: data[: data.rindex("\u2014".encode())]),
}


@pytest.mark.parametrize("program", PROGRAMS)
@pytest.mark.parametrize("altered", ALTERATIONS)
def test_third_party_verifiers_reject_altered_files(
    program: str, altered: str, files: Path, run: Run, tmp_path: Path
) -> None:
    shutil.copytree(files, tmp_path, dirs_exist_ok=True)
    name, alter = ALTERATIONS[altered]
    file = tmp_path / "tlog" / name
    file.write_bytes(alter(file.read_bytes()))
    result = run(PROGRAMS[program], tmp_path, f"file://{tmp_path}")
    assert (result.returncode == 0) == (altered == "nothing"), result
