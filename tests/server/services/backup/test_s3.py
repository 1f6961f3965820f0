"""Backups to SeaweedFS on loopback. EVERWRITE_TEST_WEED names its `weed` program."""

import http.client
import json
import os
import signal
import subprocess
import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from everwrite.errors import BackupError
from everwrite.server.services.backup.destinations import open_destination
from tests.cluster.processes import HOST, Background, http_get, lacks
from tests.server.services.backup.conftest import moment
from tests.server.services.backup.test_backup import fill
from tests.support import eventually, free_port

pytestmark = [pytest.mark.soak, pytest.mark.xdist_group("cluster")]

KEY, SECRET = "backup-key", "backup-secret"


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory):
    weed = os.environ.get("EVERWRITE_TEST_WEED") or lacks("EVERWRITE_TEST_WEED does not name SeaweedFS's `weed`")
    folder = tmp_path_factory.mktemp("seaweedfs")
    identity = {"name": "backup", "credentials": [{"accessKey": KEY, "secretKey": SECRET}], "actions": ["Admin"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
    ports = {
        f"{part}.port{kind}": free_port() for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")
    }
    command = [
        weed, "server", "-s3", f"-dir={folder}", f"-ip={HOST}", f"-ip.bind={HOST}", "-master.telemetry=false",
        "-master.peers=none", "-s3.port.iceberg=0", "-s3.config=s3.json", "-master.volumeSizeLimitMB=64",
        "-volume.max=50", "-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock",
        *(f"-{name}={port}" for name, port in ports.items()),
    ]  # fmt: skip
    with (
        (folder / "log").open("wb") as log,
        subprocess.Popen(command, cwd=folder, stdout=log, stderr=log) as process,
    ):
        try:
            eventually(lambda: http_get(ports["s3.port"], "/")[0], seconds=90, what="SeaweedFS listens")
            shell = [weed, "shell", f"-master={HOST}:{ports['master.port']}.{ports['master.port.grpc']}"]
            subprocess.run(
                shell, input=b"s3.bucket.create -name backups\n", stdout=log, stderr=log, timeout=60, check=True
            )
            yield f"http://{HOST}:{ports['s3.port']}"
        finally:
            process.kill()


@pytest.fixture(autouse=True)
def credentials(endpoint, monkeypatch):
    """Explicit keys, region and endpoint: without them the library would ask the cloud's metadata service."""
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", KEY)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
    monkeypatch.setenv("AWS_REGION", "us-east-1")
    monkeypatch.setenv("AWS_ENDPOINT_URL", endpoint)


def test_backup_retention_verification_and_restore(ew, server):
    url, node = "s3://backups/shop/eu", f"--node={server.address}"
    fill(server, 10)
    old = ew.json("backup", node, url)
    values = fill(server, 20_000)
    first = ew.json("backup", node, url, "--keep=1")
    server.redis.incrby("counter", 7)
    second = ew.json("backup", node, url, "--keep=2")
    assert (first["pruned"], second["pruned"]) == ([old["id"]], [])
    assert first["stored_bytes"] > 20_000_000 > 5000 > second["stored_bytes"]
    assert ew.json("backups", "verify", url, "--all")["keys"] == {first["id"]: 20_000, second["id"]: 20_001}
    server.redis.flushall()
    assert ew.json("restore", url, node)["restored"] == 20_001
    assert server.redis.mget([*values, "counter"]) == [*values.values(), b"7"]

    bucket = open_destination(url)
    assert "is not empty" in ew.refusal(1, "backup", node, "s3://backups/shop")
    bucket.delete(min(bucket.sizes("tables")))
    assert ew.run("backups", "verify", url)[0] == 5


@pytest.mark.parametrize("encrypted", [True, False])
def test_encrypted_tables_and_logs_need_their_key(ew, server, encrypted):
    url, node = f"s3://backups/encrypted-{encrypted}", f"--node={server.address}"
    for name in ("key", "other"):
        (ew.folder / name).write_text(os.urandom(32).hex())
    # Random bytes stay as they are under compression.
    values, options = {"table": os.urandom(20_000), "log": os.urandom(20_000)}, ["--key-file=key"] * encrypted
    server.redis.set("table", values["table"])
    server.node.store.compact()
    server.redis.set("log", values["log"])
    assert ew.json("backup", node, url, "--verify", *options)["verified_keys"] == 2
    bucket = open_destination(url)
    objects = {name: bytes(bucket.get(name)) for name in bucket.sizes("")}
    assert [each[:64] in b"".join(objects.values()) for each in values.values()] == [not encrypted] * 2
    server.redis.flushall()
    for wrong, message in [([], "give its key"), (["--key-file=other"], "another key")] * encrypted:
        for command in ("backup", "restore"):
            assert message in ew.refusal(1, command, node, url, *wrong)
    assert (bucket.sizes("").keys(), server.redis.dbsize()) == (objects.keys(), 0)
    ew.json("restore", url, node, *options)
    assert server.redis.mget(values) == [*values.values()]


@pytest.mark.parametrize("encrypted", [True, False])
def test_an_encrypted_archive_restores_a_point_in_time(ew, server, encrypted):
    url, node = f"s3://backups/archive-{encrypted}", f"--node={server.address}"
    (ew.folder / "key").write_text(os.urandom(32).hex())
    value, options = os.urandom(20_000), ["--key-file=key"] * encrypted
    bucket = open_destination(url)
    service = Background(["backup", node, url, "--archive-log", *options], ew.folder, "backup")
    try:
        eventually(lambda: bucket.sizes("backups"), what="the first backup")
        server.redis.set("archived", value)
        restore = "restore", url, node, f"--at={moment()}"
        server.redis.flushall()
        eventually(lambda: ew.run(*restore, *options)[0] == 0, what="the archive reaches that time")
        assert service.stop(signal.SIGTERM) == 0, service.output()
    finally:
        service.end()
    assert server.redis.getdel("archived") == value
    assert any(value[:64] in bytes(bucket.get(name)) for name in bucket.sizes("")) != encrypted
    assert ew.run("backups", "verify", url, *options)[0] == 0
    if encrypted:
        assert "give its key" in ew.refusal(1, *restore)
        assert server.redis.dbsize() == 0


def test_errors_name_the_cause_and_no_secret(monkeypatch):
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    with pytest.raises(BackupError, match=r"s3://backups/a/REPOSITORY: SignatureDoesNotMatch$"):
        open_destination("s3://backups/a").put("REPOSITORY", b"")


class Restricted(BaseHTTPRequestHandler):
    """A proxy that has no DeleteObjects, and either requires a checksum, as Object Lock does, or refuses it."""

    def forward(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        has_checksum = "x-amz-checksum-sha256" in self.headers
        status, headers = 400, []
        if self.command == "POST" or (has_checksum and not self.server.locked):
            reply = b"<Error><Code>NotImplemented</Code></Error>"
        elif self.command == "PUT" and self.server.locked and not has_checksum:
            reply = b"<Error><Code>InvalidRequest</Code><Message>Content-MD5 is required</Message></Error>"
        else:
            with closing(http.client.HTTPConnection(self.server.upstream, timeout=60)) as upstream:
                upstream.request(self.command, self.path, body, dict(self.headers))
                response = upstream.getresponse()
                status, reply = response.status, response.read()
                headers = [each for each in response.getheaders() if each[0].lower() in ("etag", "last-modified")]
        self.send_response_only(status)
        for name, value in (*headers, ("Content-Length", len(reply))):
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(reply)

    do_GET = do_PUT = do_POST = do_DELETE = forward


@pytest.mark.parametrize("locked", [False, True])
def test_stores_without_bulk_delete_and_with_object_lock(ew, server, endpoint, monkeypatch, locked):
    url, node = f"s3://backups/restricted-{locked}", f"--node={server.address}"
    fill(server, 10)
    with ThreadingHTTPServer((HOST, 0), Restricted) as proxy:
        proxy.upstream, proxy.locked = endpoint.removeprefix("http://"), locked
        threading.Thread(target=proxy.serve_forever).start()
        try:
            monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://{HOST}:{proxy.server_port}")
            old = ew.json("backup", node, url)
            assert ew.json("backup", node, url, "--keep=1", "--verify")["pruned"] == [old["id"]]
            assert [len(open_destination(url).sizes(folder)) for folder in ("backups", "locks")] == [1, 0]
        finally:
            proxy.shutdown()
