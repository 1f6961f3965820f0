"""TLS on the Redis and HTTP ports of a whole node."""

import http.client
import random
import socket
import ssl
from contextlib import closing, suppress

import pytest
import redis
import trio
import trustme
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from everwrite.errors import ConfigError
from everwrite.server.common.settings.client_tls import ClientTls
from everwrite.server.common.settings.config import load
from everwrite.server.common.settings.node_config import Tls
from tests.server.commands.auth.conftest import running
from tests.support import eventually
from tests.support.ports import free_base
from tests.support.serving import Peer, request

HOST = "127.0.0.1"
AUTHORITY = trustme.CA()
LARGE = random.Random(1).randbytes(900_000)


def issue(folder, authority=AUTHORITY, **settings):
    leaf = authority.issue_cert(HOST)
    leaf.cert_chain_pems[0].write_to_path(folder / "cert.pem")
    leaf.private_key_pem.write_to_path(folder / "key.pem")
    authority.cert_pem.write_to_path(folder / "ca.pem")
    return Tls(folder / "cert.pem", folder / "key.pem", **settings)


def context(trusted=AUTHORITY, issuer=None, version=ssl.TLSVersion.TLSv1_3):
    made = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    made.maximum_version = version
    trusted.configure_trust(made)
    if issuer is not None:
        issuer.issue_cert("client.example").configure_cert(made)
    return made


def connect(server, tls=None, port="redis"):
    peer = Peer(server.node.ports[port])
    peer.sock = (tls or context()).wrap_socket(peer.sock, server_hostname=HOST, suppress_ragged_eofs=False)
    return peer


def https(server, path, tls=None, method="GET", body=None):
    port = server.node.ports["http"]
    with closing(http.client.HTTPSConnection(HOST, port, timeout=60, context=tls or context())) as connection:
        connection.request(method, path, body)
        response = connection.getresponse()
        return response.status, response.read()


def rest(sock):
    """Everything up to the end of the stream."""
    data = b""
    with suppress(ConnectionResetError):
        while chunk := sock.recv(1 << 16):
            data += chunk
    return data


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    folder = tmp_path_factory.mktemp("tls")
    with running(folder, tls=issue(folder)) as started:
        yield started


@pytest.fixture
def client(server):
    url = f"rediss://{HOST}:{server.node.ports['redis']}"
    with redis.Redis.from_url(url, ssl_ca_data=AUTHORITY.cert_pem.bytes().decode(), socket_timeout=60) as made:
        yield made


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_a_connection_ends_with_close_notify(server, version):
    with connect(server, context(version=version)) as peer:
        assert peer.ask("PING") == b"+PONG\r\n"
        assert peer.ask("QUIT") == b"+OK\r\n"
        assert peer.ended()
    with connect(server, context(version=version)) as peer:
        peer.sock.unwrap()
        assert peer.ended()


def test_pipelines_and_messages(client):
    pipeline = client.pipeline(transaction=False)
    for _ in range(5000):
        pipeline.incr("counter")
    assert pipeline.execute() == list(range(1, 5001))
    with client.pubsub() as subscriber:
        subscriber.subscribe("news")
        assert subscriber.get_message(timeout=60)["type"] == "subscribe"
        assert client.publish("news", LARGE) == 1
        assert subscriber.get_message(timeout=60)["data"] == LARGE


def test_a_slow_reader_gets_every_reply_and_delays_nobody(server, client):
    client.set("large", LARGE)
    with connect(server) as peer:
        peer.send(request("GET", "large") * 20 + request("SET", "read", "all"))
        assert peer.sock.recv(1) == b"$"
        assert client.get("read") is None
        expected = (b"$%d\r\n%s\r\n" % (len(LARGE), LARGE) * 20 + b"+OK\r\n")[1:]
        with peer.sock.makefile("rb") as stream:
            assert stream.read(len(expected)) == expected


@pytest.mark.parametrize("command", [("BLPOP", "empty", 0), ("WAIT", 5, 0)])
def test_a_waiting_client_that_leaves_is_noticed(server, command):
    def blocked():
        return server.call(server.node.redis.frontend.statistics)["blocked_clients"]

    with connect(server) as peer:
        peer.send(request(*command))
        eventually(blocked)
        peer.sock.setblocking(False)
        with suppress(ssl.SSLWantReadError):
            peer.sock.unwrap()
    eventually(lambda: not blocked())


@pytest.mark.parametrize("port", ["redis", "http"])
@pytest.mark.parametrize("data", [b"PING\r\n", b"GET /livez HTTP/1.1\r\n\r\n", b"\x16\x03\x01\x00\x08" + b"\xff" * 8])
def test_plaintext_and_garbage_are_closed(server, port, data):
    with Peer(server.node.ports[port]) as peer:
        peer.send(data)
        assert rest(peer.sock)[:1] in (b"", b"\x15")  # at most an alert


def test_a_corrupt_record_closes_the_connection(server):
    with connect(server) as peer, socket.fromfd(peer.sock.fileno(), socket.AF_INET, socket.SOCK_STREAM) as raw:
        raw.settimeout(60)
        raw.sendall(b"\x17\x03\x03\x00\x20" + bytes(32))
        with pytest.raises(ssl.SSLError, match="BAD_RECORD_MAC"):
            peer.sock.recv(1)


def test_only_unfinished_handshakes_time_out(server):
    with Peer(server.node.ports["redis"]) as stalled, connect(server) as idle, connect(server) as later:
        assert later.ask("PING") == b"+PONG\r\n"
        server.call(lambda: server.node.redis.frontend.client_control.close_anonymous(0, in_handshake=True))
        assert stalled.ended()
        assert idle.ask("PING") == b"+PONG\r\n"


