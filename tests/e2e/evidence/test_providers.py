"""Tests the archive and backups against an S3 emulator that behaves like particular providers."""

from __future__ import annotations

import gzip
import json
import os
import signal
import subprocess
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from typing import Any

import boto3
import pytest
from moto.moto_server.werkzeug_app import create_backend_app
from werkzeug import Request, Response
from werkzeug.serving import make_server

from tallykeep_testing import BINARY
from tallykeep_testing.cluster import running_cluster
from tallykeep_testing.http import get, send
from tallykeep_testing.wait import wait_for

DAY_MS = 24 * 60 * 60 * 1000
# docs/operations/backup.md promises to read every file back within this many backups.
READ_BACK_BACKUPS = 16

# Answers a request. The second argument returns the emulator's response to it.
Behaviour = Callable[[Request, Callable[[], Response]], Response]


class Provider:
    """A bucket whose server treats the nodes' requests with `behaviour`, but not those of `bucket`."""

    def __init__(self, bucket: Any) -> None:
        self.bucket = bucket
        self.behaviour: Behaviour = lambda _, forward: forward()
        self.archive = f'[archive]\nurl = "s3://{bucket.name}/prod"\n'
        self.backups = f'[backups]\nurl = "s3://{bucket.name}/backups"\ninterval = "1s"\nkeep = 2\n'
        self._emulator = create_backend_app("s3")

    @Request.application
    def serve(self, request: Request) -> Response:
        return self.behaviour(request, lambda: Response.from_app(self._emulator, request.environ))

    def read(self, key: str) -> bytes:
        return self.bucket.Object(key).get()["Body"].read()

    def list_keys(self, suffix: str | tuple[str, ...]) -> list[str]:
        return [file.key for file in self.bucket.objects.all() if file.key.endswith(suffix)]

    def find_segments(self, text: str) -> list[str]:
        """Returns the keys of the readable segments that contain `text`."""
        files = self.bucket.objects.filter(Prefix="prod/")
        keys = [it.key for it in files if it.key.endswith(".gz") and it.storage_class != "GLACIER"]
        return [key for key in keys if text.encode() in gzip.decompress(self.read(key))]

    def freeze(self, key: str) -> None:
        """Moves a file to cold storage, as a lifecycle rule does."""
        self.bucket.put_object(Key=key, Body=self.read(key), StorageClass="GLACIER")

    def wait_for_backups(self, count: int) -> None:
        """Waits for `count` backups that began after the newest one."""
        newest = max(self.list_keys(".tar"), default="")
        seen: set[str] = set()

        def has_enough() -> bool:
            seen.update(key for key in self.list_keys(".tar") if key > newest)
            return len(seen) >= count

        wait_for(f"{count} backups are written", has_enough, 120, interval_s=0.2)


@pytest.fixture
def provider(bucket: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Provider]:
    s3 = boto3.resource("s3", endpoint_url=os.environ["AWS_ENDPOINT"], region_name="us-east-1")
    # The emulator's buckets outlive a test.
    provider = Provider(s3.create_bucket(Bucket=uuid.uuid4().hex))
    server = make_server("127.0.0.1", 0, provider.serve, threaded=True)
    threading.Thread(target=server.serve_forever).start()
    monkeypatch.setenv("AWS_ENDPOINT", f"http://127.0.0.1:{server.server_port}")
    yield provider
    server.shutdown()


def reject(request: Request, status: int, code: str) -> Response:
    request.get_data()
    return Response(f"<Error><Code>{code}</Code></Error>", status)


def run(node: str, line: str) -> tuple[int, str]:
    command = [BINARY, *line.split(), "--endpoint", node]
    result = subprocess.run(command, capture_output=True, text=True, timeout=120)
    return result.returncode, result.stdout + result.stderr


