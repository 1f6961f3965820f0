"""The change feed of one node, over HTTP, EW.CHANGES and the Python clients."""

import base64
import http.client
import json
import shutil
from contextlib import closing, contextmanager

import anyio
import pytest

import everwrite
from everwrite.server.services.feed import source
from tests.server.commands.auth.conftest import PASSWORD, running
from tests.support import eventually
from tests.support.differential import decode


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    folder = tmp_path_factory.mktemp("feed")
    (folder / "password").write_text(f"{PASSWORD}\n")
    with running(folder, password_file=folder / "password") as server:
        server.set_user("admin", "on >admin-secret ~* +@all")
        yield server


@pytest.fixture
def admin(server):
    with server.connect("admin") as peer:
        yield peer


def address(server, user="admin", database=0):
    return f"redis://{user}:{user}-secret@127.0.0.1:{server.node.ports['redis']}/{database}"


@contextmanager
def stream(server, query, user="admin", **headers):
    headers["Authorization"] = "Basic " + base64.b64encode(f"{user}:{user}-secret".encode()).decode()
    with closing(http.client.HTTPConnection("127.0.0.1", server.node.ports["http"], timeout=60)) as connection:
        connection.request("GET", f"/v1/changes?{query}", headers=headers)
        with connection.getresponse() as response:
            yield response


def next_event(response):
    return next(event for event in map(json.loads, response) if event["op"] != "checkpoint")


def test_ndjson(server, admin):
    with stream(server, "prefix=nd%3A") as response:
        assert response.getheader("content-type") == "application/x-ndjson"
        cursor = json.loads(response.readline())["cursor"]
        admin.ask("SET", "other", "x")
        admin.ask("SET", "nd:1", "caf\N{LATIN SMALL LETTER E WITH ACUTE}\n".encode(), "PX", "1")
        written, expired = next_event(response), next_event(response)
        admin.ask("ZADD", "nd:2", "inf", b"\xff")
        binary = next_event(response)
    assert written == {
        "id": written["id"],
        "op": "set",
        "key": "nd:1",
        "type": "string",
        "value": "caf\N{LATIN SMALL LETTER E WITH ACUTE}\n",
        "expires_at_ms": written["expires_at_ms"],
        "region": "local",
        "timestamp_ms": written["timestamp_ms"],
    }
    assert (expired["op"], expired["key"]) == ("expire", "nd:1")
    assert (binary["key"], binary["elements"], binary["encoding"]) == ("bmQ6Mg==", {"/w==": "inf"}, "base64")
    with stream(server, f"prefix=nd:&cursor={cursor}&follow=false") as response:
        *again, last = map(json.loads, response)
    assert [each["id"] for each in again] == [written["id"], expired["id"], binary["id"]]
    assert last["caught_up"]


def test_server_sent_events_resume_by_their_id(server, admin):
    admin.ask("HSET", "sse:1", "f", "v")
    query, accept = "prefix=sse:&snapshot=initial&follow=false", "text/event-stream"
    with stream(server, query, Accept=accept) as response:
        assert response.getheader("content-type").startswith(accept)
        blocks = response.read().decode().split("\n\n")[:-1]
    events = [dict(line.split(": ", 1) for line in block.splitlines()) for block in blocks]
    data = [json.loads(each["data"]) for each in events if "event" not in each]
    assert [each["op"] for each in data] == ["snapshot_begin", "set", "snapshot_end"]
    assert (data[1]["elements"], data[1]["snapshot"]) == ({"f": "v"}, True)
    admin.ask("DEL", "sse:1")
    with stream(server, query, Accept=accept, **{"Last-Event-ID": events[-1]["id"]}) as response:
        assert json.loads(response.readline().removeprefix(b"data: "))["op"] == "delete"


def test_errors(server, admin):
    for query, code in [("cursor=x", "invalid_cursor"), ("snapshot=x", "bad_request"), ("prefx=a", "bad_request")]:
        with stream(server, query) as response:
            assert (response.status, json.load(response)["error"]["code"]) == (400, code)
    for words in (["CURSOR"], ["LIMIT", "1"], ["BLOCK", "-1"], ["SNAPSHOT", "x"], ["FORMAT", "xml"]):
        assert admin.ask("EW.CHANGES", *words).startswith(b"-ERR ")
    with everwrite.Client(address(server)) as client:
        with pytest.raises(everwrite.CursorError):
            client.watch(cursor="x")
        feed = client.watch()
        client.put(b"cut", b"")
        server.node.store.compact()
        with pytest.raises(everwrite.CursorExpiredError):
            feed.poll(30)
    with stream(server, f"cursor={feed.cursor}") as response:
        assert (response.status, json.load(response)["error"]["code"]) == (410, "cursor_expired")


