"""The fast path: it answers like the application, behind the same guard, and keeps its connection in step."""

import base64
import hashlib
import socket
import ssl
from unittest import mock

import pytest
import trustme

from everwrite.server.common.settings.node_config import Tls
from everwrite.server.services.web.transport.connection import Connection
from tests.server.commands.auth.conftest import PASSWORD, running
from tests.server.services.web.conftest import Api, connected
from tests.support import eventually
from tests.support.http import parse

GET = b"GET /v1/keys/k HTTP/1.1\r\nHost: x\r\n\r\n"
REQUESTS = [
    ("PUT", "k%00", b"v\r\n"),
    ("GET", "k%00"),
    ("HEAD", "k%00"),
    ("PUT", "", b""),
    ("GET", ""),
    ("PUT", "k%00?ttl=5m", b"w"),
    ("DELETE", "k%00"),
    ("GET", "k%00"),
    ("PUT", "s/set/m"),
    ("GET", "s/set"),
    ("GET", "s"),
    ("POST", "s/counter"),
    ("DELETE", "s"),
]


@pytest.fixture
def slow():
    """The paths of the requests that reach the ASGI application."""
    paths, run = [], Connection._run_application

    async def noting(connection, request):
        paths.append(request.path)
        return await run(connection, request)

    with mock.patch.object(Connection, "_run_application", noting):
        yield paths


def whole(api, method, path, body=None, **headers):
    """Send head and body in one packet, so that the path which the request takes does not depend on timing."""
    send, pieces = api.connection.send, []
    with mock.patch.object(api.connection, "send", pieces.append):
        api.connection.request(method, f"/v1/keys/{path}", body, headers)
    send(b"".join(pieces))
    response = api.connection.getresponse()
    return response.status, sorted(each for each in response.getheaders() if each[0] != "date"), response.read()


def test_it_answers_exactly_as_the_application_does(api, server, slow):
    fast = [whole(api, *request) for request in REQUESTS]
    assert slow == []
    with (
        mock.patch.object(server.node.web.http, "fast_path", mock.Mock(**{"start.return_value": False})),
        connected(server.node.ports["http"]) as connection,
    ):
        assert [whole(Api(connection), *request) for request in REQUESTS] == fast
    assert len(slow) == len(REQUESTS)
    assert [status for status, _, _ in fast] == [204, 200, 200, 204, 200, 204, 204, 404, 204, 200, 409, 409, 204]


@pytest.mark.parametrize("size", [1, 900_000, 3_000_000])
def test_pipelined_requests_are_answered_in_order_whichever_path_they_take(api, server, size):
    value = b"v" * size
    api("PUT", "k", value)
    livez, last = GET.replace(b"/v1/keys/k", b"/livez"), GET.replace(b"Host", b"Connection: close\r\nHost")
    with socket.create_connection(("127.0.0.1", server.node.ports["http"])) as client:
        client.sendall(GET)
        client.recv(1, socket.MSG_PEEK)
        client.sendall(GET + livez + GET + last + GET)
        output = b"".join(iter(lambda: client.recv(1 << 20), b""))
    assert [body == value for _, body in parse(output, [b"GET"] * 5)] == [True, True, False, True, True]


def test_a_client_that_leaves_or_half_closes(api, server):
    api("PUT", "k", b"v")
    for ending in (socket.SHUT_WR, socket.SHUT_RDWR):
        with socket.create_connection(("127.0.0.1", server.node.ports["http"])) as client:
            client.sendall(GET)
            client.shutdown(ending)
            assert ending == socket.SHUT_RDWR or b"".join(iter(lambda: client.recv(4096), b"")).endswith(b"\r\nv")
    eventually(lambda: server.node.web.http.statistics().connections == 1)


def test_a_defect_is_a_500_and_the_connection_lives(api, caplog):
    with mock.patch(
        "everwrite.server.services.web.data.execution.decoded", side_effect=ZeroDivisionError("on purpose")
    ):
        assert api.error("GET", "none") == (500, "internal_error")
    assert "on purpose" in caplog.text
    assert api("GET", "none")[0] == 404


@pytest.mark.slow
def test_it_is_guarded_over_tls(tmp_path, slow):
    authority, context = trustme.CA(), ssl.create_default_context()
    authority.configure_trust(context)
    authority.cert_pem.write_to_path(tmp_path / "ca")
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "pem")
    (tmp_path / "password").write_text(PASSWORD)
    tls = Tls(tmp_path / "pem", tmp_path / "pem", tmp_path / "ca", "required")
    certified = ssl.create_default_context(cafile=tmp_path / "ca")
    authority.issue_cert("client").configure_cert(certified)

    def wrapped(sock, context):
        return context.wrap_socket(sock, server_hostname="127.0.0.1")

    def status(method, path, login="shop:secret", body=None, **headers):
        headers |= {"Authorization": "Basic " + base64.b64encode(login.encode()).decode()} if login else {}
        return whole(api, method, path, body, **headers)[0]

    with running(tmp_path, password_file=tmp_path / "password", tls=tls) as server, server.connect() as admin:
        admin.sock = wrapped(admin.sock, certified)
        assert admin.ask("AUTH", PASSWORD) == b"+OK\r\n"
        assert admin.ask("ACL", "SETUSER", "shop", "on", ">secret", "~shop:*", "+@all", "-lpush") == b"+OK\r\n"
        with connected(server.node.ports["http"]) as connection:
            connection.connect()
            connection.sock, api = wrapped(connection.sock, certified), Api(connection)
            assert status("PUT", "shop:1", body=b"v" * 100_000) == 204
            slow.clear()
            assert status("GET", "shop:1") == 200
            assert slow == []
            assert [status("GET", "shop:1", login) for login in ("", "shop:wrong")] == [401, 401]
            connection.connect()  # a wrong password has closed it
            connection.sock = wrapped(connection.sock, certified)
            assert status("GET", "other") == status("GET", "shop:1", Origin="https://elsewhere.test") == 403
            assert status("POST", "shop:l/list", body=b'{"values": ["v"], "side": "left"}') == 403
            login = "Basic " + base64.b64encode(b"shop:secret").decode()
            batch = {"commands": [["SET", "shop:2", "v"], ["GET", "other"]]}
            assert api.error("POST", "/v1/batch", batch, Authorization=login) == (403, "forbidden")
            assert status("GET", "shop:2") == 404
            assert b"\r\nlpush\r\n" in admin.ask("ACL", "LOG")
            with connected(server.node.ports["http"]) as other:
                other.connect()
                other.sock = wrapped(other.sock, context)
                assert Api(other).error("GET", "shop:1", Authorization=login) == (403, "certificate_required")
            assert admin.ask("ACL", "SETUSER", "shop", "off") == b"+OK\r\n"
            assert status("GET", "shop:1") == 401


@pytest.mark.parametrize("value", [b"", b"a\r\nb", bytes(range(256)) * 5], ids=len)
def test_entity_tags_are_those_of_earlier_releases(api, value):
    whole(api, "PUT", "k", value)
    _, headers, body = whole(api, "GET", "k")
    assert (body, dict(headers)["etag"]) == (value, f'"{hashlib.blake2b(value, digest_size=16).hexdigest()}"')
