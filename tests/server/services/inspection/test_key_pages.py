"""The pages of a key's value, for each type."""

import base64
import hashlib
import json
from urllib.parse import urlencode

import msgspec
import pytest

from tests.server.commands.auth.conftest import PASSWORD, running

NAMES = [b"%03d\xff<b>" % number for number in range(605)]


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    folder = tmp_path_factory.mktemp("paged")
    (folder / "password").write_text(PASSWORD)
    with running(folder, password_file=folder / "password") as server:
        server.set_user("admin", "on >admin-secret ~* &* +@all")
        server.set_user("narrow", "on >narrow-secret ~* +info +ew.why +hscan +xrange")
        yield server


def write(server, *commands):
    with server.connect("admin") as peer:
        for command in commands:
            assert not peer.ask(*command).startswith(b"-"), command


def replica(server, key, cursor=None, user="admin"):
    query = {"key": key} | ({} if cursor is None else {"cursor": cursor, "region": "local", "node": "local-0"})
    status, body = server.http("GET", f"/v1/cluster/key?{urlencode(query)}", user)
    assert status == 200, body
    return json.loads(body)["regions"][0]


def raw(shown):
    return shown["text"].encode() if "text" in shown else base64.b64decode(shown["base64"])


def pages(server, key, cursor=None):
    found = [replica(server, key, cursor)["page"]]
    while found[-1]["next"]:
        found.append(replica(server, key, found[-1]["next"])["page"])
    return found


def rows(found):
    return [tuple(map(raw, row)) for page in found for row in page["rows"]]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "columns", "row", "has_last"),
    [
        (lambda n, name: ("SADD", name), ["Member"], lambda n, name: (name,), False),
        (lambda n, name: ("HSET", name, n), ["Field", "Value"], lambda n, name: (name, b"%d" % n), False),
        (lambda n, name: ("RPUSH", name), ["Item"], lambda n, name: (name,), True),
        (lambda n, name: ("ZADD", n, name), ["Member", "Score"], lambda n, name: (name, b"%d" % n), True),
        (
            lambda n, name: ("XADD", f"1-{n}", "f", name),
            ["ID", "Fields"],
            lambda n, name: (b"1-%d" % n, b"f", name),
            True,
        ),
    ],
)
def test_the_pages_have_each_element_once(server, command, columns, row, has_last):
    key = command(0, b"")[0]
    write(server, *((key, key, *command(*each)[1:]) for each in enumerate(NAMES)))
    found = pages(server, key)
    assert [(page["columns"], len(page["rows"])) for page in found] == [(columns, 20)] * 30 + [(columns, 5)]
    assert rows(found) == [row(*each) for each in enumerate(NAMES)]
    assert bool(found[0]["last"]) == has_last
    if has_last:
        [last] = pages(server, key, found[0]["last"])
        assert rows([last])[-1] == row(604, NAMES[604])


@pytest.mark.parametrize(
    "value", ["x\u20ac".encode() * 3000 + b"!", b"a" + "\u20ac".encode() * 3000, b"\xff\xe2" * 5000]
)
def test_a_long_string_is_split_between_characters(server, value):
    write(server, ("SET", "long", value))
    lines = [page["lines"][0] for page in pages(server, "long")]
    assert b"".join(map(raw, lines)) == value
    assert {"text" in line for line in lines} == {b"\xff" not in value}
    assert len(lines) == 3


def test_long_cells_and_wide_entries_are_cut(server):
    write(server, ("XADD", "wide", "1-1", "big", "v" * 100_000, *range(198)))
    page = replica(server, "wide")["page"]
    assert (page["rows"][0][2], page["cells_left_out"]) == ({"text": "v" * 1024, "bytes": 100_000}, [160])


