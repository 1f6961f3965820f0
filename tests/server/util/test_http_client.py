"""The HTTP client against a loopback server."""

import socket
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
import trio

from everwrite.server.util import http_client
from tests.support import free_port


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


def test_a_redirected_post_fails_and_keeps_the_password_secret(server, caplog):
    server.status = 302
    caplog.set_level("DEBUG")
    with pytest.raises(OSError, match=r"^it answers 302; redirects are not followed$"):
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
