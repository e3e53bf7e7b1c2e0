"""Programs that we did not write verify the audit log, with the commands of docs/guide/evidence.md."""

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

from support.cluster import BINARY, ROOT, Cluster, running_cluster
from support.http import get, send
from support.wait import wait_for

PAGE = (ROOT / "docs/guide/evidence.md").read_text()
GET_POLICY, _, GET_RECEIPT, KEEP_DAY, GET_LEDGER, CHECK, CHECK_AGAIN, FIND_LEAF = re.findall(
    r"```sh\n(.*?)```", PAGE, re.DOTALL
)
[MAKE_LEAF] = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)

# How a folder is verified that has a log's files in `tlog`, and an older checkpoint.
PROGRAMS = {
    "aics-tlog": CHECK
    + CHECK_AGAIN.replace("--old-checkpoint checkpoint", "--old-checkpoint older")
    + "aics-tlog verify-inclusion --tiles $day/tlog $(cat keys) --index 17",
    "go": "verify tlog older",
}

Run = Callable[..., "subprocess.CompletedProcess[str]"]


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    """Runs commands of the page for a day with another URL. `verify` is verify.go."""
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
        commands = f"day={day} node={node}\nexport TALLYKEEP_ENDPOINT={node}\n{commands}"
        return subprocess.run(
            ["bash", "-euo", "pipefail", "-c", commands],
            cwd=folder,
            env=environment,
            capture_output=True,
            text=True,
        )

    # The library is a part of the go command's source.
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
    """Three nodes."""
    with running_cluster(3) as cluster:
        yield cluster


def log(day: str, count: int) -> list[str]:
    """Logs entries in one batch, and returns their ids."""
    entries = [{"type": "payment", "action": "captured"}] * count
    answer = send("POST", f"{day}/log/batch", {"entries": entries})
    return [result["id"] for result in json.loads(answer.content)["results"]]


def fetch(url: str) -> bytes:
    """Returns a file of a log."""
    answer = get(url)
    assert answer.status == 200, answer.content
    return answer.content


def download(log_url: str, folder: Path) -> None:
    """Copies a log's checkpoint and all its tiles to a folder."""
    checkpoint = fetch(f"{log_url}/tlog/checkpoint")
    (folder / "checkpoint").write_bytes(checkpoint)
    tree = parse_checkpoint(parse_note(checkpoint).text)
    # Keeps what it has verified.
    reader = HttpTileReader(f"{log_url}/tlog", cache_dir=folder, cache_partials=True)
    audit_tiles(reader, tree.size, tree.root)


def test_the_page(cluster: Cluster, run: Run, tmp_path: Path) -> None:
    day = f"{cluster.endpoints[0]}/do/AUDIT_LOGGER/name/2026-12-21"
    log(day, 300)

    def output(commands: str) -> str:
        done = run(commands, tmp_path, day)
        assert done.returncode == 0, done
        return done.stdout

    output(GET_POLICY)
    assert '"size": 300' in output(CHECK)
    [id] = log(day, 1)
    assert '"new_size": 301' in output(CHECK_AGAIN)
    receipt = output(re.sub("(?<=id=)[0-9a-f-]+", id, GET_RECEIPT))
    assert receipt.startswith(f'{{"id":"{id}"')
    assert "as number 301 of 301" in receipt
    assert "had 301 entries" in output(KEEP_DAY)
    assert output(f"python3 - <<'END'\n{MAKE_LEAF}\nEND") == "300\n"
    assert '"ok": true' in output(FIND_LEAF)

    assert '"log":"2026-12-21"' in output(GET_LEDGER)
    done = run(CHECK, tmp_path, f"{cluster.endpoints[0]}/ledger")
    assert done.returncode == 0, done

    # The nodes' keys come from the kept trust policy, so another cluster's log is rejected.
    with running_cluster(1) as forger:
        day = f"{forger.endpoints[0]}/do/AUDIT_LOGGER/name/2026-12-21"
        log(day, 1)
        done = run(CHECK, tmp_path, day)
        assert done.returncode == 1 and '"ok": false' in done.stdout, done


@pytest.fixture(scope="module")
def files(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A log that grew after its leader was killed, with a redacted entry and the first keys."""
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
    answer = send("POST", redact, {"id": redacted, "reason": "a request"})
    assert answer.status == 200, answer.content
    download(after, folder / "tlog")
    cluster.start(leader)
    cluster.wait_ready(leader)
    return folder


def test_what_has_expired_is_still_proven(run: Run, tmp_path: Path) -> None:
    with running_cluster(3, 'retention = "6s"\n') as cluster:
        day = f"{cluster.endpoints[0]}/do/AUDIT_LOGGER/name/tenant"
        log(day, 300)
        done = run(GET_POLICY + CHECK, tmp_path, day)
        assert done.returncode == 0, done

        def oldest() -> object:
            # As long as there are new entries, only the old ones expire, one by one.
            log(day, 1)
            page = send("POST", f"{day}/query", {"order": "asc", "limit": 1}).content
            return json.loads(page)["entries"][0]

        first = oldest()
        wait_for("the first entries have expired", lambda: oldest() != first)
        # The log has grown, and still begins with all that was in it.
        done = run(CHECK_AGAIN, tmp_path, day)
        assert done.returncode == 0, done

        def verify_with_go(log_url: str, folder: Path) -> None:
            folder.mkdir()
            (folder / "policy").write_bytes(fetch(f"{log_url}/tlog/policy"))
            download(log_url, folder)
            done = run(f"verify {folder} checkpoint", tmp_path)
            assert done.returncode == 0, done

        verify_with_go(day, tmp_path / "day")

        ledger = f"{cluster.endpoints[0]}/ledger"
        wait_for("the log has expired", lambda: b'"action":"expired"' in fetch(ledger))
        done = run(CHECK, tmp_path, ledger)
        assert done.returncode == 0, done
        verify_with_go(ledger, tmp_path / "ledger")


def change(data: bytes, at: int) -> bytes:
    """Changes one byte, to one that is valid base64."""
    return data[:at] + (b"B" if data[at : at + 1] == b"A" else b"A") + data[at + 1 :]


ALTERATIONS = {
    "nothing": ("policy", lambda data: data),
    "a hash": ("tile/0/000", lambda data: change(data, 17 * 32)),
    "an entry": ("tile/entries/000", lambda data: change(data, data.index(b"=\n") - 9)),
    "the root": ("checkpoint", lambda data: change(data, data.index(b"=\n") - 9)),
    "a signature less": ("checkpoint", lambda data: data[: data.rindex("\u2014".encode())]),
}


@pytest.mark.parametrize("program", PROGRAMS)
@pytest.mark.parametrize("altered", ALTERATIONS)
def test_what_was_altered_is_rejected(
    program: str, altered: str, files: Path, run: Run, tmp_path: Path
) -> None:
    shutil.copytree(files, tmp_path, dirs_exist_ok=True)
    name, alter = ALTERATIONS[altered]
    file = tmp_path / "tlog" / name
    file.write_bytes(alter(file.read_bytes()))
    done = run(PROGRAMS[program], tmp_path, f"file://{tmp_path}")
    assert (done.returncode == 0) == (altered == "nothing"), done