def import_user(node: str, user: str, days_ago: int = 3, megabytes: int = 0) -> None:
    """Imports an entry of `user`, after others that take about `megabytes` once compressed."""
    at_ms = (int(time.time() * 1000) // DAY_MS - days_ago) * DAY_MS
    filler = ({"details": {"text": os.urandom(100_000).hex()}} for _ in range(megabytes * 10))
    for fields in [*filler, {"userId": user}]:
        # A day's entries must be imported in the order of their ids.
        entry = {"id": f"e{time.time_ns()}", "timestamp": at_ms, "type": "t", "action": "a"}
        entry |= fields
        response = send("POST", f"{node}/admin/import", {"entries": [entry]})
        assert json.loads(response.content)["results"][0].get("imported"), response.content


def archive_user(provider: Provider, node: str, user: str, days_ago: int = 3) -> str:
    """Imports an entry of `user`, and returns the key of its segment."""
    import_user(node, user, days_ago)
    return wait_for(f"{user} is archived", lambda: provider.find_segments(user), interval_s=0.2)[0]


def count_entries(node: str) -> int:
    return json.loads(send("POST", f"{node}/count", {}).content)["total"]


def read_findings(node: str) -> str:
    return json.dumps(json.loads(get(f"{node}/admin/cluster").content)["findings"])


def has_checksum(request: Request) -> bool:
    return any(name.lower().startswith("x-amz-checksum-") for name in request.headers.keys())


def test_redaction_succeeds_on_r2_but_reports_real_versions(provider: Provider) -> None:
    def name_a_version_for_writes(request: Request, forward: Callable[[], Response]) -> Response:
        response = forward()
        if request.method == "PUT":
            response.headers.setdefault("x-amz-version-id", uuid.uuid4().hex)
        return response

    provider.behaviour = name_a_version_for_writes
    with running_cluster(1, provider.archive) as cluster:
        node = cluster.endpoints[0]
        archive_user(provider, node, "ann@", 3)
        bobs = archive_user(provider, node, "bob@", 4)
        assert run(node, "settings set --retention 1d --yes")[0] == 0
        wait_for("the entries expire", lambda: count_entries(node) == 0)
        code, output = run(node, "redact --user ann@ --reason r --yes")
        assert code == 0 and provider.find_segments("ann@") == [], output

        provider.bucket.Versioning().enable()
        code, output = run(node, "redact --user bob@ --reason r --yes")
        assert code == 1 and f"{bobs}: the bucket keeps its earlier versions" in output, output
    assert provider.list_keys("probe") == []


def test_backups_rotate_without_bulk_delete(provider: Provider) -> None:
    provider.behaviour = lambda request, forward: (
        reject(request, 400, "NotImplemented") if "delete" in request.args else forward()
    )
    with running_cluster(1, provider.backups) as cluster:
        provider.wait_for_backups(4)
        wait_for("two backups remain", lambda: len(provider.list_keys((".tar", ".partial"))) == 2)
        assert "backup_fails" not in read_findings(cluster.endpoints[0])


@pytest.mark.parametrize("status", [400, 501])
def test_server_that_rejects_checksums_gets_uploads_without(
    provider: Provider, status: int
) -> None:
    provider.behaviour = lambda request, forward: (
        reject(request, status, "NotImplemented") if has_checksum(request) else forward()
    )
    with running_cluster(1, provider.archive + provider.backups) as cluster:
        node = cluster.endpoints[0]
        archive_user(provider, node, "ann@")
        provider.wait_for_backups(1)
        assert b"tallykeep_backup_failures_total 0" in get(f"{node}/metrics").content


def test_server_that_rejects_only_the_checksums_of_parts_gets_a_large_segment(
    provider: Provider,
) -> None:
    provider.behaviour = lambda request, forward: (
        reject(request, 400, "InvalidArgument")
        if has_checksum(request) and "partNumber" in request.args
        else forward()
    )
    with running_cluster(1) as cluster:
        node = cluster.endpoints[0]
        import_user(node, "ann@", megabytes=11)
        assert run(node, f"settings set --archive s3://{provider.bucket.name}/prod")[0] == 0
        wait_for("the day is archived", lambda: provider.find_segments("ann@"), 120, interval_s=1)


def test_bucket_with_object_lock_gets_checksums_again_after_an_unrelated_rejection(
    provider: Provider,
) -> None:
    failures = ["RequestTimeout"]

    def require_checksums(request: Request, forward: Callable[[], Response]) -> Response:
        if request.method != "PUT":
            return forward()
        if failures:
            return reject(request, 400, failures.pop())
        return forward() if has_checksum(request) else reject(request, 400, "InvalidRequest")

    provider.behaviour = require_checksums
    with running_cluster(1, provider.backups):
        provider.wait_for_backups(2)


def test_entries_of_a_cold_segment_expire_only_after_a_new_copy_was_read_back(
    provider: Provider,
) -> None:
    def freeze_at_once(request: Request, forward: Callable[[], Response]) -> Response:
        is_segment = request.path.endswith(".gz") and "/ledger.0/" not in request.path
        if request.method == "GET" and is_segment:
            return reject(request, 403, "InvalidObjectState")
        return forward()

    with running_cluster(1, provider.archive) as cluster:
        node = cluster.endpoints[0]
        # The first two are segments of the same day.
        for user, days_ago in [("ann@", 3), ("bob@", 3), ("cy@", 4)]:
            provider.freeze(archive_user(provider, node, user, days_ago))
        provider.behaviour = freeze_at_once
        assert run(node, "settings set --retention 1d --yes")[0] == 0
        wait_for("a new copy cannot be read either", lambda: "archive_fails" in read_findings(node))
        assert count_entries(node) == 3

        provider.behaviour = lambda _, forward: forward()
        wait_for("the entries expire", lambda: count_entries(node) == 0)
        code, output = run(node, "export --with-archive --since 9d --until now")
        assert code == 0 and all(user in output for user in ("ann@", "bob@", "cy@")), output
        wait_for("the archive works", lambda: "archive_" not in read_findings(node))


def test_redaction_says_to_restore_a_cold_segment_and_then_erases_it(provider: Provider) -> None:
    with running_cluster(1, provider.archive) as cluster:
        node = cluster.endpoints[0]
        key = archive_user(provider, node, "ann@")
        provider.freeze(key)
        code, output = run(node, "redact --user ann@ --reason r --yes")
        advice = f"{key} is in cold storage: restore it"
        assert code == 1 and advice in output, output
        findings = read_findings(node)
        assert advice in findings and "archive_fails" not in findings, findings

        provider.bucket.Object(key).restore_object(RestoreRequest={"Days": 1})
        wait_for("the leader erases the file", lambda: "archive_" not in read_findings(node))
        code, output = run(node, "redact --user ann@ --reason r --yes")
        assert code == 0 and b"ann@" not in gzip.decompress(provider.read(key)), output


def wait_for_large_copy(provider: Provider, node: str) -> str:
    """Logs 3 MB, and returns the key of the largest file that the backups then share."""
    import_user(node, "ann@", megabytes=3)
    provider.wait_for_backups(2)
    # The first query or restart after a flush makes RocksDB rewrite the oldest file, once.
    assert count_entries(node) > 0
    provider.wait_for_backups(5)
    file = max(provider.bucket.objects.filter(Prefix="backups/files/"), key=lambda it: it.size)
    assert file.size > 200_000
    return file.key


def test_next_backup_repairs_a_missing_replaced_or_cold_file(provider: Provider) -> None:
    with running_cluster(1, provider.backups) as cluster:
        key = wait_for_large_copy(provider, cluster.endpoints[0])
        intact = provider.read(key)
        for damage in (
            provider.bucket.Object(key).delete,
            lambda: provider.bucket.put_object(Key=key, Body=bytes(len(intact))),
            lambda: provider.freeze(key),
        ):
            damage()
            # The first of these may have checked the file already.
            provider.wait_for_backups(2)
            assert provider.read(key) == intact


def test_backups_read_an_unchanged_file_back_rarely_but_in_time_despite_restarts(
    provider: Provider,
) -> None:
    downloads = 0

    def count_downloads(request: Request, forward: Callable[[], Response]) -> Response:
        nonlocal downloads
        response = forward()
        if request.method == "GET" and request.path.endswith(key) and response.content_length > 1:
            downloads += 1
            if provider.bucket.Object(key).last_modified == written:
                # The file has decayed, and keeps its ETag.
                response.set_data(bytes(response.content_length))
        return response

    with running_cluster(1, provider.backups) as cluster:
        key = wait_for_large_copy(provider, cluster.endpoints[0])
        written = provider.bucket.Object(key).last_modified
        provider.behaviour = count_downloads
        began_s = time.monotonic()
        for _ in range(4):
            cluster.signal(1, signal.SIGKILL)
            cluster.start_all()
            provider.wait_for_backups(READ_BACK_BACKUPS // 4)
        provider.wait_for_backups(1)
        assert provider.bucket.Object(key).last_modified > written, "the file was not repaired"
        # The repair reads the file back too, and a kill may repeat that.
        rounds = (time.monotonic() - began_s) // READ_BACK_BACKUPS + 1
        assert downloads <= rounds + 2