def test_a_small_document_is_indented_and_a_large_one_is_browsed(server):
    write(server, ("JSON.SET", "doc", "$", '{"a":[9007199254740993]}'))
    assert b"\n".join(map(raw, replica(server, "doc")["page"]["lines"])) == b'{\n  "a": [\n    9007199254740993\n  ]\n}'
    members = {f'{number:02}"\u00e9': number for number in range(45)}
    document = {"": members, "items": [*range(1500)], "text": "t" * 5000}
    write(server, ("JSON.SET", "doc", "$", json.dumps(document)))
    [root] = pages(server, "doc")
    assert [name for name, _ in rows([root])] == [b'""', b'"items"', b'"text"']
    in_object, in_text = (pages(server, "doc", root["links"][at]) for at in (0, 2))
    assert [tuple(map(json.loads, row)) for row in rows(in_object)] == [*members.items()]
    assert json.loads(b"".join(raw(page["lines"][0]) for page in in_text)) == document["text"]
    second = replica(server, "doc", replica(server, "doc", root["links"][1])["page"]["next"])["page"]
    assert (second["facts"], rows([second])[0]) == ([["Path", {"text": "$.items"}]], (b"20", b"20"))
    write(server, ("JSON.DEL", "doc", "$.items"))
    assert replica(server, "doc", second["next"])["error"] == "the document no longer has this value"


def test_types_without_elements_are_shown_by_their_figures(server):
    write(server, ("PFADD", "sketch", "a", "b"), ("BF.RESERVE", "filter", 0.01, 5000), ("BF.ADD", "filter", "a"))
    assert replica(server, "sketch")["page"]["facts"] == [["Distinct elements", {"text": "about 2"}]]
    facts = dict(replica(server, "filter")["page"]["facts"])
    assert (facts["Capacity"], facts["Number of items inserted"]) == ({"text": "5,000"}, {"text": "1"})
    assert replica(server, "filter", user="narrow")["page"] is None


def test_each_part_of_a_page_needs_the_right_to_its_command(server):
    write(
        server,
        ("HSET", "h", "f", "v"), ("HPEXPIREAT", "h", 4 * 10**12, "FIELDS", 1, "f"),
        ("XGROUP", "CREATE", "s", "workers", "$", "MKSTREAM"), ("SET", "secret", "x" * 5000), ("RPUSH", "l", "x"),
    )  # fmt: skip
    assert replica(server, "h")["page"]["times"] == ["Expires", [4 * 10**12]]
    assert raw(replica(server, "s")["page"]["facts"][0][1]).startswith(b"workers: 0 consumers, 0 pending")
    assert replica(server, "h", user="narrow")["page"]["times"] is None
    assert replica(server, "s", user="narrow")["page"]["facts"] == []
    for key, cursor in (("secret", "string:0"), ("l", "sequence:0"), ("doc", "json:")):
        assert replica(server, key, user="narrow")["page"] is None
        assert "may not read" in replica(server, key, cursor, "narrow")["error"]


@pytest.mark.parametrize(
    "cursor",
    ["", "none:", "sequence:-1", "sequence:" + "9" * 30, "map:0", b"\xff:\xff", "json:{", b"json:\xff", "json:[[],0]"],
)
def test_a_foreign_cursor_is_an_error(server, cursor):
    write(server, ("RPUSH", "list", "x"))
    found = replica(server, "list", cursor)
    assert found["error"]
    assert "page" not in found
    assert server.http("GET", "/v1/cluster/key?key=list&cursor=sequence:0", "admin")[0] == 400


@pytest.mark.parametrize("size", [5000, 1 << 20])
def test_the_fingerprint_of_a_long_string_is_that_of_earlier_releases(server, size):
    write(server, ("SET", "hashed", value := b"v" * size))
    parts = msgspec.msgpack.encode(["string", [value], None, None])
    assert replica(server, "hashed")["fingerprint"] == hashlib.blake2b(parts, digest_size=8).hexdigest()


@pytest.mark.parametrize("cursor", [None, "string:0", "json:", "map:0"])
def test_pages_obey_key_patterns(server, cursor):
    server.set_user("shop", "on >shop-secret ~shop:* %W~drop:* +@all -@admin")
    for key, status in (("shop:a", 200), ("other", 403), ("drop:a", 403)):
        write(server, ("SET", key, "x" * 5000))
        query = {"key": key} | ({} if cursor is None else {"cursor": cursor, "region": "local"})
        assert server.http("GET", f"/v1/cluster/key?{urlencode(query)}", "shop")[0] == status


@pytest.mark.parametrize(
    ("user", "headers", "status"),
    [
        ("admin", {}, 404),
        ("narrow", {}, 403),
        ("admin", {"Origin": "http://other.example"}, 403),
        ("admin", {"Sec-Fetch-Site": "cross-site"}, 403),
    ],
)
def test_cancelling_needs_the_admin_right_and_the_own_origin(server, user, headers, status):
    assert server.http("POST", "/v1/operations/cancel", user, headers, '{"id": "pins"}')[0] == status
