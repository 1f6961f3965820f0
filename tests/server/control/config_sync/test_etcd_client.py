"""Calls to a real etcd: over TLS, with a user, past endpoints that are gone or something else, and watches."""

from __future__ import annotations

import errno
import http.server
import json
import ssl
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest
import trio
import trustme

from everwrite.errors import ConfigError, ConnectionLostError, ServerError, UnreachableError
from everwrite.server.common.settings import file_changes
from everwrite.server.common.settings.config import Etcd as Settings
from everwrite.server.control.config_sync import etcd_client
from everwrite.server.control.config_sync.etcd_client import EtcdClient, check_etcd
from everwrite.server.control.config_sync.etcd_view import EtcdView, put
from tests.cluster.etcd import Etcd
from tests.cluster.processes import HOST
from tests.support import free_port
from tests.support.openssl import plain_certificates

pytestmark = pytest.mark.slow

VIEW = EtcdView("/everwrite/shop/")


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """With the files that clients of `etcd` need."""
    folder = tmp_path_factory.mktemp("etcd")
    plain_certificates(folder)
    (folder / "password").write_text("secret\n")
    return folder


@pytest.fixture(scope="module")
def etcd(folder: Path) -> Iterator[Etcd]:
    """One that speaks TLS, and wants to know who asks."""
    tokens = f"--auth-token=jwt,sign-method=HS256,priv-key={folder / 'password'}"
    etcd = Etcd(folder, (folder / "server.pem", folder / "server.key"), tokens, "--bcrypt-cost=4")
    try:
        etcd.start()

        async def protect() -> None:
            client = EtcdClient(Settings((etcd.endpoint,), ca=folder / "ca.pem"))
            await client.call("auth/user/add", {"name": "root", "password": "secret"})
            await client.call("auth/role/add", {"name": "root"})
            await client.call("auth/user/grant", {"user": "root", "role": "root"})
            await client.call("auth/enable", {})
            await client.close()

        trio.run(protect)
        yield etcd
    finally:
        etcd.stop()


@pytest.fixture
def settings(folder: Path, etcd: Etcd) -> Settings:
    return Settings((etcd.endpoint,), ca=folder / "ca.pem", user="root", password_file=folder / "password")


async def write(client: EtcdClient, name: str) -> None:
    await client.call("kv/put", put(f"{VIEW.prefix}{name}", b"[]"))


def test_an_authority_without_key_usage_is_trusted(settings: Settings) -> None:
    async def main() -> None:
        client = EtcdClient(settings)
        assert "header" in await client.call("kv/range", VIEW.keys())
        await client.close()

    trio.run(main)


def test_calls_and_watches_log_in_again_after_roles_change(settings: Settings) -> None:
    async def main() -> None:
        client = EtcdClient(settings)
        await client.call("auth/role/add", {"name": "first"})
        view = VIEW.read(await client.call("kv/range", VIEW.keys()))
        await client.call("auth/role/add", {"name": "second"})
        seen: list[Any] = []
        await client.watch(view.watch(), lambda result: bool(seen.append(result)))
        assert [(each["created"], "canceled" in each) for each in seen] == [(True, False)]
        await client.close()

    trio.run(main)


def test_calls_continue_after_etcd_restarts(settings: Settings, etcd: Etcd) -> None:
    async def main() -> None:
        client = EtcdClient(settings)
        await write(client, "one")
        etcd.stop()
        with pytest.raises(UnreachableError, match=r"etcd can't be reached: https://127"):
            await write(client, "two")
        etcd.start()
        await write(client, "two")
        await client.close()

    trio.run(main)


def test_who_isnt_known_is_refused(settings: Settings, folder: Path) -> None:
    (folder / "wrong").write_text("guess")

    async def main() -> None:
        for given, text in (
            (Settings(settings.endpoints, ca=settings.ca), "user name is empty"),
            (Settings(settings.endpoints, ca=settings.ca, user="root", password_file=folder / "wrong"), "auth"),
        ):
            client = EtcdClient(given)
            with pytest.raises(ServerError, match=f"etcd refuses it: .*{text}"):
                await write(client, "x")
            await client.close()
        client = EtcdClient(Settings(settings.endpoints))
        with pytest.raises(UnreachableError, match="certificate verify failed"):
            await write(client, "x")
        await client.close()

    trio.run(main)


