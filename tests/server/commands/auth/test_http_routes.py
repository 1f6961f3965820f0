"""Authorization of HTTP requests beyond the one command that stands for each route."""

import base64
import json
import socket

import pytest

from everwrite.server.services.web.shedding import never_refused


def batch(secured, user, *commands):
    return secured.http("POST", "/v1/batch", user, body=json.dumps({"commands": commands}))[0]


def test_a_batch_writes_only_the_keys_that_were_checked(secured):
    secured.set_user("stores", "reset on >stores-secret ~store* +@all")
    search = ["GEORADIUS", "store:places", 1, 1, 5, "km"]
    assert batch(secured, "stores", ["GEOADD", "store:places", 1, 1, "here"], [*search, "STORE", "store:near"]) == 200
    # The first "storedist" is a key to the handler, and an option to the command table.
    assert batch(secured, "stores", [*search, "STORE", "storedist", "storedist", "forbidden"]) == 400
    with secured.connect("admin") as admin:
        assert admin.ask("DEL", "forbidden", "store:places", "store:near") == b":2\r\n"


@pytest.mark.parametrize("rules", ["off", "resetpass >another", "resetkeys"])
def test_revocation_reaches_an_upload(secured, rules):
    secured.set_user("uploader", "reset on >uploader-secret ~* +@all")
    head = b"PUT /v1/keys/upload HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\nExpect: 100-continue\r\n"
    with (
        socket.create_connection(("127.0.0.1", secured.node.ports["http"]), 60) as client,
        client.makefile("rb") as lines,
    ):
        client.sendall(head + b"Authorization: Basic %b\r\n\r\n" % base64.b64encode(b"uploader:uploader-secret"))
        assert lines.readline() + lines.readline() == b"HTTP/1.1 100 Continue\r\n\r\n"
        secured.set_user("uploader", rules)
        client.sendall(b"x")
        assert lines.readline().startswith(b"HTTP/1.1 403")
    assert secured.http("GET", "/v1/keys/upload", "admin")[0] == 404


def test_a_refused_backup_is_audited(secured):
    secured.set_user("operator", "reset on >operator-secret +ew.admin")
    assert secured.http("GET", "/v1/backup/position", "operator")[0] == 403
    (entry,) = secured.call(secured.node.redis.access.audit.recent, 1)
    assert (entry["username"], entry["context"], entry["object"]) == (b"operator", "http", b"backup")


def test_the_admin_right_alone_erases_nothing(secured):
    secured.set_user("operator", "reset on >operator-secret +ew.admin")
    assert secured.http("POST", "/v1/erasures", "operator", body='{"keys": ["k"]}')[0] == 403
    assert secured.http("GET", "/v1/erasures/keys?id=1", "operator")[0] == 403
    assert json.loads(secured.http("GET", "/v1/erasures", "operator")[1]) == []


def test_feeds_cannot_take_the_connections_that_are_reserved_for_probes():
    assert [never_refused(path) for path in (b"/readyz", b"/v1/changes")] == [True, False]
