"""The HTTP client against a loopback server."""

import socket
import ssl
import threading
from base64 import b64encode
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
import trio

from everwrite.errors import ConfigError
from everwrite.server.common.settings.config import load
from everwrite.server.common.util import http_client
from tests.support import free_port
from tests.support.openssl import plain_certificates


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.seen.append((self.command, self.path, self.headers["Authorization"], body))
        self.send_response(self.server.status)
        self.send_header("Location", "/elsewhere")
        self.end_headers()
        self.wfile.write(b"[1, 2]")

    do_POST = do_GET

    def log_message(self, *_):
        pass


@pytest.fixture
def server(monkeypatch):
    for name in ("http_proxy", "all_proxy", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.seen, server.status = [], 200
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.mark.parametrize("target", ["/v1/why/..", "/v1/why/a%2F.%FF?x=%00"])
def test_the_target_is_sent_verbatim(server, target):
    assert http_client.request(server.server_address, "POST", target, b"x", 30) == (200, b"[1, 2]")
    assert server.seen == [("POST", target, None, b"x")]


def test_only_webhooks_use_the_proxy(server, monkeypatch):
    url = f"http://127.0.0.1:{server.server_port}"
    monkeypatch.setenv("http_proxy", url)
    http_client.request(server.server_address, "GET", "/a", None, 30)
    assert trio.run(http_client.get_json, server.server_address, "/b", 30) == (200, [1, 2])
    trio.run(http_client.post_json, f"{url}/c", b"{}")
    assert [seen[1] for seen in server.seen] == ["/a", "/b", f"{url}/c"]


@pytest.mark.parametrize(
    "variables",
    [{"ALL_PROXY": "socks5://{}"}, {"ALL_PROXY": "http://{}"}, {"http_proxy": "{}", "no_proxy": "127.0.0.1"}],
)
def test_webhooks_ignore_all_proxy_and_obey_no_proxy(server, monkeypatch, variables):
    address = f"127.0.0.1:{server.server_port}"
    for name, value in variables.items():
        monkeypatch.setenv(name, value.format(address))
    trio.run(http_client.post_json, f"http://{address}/c", b"{}")
    assert [seen[1] for seen in server.seen] == ["/c"]


def test_a_silent_node_fails_after_the_idle_timeout():
    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(OSError, match=r"^(Read|Connect)Timeout$"):
        trio.run(http_client.get_json, silent.getsockname(), "/", 60, 0.05)


@pytest.mark.parametrize("status", [301, 302, 307])
def test_a_redirected_post_fails_and_keeps_the_password_secret(server, caplog, status):
    server.status = status
    caplog.set_level("DEBUG")
    with pytest.raises(OSError, match=f"^it answers {status}; redirects are not followed$"):
        trio.run(http_client.post_json, f"http://me:secret@127.0.0.1:{server.server_port}/", b"{}")
    assert server.seen == [("POST", "/", "Basic bWU6c2VjcmV0", b"{}")]
    assert "secret" not in caplog.text


def test_an_oversized_response_is_refused(server, monkeypatch):
    monkeypatch.setattr(http_client, "BODY_BYTES_MAX", 3)
    with pytest.raises(ValueError, match="larger than 3 bytes"):
        trio.run(http_client.get_json, server.server_address, "/", 30)


def test_failures_name_their_cause():
    with pytest.raises(OSError, match="Connection refused"):
        trio.run(http_client.get_json, ("127.0.0.1", free_port()), "/", 30)
    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(TimeoutError, match="no response within"):
        trio.run(http_client.get_json, silent.getsockname(), "/", 0.05)


@pytest.mark.parametrize(
    ("address", "reason"),
    [
        ("me:secret/x@127.0.0.1:{port}", "must have a port from 1 to 65535; percent-encode"),
        ("me:secret#x@127.0.0.1:{port}", "must have a port from 1 to 65535; percent-encode"),
        ("me:[secret@127.0.0.1:{port}", "must be a valid URL; percent-encode"),
        ("me:secret@127.0.0.1:{wrapped}", "must have a port from 1 to 65535"),
        ("me:secret@127.0.0.1:0", "must have a port from 1 to 65535"),
        ("me:secret@/", "must name a host"),
    ],
)
def test_an_invalid_webhook_or_proxy_is_refused_without_quoting_it(server, monkeypatch, address, reason):
    url = "http://" + address.format(port=server.server_port, wrapped=server.server_port + 65536)
    with pytest.raises(OSError, match=f"^the URL {reason}") as webhook:
        trio.run(http_client.post_json, url, b"{}")
    with pytest.raises(ConfigError, match=f"--alert-webhook: {reason}") as setting:
        load(flags={"alert_webhook": url})
    monkeypatch.setenv("http_proxy", url)
    with pytest.raises(OSError, match=f"^http_proxy {reason}") as proxy:
        trio.run(http_client.post_json, f"http://127.0.0.1:{server.server_port}", b"{}")
    assert "secret" not in f"{webhook.value} {setting.value} {proxy.value}"
    assert server.seen == []


@pytest.mark.parametrize(
    "flags",
    [
        {"alert_webhook": "hooks.example/secret"},
        {"alert_webhook": "https://me:my secret@hooks.example/"},
        {"etcd.endpoints": "https://me:secret@etcd.example:2379"},
    ],
)
def test_configuration_errors_omit_credentials(flags):
    with pytest.raises(ConfigError, match="must be") as caught:
        load(flags=flags)
    assert "secret" not in str(caught.value)


def test_percent_encoded_credentials_are_decoded(server):
    trio.run(http_client.post_json, f"http://me:a%2Fb%40c@127.0.0.1:{server.server_port}/", b"{}")
    assert server.seen == [("POST", "/", "Basic " + b64encode(b"me:a/b@c").decode(), b"{}")]


def test_a_response_that_echoes_the_request_is_not_quoted(server, monkeypatch):
    def echo(handler):
        handler.rfile.read(2)
        handler.wfile.write(handler.raw_requestline + b"\r\n")

    monkeypatch.setattr(Handler, "do_POST", echo)
    with pytest.raises(OSError, match=r"^the server sent no valid HTTP response$"):
        trio.run(http_client.post_json, f"http://127.0.0.1:{server.server_port}/secret", b"{}")


def test_a_webhook_trusts_an_authority_without_key_usage(server, monkeypatch, tmp_path):
    ca, cert, key = plain_certificates(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(cert, key)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    url = f"https://127.0.0.1:{server.server_port}/"
    with pytest.raises(OSError, match="certificate verify failed"):
        trio.run(http_client.post_json, url, b"{}")
    monkeypatch.setenv("SSL_CERT_FILE", str(ca))
    trio.run(http_client.post_json, url, b"{}")
    assert server.seen == [("POST", "/", None, b"{}")]