def test_a_watch_tells_of_each_change_and_ends_when_it_would_miss_some(settings: Settings) -> None:
    async def main() -> None:
        client = EtcdClient(settings)
        before = VIEW.read(await client.call("kv/range", VIEW.keys()))
        seen: list[Any] = []

        def take(result: Any) -> bool:
            seen.append(result)
            return "events" not in result and "canceled" not in result

        for name in ("document", "document", "other"):
            await write(client, name)
        await client.watch(before.watch(), take)
        after = before.after(seen[-1])
        assert (before.fault, after.fault) == ("", "it has no epoch")
        await client.call("kv/compaction", {"revision": str(before.revision + 3)})
        await client.watch(before.watch(), take)
        assert seen[-1]["canceled"]
        await client.close()

    trio.run(main)


class Other(http.server.BaseHTTPRequestHandler):
    """A web server that is not etcd."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(200 if self.path.endswith("put") else 404)
        self.end_headers()
        self.wfile.write(b'{"hello": 1}' if self.path.endswith("put") else 20 * b"Not found. ")

    def log_message(self, *_: Any) -> None:
        """Nothing."""


def test_endpoints_that_are_something_else_are_passed_over(settings: Settings) -> None:
    with http.server.HTTPServer((HOST, 0), Other) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        wrong = f"http://{HOST}:{free_port()}", f"http://{HOST}:{server.server_port}/"

        async def main() -> None:
            client = EtcdClient(Settings(wrong))
            for path, text in (("kv/put", '{"hello": 1}'), ("kv/range", 20 * "Not found. ")):
                with pytest.raises(ConnectionLostError, match=f"(refused|failed).*; http.*is not etcd.*{text}"):
                    await client.call(path, {})
            await client.close()
            both = {name: getattr(settings, name) for name in ("ca", "user", "password_file")}
            client = EtcdClient(Settings((*wrong, *settings.endpoints), **both))
            await write(client, "x")
            await client.close()

        try:
            trio.run(main)
        finally:
            server.shutdown()
            thread.join()


@contextmanager
def failing_gateway(status: int, error: dict[str, Any]) -> Iterator[str]:
    """The endpoint of a gateway that issues the tokens 1, 2, ... and answers token 1 with `error`."""
    tokens = iter("123456789")

    class Gateway(Other):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            code, answer = 200, dict[str, Any](result={"TTL": "10"})
            if self.path.endswith("authenticate"):
                answer = {"header": {}, "token": next(tokens)}
            elif self.headers["Authorization"] == "1":
                code, answer = status, error
            self.send_response(code)
            self.end_headers()
            self.wfile.write(json.dumps(answer).encode() + b"\n")

    with http.server.HTTPServer((HOST, 0), Gateway) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"http://{HOST}:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


async def first_result(settings: Settings, path: str) -> Any:
    client, seen = EtcdClient(settings), list[Any]()
    try:
        if path != "watch":
            return (await client.call(path, {}))["result"]
        await client.watch({}, lambda result: bool(seen.append(result)))
        return seen[0]
    finally:
        await client.close()


# The error formats of releases other than the installed one.
@pytest.mark.parametrize("path", ["lease/keepalive", "watch"])
@pytest.mark.parametrize(
    ("status", "error"),
    [
        (401, {"code": 16, "message": "etcdserver: invalid auth token"}),
        (401, {"error": {"code": 16, "message": "etcdserver: invalid auth token"}}),
        (200, {"error": {"grpc_code": 16, "http_code": 401, "message": "etcdserver: invalid auth token"}}),
        (500, {"error": "auth: revision in header is old", "message": "auth: revision in header is old", "code": 2}),
    ],
)
def test_a_rejected_token_is_replaced(folder: Path, path: str, status: int, error: dict[str, Any]) -> None:
    with failing_gateway(status, error) as endpoint:
        settings = Settings((endpoint,), ca=folder / "ca.pem", user="root", password_file=folder / "password")
        assert trio.run(first_result, settings, path) == {"TTL": "10"}


@pytest.mark.parametrize("path", ["lease/keepalive", "watch"])
@pytest.mark.parametrize(
    ("code", "message", "raised"), [(14, "no leader", ConnectionLostError), (7, "permission denied", ServerError)]
)
def test_other_streaming_errors_are_raised(
    folder: Path, path: str, code: int, message: str, raised: type[Exception]
) -> None:
    with failing_gateway(200, {"error": {"grpc_code": code, "message": message}}) as endpoint:
        settings = Settings((endpoint,), ca=folder / "ca.pem", user="root", password_file=folder / "password")
        with pytest.raises(raised, match=f"{message}$"):
            trio.run(first_result, settings, path)


def test_an_address_that_is_none_is_trouble_as_any_other() -> None:
    async def main() -> None:
        for wrong in ("http://etcd..example:2379", "http://[::1:2379"):
            client = EtcdClient(Settings((wrong,)))
            with pytest.raises(UnreachableError, match="etcd can't be reached: http"):
                await client.call("kv/range", {})
            with pytest.raises(UnreachableError, match="etcd can't be reached: http"):
                await client.watch({}, lambda _: True)
            await client.close()

    trio.run(main)


def test_files_that_are_replaced_count_from_the_next_call_on(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    authority, asked = trustme.CA(), list[str]()

    class Gateway(http.server.BaseHTTPRequestHandler):
        """Notes whom it was asked by."""

        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            subject = dict(each[0] for each in self.connection.getpeercert()["subject"])  # type: ignore[attr-defined]
            asked.append(subject["commonName"])
            self.send_response(200)
            self.send_header("Content-Length", "13")
            self.end_headers()
            self.wfile.write(b'{"header": 1}')

        def log_message(self, *_: Any) -> None:
            """Nothing."""

    def show(name: str) -> None:
        issued = authority.issue_cert(HOST, common_name=name)
        issued.private_key_and_cert_chain_pem.write_to_path(tmp_path / "cert")

    async def main(port: int) -> None:
        files = {name: tmp_path / name for name in ("ca", "cert")}
        client = EtcdClient(Settings((f"https://{HOST}:{port}",), **files))
        with pytest.raises(UnreachableError, match="certificate verify failed"):
            await client.call("kv/range", {})
        authority.cert_pem.write_to_path(tmp_path / "ca")
        for _ in range(2):
            await client.call("kv/range", {})
        (tmp_path / "cert").write_text("half of it")
        await client.call("kv/range", {})
        assert f"{tmp_path / 'cert'}: can't be used for etcd" in caplog.text
        show("a-new-one-of-another-length")
        with patch.object(etcd_client, "tls_context", side_effect=OSError(errno.EMFILE, "Too many open files")):
            await client.call("kv/range", {})
        await client.call("kv/range", {})  # too early for another attempt
        with patch.object(file_changes, "time", Mock(monotonic=lambda: time.monotonic() + file_changes.LOOK_SECONDS)):
            await client.call("kv/range", {})
        await client.close()

    trustme.CA().cert_pem.write_to_path(tmp_path / "ca")
    show("old")
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.verify_mode = ssl.CERT_REQUIRED
    authority.configure_trust(context)
    authority.issue_cert(HOST).configure_cert(context)
    with http.server.ThreadingHTTPServer((HOST, 0), Gateway) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            trio.run(main, server.server_port)
        finally:
            server.shutdown()
            thread.join()
    assert asked == [*["old"] * 5, "a-new-one-of-another-length"]


def test_files_that_cant_be_used_are_named(tmp_path: Path) -> None:
    other = tmp_path / "other"
    other.write_bytes(b"\xff")
    for name in ("ca", "cert", "password_file"):
        for path in (tmp_path / "none", other):
            with pytest.raises(ConfigError, match=str(path)):
                check_etcd(Settings(("http://h:1",), **{name: path}))
