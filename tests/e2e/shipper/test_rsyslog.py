"""Tests forwarding audit entries through rsyslog, configured as in docs/guide/feed.md."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import ssl
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tallykeep_testing import BINARY, ROOT
from tallykeep_testing.installed import InstalledCluster, installed_cluster
from tallykeep_testing.markdown import code_blocks, code_spans
from tallykeep_testing.wait import wait_for

RECIPE = ROOT / "cluster/rsyslog"
PAGE = ROOT / "docs/guide/feed.md"


@contextmanager
def running(*command: str, **environment: str) -> Iterator[None]:
    """Runs a program, and stops it as systemd would."""
    with subprocess.Popen(command, env=os.environ | environment) as process:
        try:
            yield
        finally:
            process.terminate()
    assert process.returncode == 0


@pytest.fixture(scope="module")
def cluster() -> Iterator[InstalledCluster]:
    with installed_cluster(3) as cluster:
        yield cluster


def create_tls_server(folder: Path, host: str) -> ssl.SSLContext:
    """Returns a server's context, and appends its self-signed certificate to ca.crt."""
    command = (
        f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={host}"
    )
    command += f" -addext subjectAltName=DNS:{host} -keyout {host}.key -out {host}.crt"
    subprocess.run(command.split(), cwd=folder, check=True)
    with (folder / "ca.crt").open("a") as trusted:
        trusted.write((folder / f"{host}.crt").read_text())
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / f"{host}.crt", folder / f"{host}.key")
    return context


def accept(siem: socket.socket, context: ssl.SSLContext) -> ssl.SSLSocket:
    connection, _ = siem.accept()
    connection.settimeout(60)
    return context.wrap_socket(connection, server_side=True)


def test_feed_command_logs_the_cause_of_a_configuration_error(
    cluster: InstalledCluster, tmp_path: Path
) -> None:
    without_ca = cluster.url.partition("?")[0]
    for cause, url in {
        "certificate": without_ca,
        "TLS": without_ca.replace("+https", ""),
        "token": cluster.url.replace("@", "x@"),
        "scope": cluster.create_token("check", options=["--connection-string"]),
    }.items():
        command = [BINARY, "query", "--follow", "--json", "--url", url]
        log = tmp_path / "errors"
        with log.open("w") as errors, subprocess.Popen(command, stderr=errors) as feed:
            try:
                wait_for(f"the feed logs {cause}", lambda c=cause, f=log: c in f.read_text())
            finally:
                feed.kill()


def test_rsyslog_delivers_every_entry_once_and_only_to_the_siem_despite_a_new_file(
    cluster: InstalledCluster, tmp_path: Path
) -> None:
    def read_with_test_paths(file: Path) -> str:
        return re.sub(r"/var/(log/tallykeep|lib/tallykeep-feed)", str(tmp_path), file.read_text())

    genuine, other = (
        create_tls_server(tmp_path, f"{name}.example.com") for name in ("siem", "other")
    )
    with socket.socket() as siem:
        # Bind without listening, so that the SIEM appears to be down at first.
        siem.bind(("127.0.0.1", 0))
        siem.settimeout(60)
        target = f'"127.0.0.1" port="{siem.getsockname()[1]}"'
        config = read_with_test_paths(RECIPE / "tallykeep.conf").replace(
            '"siem.example.com" port="6514"', target
        )
        config = config.replace("/etc/ssl/siem-ca.crt", str(tmp_path / "ca.crt"))
        (tmp_path / "rsyslog.conf").write_text(f'global(workDirectory="{tmp_path}")\n{config}')
        rsyslog = [os.environ["RSYSLOGD"], "-n", "-iNONE", "-f", str(tmp_path / "rsyslog.conf")]
        service = read_with_test_paths(RECIPE / "tallykeep-feed.service").replace("$$", "$")
        (script,) = re.findall(r"ExecStart=/bin/sh -c '(.*)'", service)
        (clean_up,) = re.findall(r"ExecStartPre=(.*)", service)
        (create_token,) = code_spans(PAGE.read_text(), "tallykeep tokens create ")
        (tmp_path / "tallykeep").symlink_to(Path(BINARY).resolve())
        environment = {
            "PATH": f"{tmp_path}:{os.environ['PATH']}",
            "TALLYKEEP_URL": cluster.run(*create_token.split()[1:]),
        }
        sent = []

        def log(name: str, text: str) -> None:
            entry = ["--type=t", "--action=a", "--details", json.dumps({"text": text})]
            logged = cluster.run(
                "log", "--json", "--binding=AUDIT_LOGGER", "--object", name, *entry
            )
            sent.append((name, json.loads(logged)["id"], text))

        def wait_until_written() -> None:
            wait_for(
                "a file has the last entry",
                lambda: any(sent[-1][1] in file.read_text() for file in tmp_path.glob("feed-*")),
            )

        with running(*rsyslog):
            with running("sh", "-c", script.replace("date", "date -d yesterday"), **environment):
                log("a", 'two\nlines, "é"')
                wait_until_written()
                cluster.signal(1, signal.SIGKILL)
                log("b", "x" * 100_000)
                wait_until_written()
            log("a", "while the command is stopped")
            with running("sh", "-c", script, **environment):
                log("b", "last")
                wait_until_written()
            last_command = code_blocks(read_with_test_paths(PAGE), "sh")[-1]
            assert sent[-1][1] in subprocess.check_output(last_command, shell=True, text=True)
            siem.listen()
            with suppress(ssl.SSLError, ConnectionError), accept(siem, other) as impostor:
                assert impostor.recv(1) == b""
            with (
                accept(siem, genuine) as connection,
                connection.makefile(encoding="utf-8") as lines,
            ):
                received = []
                while len(received) < len(sent):
                    item = json.loads(lines.readline().split(" ", 7)[7])
                    entry = item["entry"]
                    if entry["type"] == "t":
                        received.append((item["log"], entry["id"], entry["details"]["text"]))
        assert received == sent

    older, newer = sorted(tmp_path.glob("feed-*"))
    os.utime(older, (time.time() - 9 * 86_400,) * 2)
    subprocess.run(clean_up.split(), check=True)
    assert list(tmp_path.glob("feed-*")) == [newer]