def test_the_command_blocks_until_there_is_an_event(server, admin):
    cursor, events, caught_up = decode(admin.ask("EW.CHANGES", "PREFIX", "resp:"))
    assert (events, caught_up) == ([], 1)
    admin.send(b"EW.CHANGES PREFIX resp: CURSOR %b BLOCK 10000\r\n" % cursor)
    with server.connect("admin") as writer:
        writer.ask("XADD", "resp:1", "5-1", "f", "v")
    assert json.loads(decode(admin.reply())[1][0])["elements"] == {"5-1": ["f", "v"]}


def test_clients_watch_their_database(server):
    with everwrite.Client(address(server, database=2)) as client, everwrite.Client(address(server)) as other:
        feed = client.watch()
        cursor = feed.cursor
        other.put(b"elsewhere", b"")
        client.counter(b"n").increment(3)
        change = next(feed)
        assert (change.op, change.key, change.value, change.region) == ("set", b"n", b"3", "local")
        assert feed.poll(0) == []

    async def again():
        async with everwrite.AsyncClient(address(server, database=2)) as client:
            return await anext(await client.watch(cursor=cursor))

    assert anyio.run(again, backend="trio") == anyio.run(again, backend="asyncio") == change


def test_key_patterns_apply_to_open_feeds(server, admin):
    server.set_user("narrow", "reset on >narrow-secret ~acl:a* ~acl:b* %W~acl:c* +@read +@connection")
    with stream(server, "prefix=acl:", "narrow") as response, everwrite.Client(address(server, "narrow")) as client:
        feed = client.watch(b"acl:")
        admin.ask("MSET", "acl:c", "1", "acl:d", "1", "acl:b", "1")
        assert (next_event(response)["key"], next(feed).key) == ("acl:b", b"acl:b")
        server.set_user("narrow", "resetkeys ~acl:a*")
        admin.ask("MSET", "acl:b", "2", "acl:a", "2")
        assert (next_event(response)["key"], next(feed).key) == ("acl:a", b"acl:a")
        snapshot = client.watch(b"acl:", snapshot=True)
        assert [next(snapshot).key for _ in range(3)] == [b"", b"acl:a", b""]
        server.set_user("narrow", "-scan")
        with pytest.raises(everwrite.AuthenticationError, match="scan"):
            client.watch(snapshot=True)


@pytest.mark.parametrize("rules", ["-ew.changes", "off", "resetpass >another"])
def test_revocation_ends_open_feeds(server, admin, rules):
    server.set_user("brief", "reset on >brief-secret ~* +@read +@connection")
    with stream(server, "", "brief") as response, everwrite.Client(address(server, "brief")) as client:
        feed = client.watch()
        server.set_user("brief", rules)
        admin.ask("SET", "after", "revocation")
        assert next_event(response)["code"] == "forbidden"
        assert response.read() == b""
        with pytest.raises(everwrite.AuthenticationError):
            next(feed)


@pytest.mark.slow
@pytest.mark.parametrize("code", ["forbidden", "unavailable"])
def test_an_idle_stream_ends_before_its_next_checkpoint(server, monkeypatch, code):
    monkeypatch.setattr("everwrite.server.services.web.routes.feed_routes.WAIT_SECONDS", 3600)
    server.set_user("idle", "reset on >idle-secret ~* +@read +@connection")
    with stream(server, "", "idle") as response:
        eventually(lambda: server.node.events.feed.source.watches_log)
        if code == "forbidden":
            server.set_user("idle", "off")
        else:
            monkeypatch.setattr(server.node, "state", "draining")
        assert next_event(response)["code"] == code


@pytest.mark.slow
def test_a_stalled_consumer_makes_the_node_read_no_further(server, admin):
    def sent():
        return server.call(server.node.statistics)["feed_events_sent"]

    count, before = 200, sent()
    with stream(server, "prefix=slow:") as response:
        for number in range(count):
            admin.ask("SET", f"slow:{number}", b"x" * 200_000)
        eventually(lambda: sent() > before)
        # What was read fits into the socket buffers.
        assert sent() - before < count // 2
        assert [next_event(response)["key"] for _ in range(count)] == [f"slow:{number}" for number in range(count)]


@pytest.mark.slow
def test_a_consumer_is_told_of_changes_that_a_restored_node_has_lost(tmp_path, monkeypatch):
    @contextmanager
    def client_of(name):
        with running(tmp_path / name) as node, everwrite.Client(f"127.0.0.1:{node.node.ports['redis']}") as client:
            yield client

    monkeypatch.setattr(source, "CATCH_UP_SECONDS", 0)
    with client_of("original") as client:
        client.put(b"kept", b"")
    shutil.copytree(tmp_path / "original", tmp_path / "restored")
    with client_of("original") as client:
        feed = client.watch()
        client.put(b"lost", b"")
        assert next(feed).key == b"lost"
    with client_of("restored") as client:
        assert [each.op for each in client.watch(cursor=feed.cursor, snapshot="never").poll(0)] == ["rewind"]
        renewed = client.watch(cursor=feed.cursor)
        assert [next(renewed).op for _ in range(3)] == ["snapshot_begin", "set", "snapshot_end"]
        assert next(client.watch(cursor=feed.cursor, snapshot="when_needed")).op == "snapshot_begin"