def test_https(server):
    assert https(server, "/v1/keys/page", method="PUT", body=LARGE)[0] < 300
    assert https(server, "/v1/keys/page") == (200, LARGE)
    with connect(server, port="http") as peer:
        peer.send(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\nGET /livez HTTP/1.0\r\n\r\n")
        assert rest(peer.sock).count(b"HTTP/1.1 200") == 2


@pytest.mark.slow
def test_client_certificates_and_reload(tmp_path, caplog):
    with running(tmp_path, tls=issue(tmp_path, ca=tmp_path / "ca.pem")) as server:
        other, known = trustme.CA(), context(issuer=AUTHORITY)
        for refused in (context(), context(issuer=other)):
            with pytest.raises(ssl.SSLError, match="ALERT"), connect(server, refused) as peer:
                peer.reply()
        assert https(server, "/livez")[0] == 200
        assert https(server, "/v1/status")[0] == 403
        assert https(server, "/v1/status", known)[0] == 200

        def reload():
            trio.from_thread.run(server.node.redis.tls.reload, trio_token=server._token)

        (tmp_path / "key.pem").write_text("truncated")
        reload()
        reload()
        assert "event=tls_refused" in caplog.text
        with connect(server, known) as old:
            issue(tmp_path, other)
            reload()
            with connect(server, context(other, other)) as new:
                assert new.ask("PING") == old.ask("PING") == b"+PONG\r\n"
        assert https(server, "/v1/status", context(other, other))[0] == 200


def test_optional_client_certificates(tmp_path):
    tls = ClientTls(issue(tmp_path, ca=tmp_path / "ca.pem", client_certificates="optional"), print)
    assert not tls.requires_certificate
    assert tls.redis_context().verify_mode == ssl.CERT_OPTIONAL


@pytest.mark.parametrize("name", ["cert.pem", "key.pem", "ca.pem"])
def test_a_bad_file_is_named(tmp_path, name):
    settings = issue(tmp_path, ca=tmp_path / "ca.pem")
    (tmp_path / name).write_text("not PEM")
    with pytest.raises(ConfigError, match=name):
        ClientTls(settings, print)
    (tmp_path / name).unlink()
    with pytest.raises(ConfigError, match=name):
        ClientTls(settings, print)


def test_incomplete_settings_are_refused():
    with pytest.raises(ConfigError, match=r"needs tls\.key"):
        load(flags={"tls.cert": "c"})
    with pytest.raises(ConfigError, match=r"without tls\.ca"):
        load(flags={"tls.cert": "c", "tls.key": "k", "tls.client_certificates": "required"})


@pytest.mark.slow
@pytest.mark.parametrize("field", ["cn", "uri"])
def test_a_certificate_logs_in_as_its_user(tmp_path, field):
    def of(name):
        """trustme issues no URIs, so its certificate is signed again with one."""
        leaf = AUTHORITY.issue_cert("client.example", common_name=name)
        old = x509.load_pem_x509_certificate(leaf.cert_chain_pems[0].bytes())
        new = x509.CertificateBuilder(
            old.issuer, old.subject, old.public_key(), 1, old.not_valid_before_utc, old.not_valid_after_utc
        ).add_extension(x509.SubjectAlternativeName([x509.UniformResourceIdentifier(f"spiffe://shop/{name}")]), False)
        for each in old.extensions:
            if not isinstance(each.value, x509.SubjectAlternativeName):
                new = new.add_extension(each.value, each.critical)
        signed = new.sign(load_pem_private_key(AUTHORITY.private_key_pem.bytes(), None), SHA256())
        (tmp_path / "client.pem").write_bytes(leaf.private_key_pem.bytes() + signed.public_bytes(Encoding.PEM))
        made = context()
        made.load_cert_chain(tmp_path / "client.pem")
        return made

    name, plain = {"cn": "app", "uri": "spiffe://shop/app"}[field], free_base([0])
    (tmp_path / "password").write_text("secret")
    settings = issue(tmp_path, ca=tmp_path / "ca.pem", client_user=field, plain_port=plain)
    with running(tmp_path, tls=settings, password_file=tmp_path / "password") as server, Peer(plain) as admin:
        assert admin.ask("GET", "k").startswith(b"-NOAUTH")
        admin.ask("AUTH", "secret")
        assert admin.ask("ACL", "SETUSER", name, "on", "~app:*", "+@all") == b"+OK\r\n"
        for version in (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3):
            certified = of("app")
            certified.maximum_version = version
            with connect(server, certified) as peer:
                assert peer.ask("ACL", "WHOAMI") == b"$%d\r\n%s\r\n" % (len(name), name.encode())
                assert peer.ask("GET", "other").startswith(b"-NOPERM")
        assert [https(server, f"/v1/keys/{key}", of("app"))[0] for key in ("app:1", "other")] == [404, 403]
        with connect(server, of("stranger")) as peer:
            assert peer.ask("GET", "app:1").startswith(b"-NOAUTH")
        assert https(server, "/v1/keys/app:1", of("stranger"))[0] == 401

        with connect(server, of("app")) as peer:
            admin.ask("ACL", "SETUSER", name, ">password")
            assert peer.ask("SET", "app:1", 1) == b"+OK\r\n"
            admin.ask("ACL", "SETUSER", name, "off")
            assert rest(peer.sock) == b""
        with connect(server, of("app")) as peer:
            assert peer.ask("GET", "app:1").startswith(b"-NOAUTH")
