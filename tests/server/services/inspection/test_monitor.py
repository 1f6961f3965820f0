"""Error counts, vital signs, hot keys, big keys and the slow log of a running node."""

import json

import pytest
import redis

from everwrite.api.database import Database
from everwrite.server.common.util.stalls import CAUSES
from everwrite.server.services.inspection.monitor import WINDOW_SAMPLES, seconds_until_full
from tests.server.commands.auth.conftest import PASSWORD, running
from tests.support import eventually
from tests.support.browser import browser_page, expect
from tests.support.serving import request

MARKUP = '<img src=x onerror="alert(1)">'


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    folder = tmp_path_factory.mktemp("monitored")
    (folder / "password").write_text(PASSWORD)
    with running(folder, password_file=folder / "password") as server:
        server.set_user("admin", "on >admin-secret ~* &* +@all")
        server.set_user("shop", "on >shop-secret ~shop:* +info +scan +type")
        yield server


@pytest.fixture
def server(shared):
    """The node, without keys and with an empty window."""
    with shared.connect("admin") as peer:
        peer.ask("FLUSHALL")
    for _ in range(WINDOW_SAMPLES + 1):
        shared.call(shared.node.web.monitor.sample)
    return shared


def get(server, path="", user="admin", method="GET"):
    status, body = server.http(method, f"/v1/cluster{path}", user)
    assert status == 200, body
    return json.loads(body)


def counts(server):
    vitals = server.call(server.node.web.monitor.vitals)
    return vitals.replies, vitals.errors


def test_the_time_until_the_disk_is_full():
    histories = [], [(0, 90)], [(0, 80), (5, 90)], [(0, 100), (5, 20), (10, 80)]
    assert list(map(seconds_until_full, histories)) == [None, None, None, 40]


def test_a_join_that_lacks_disk_space_is_a_vital_sign(server, monkeypatch):
    assert server.call(server.node.web.monitor.vitals).join_needs_bytes == 0
    stats, lacking = Database.stats, {"join_lacks_bytes": 400, "disk_reserve_bytes": 50}
    monkeypatch.setattr(Database, "stats", lambda db: stats(db) | lacking)
    assert server.call(server.node.web.monitor.vitals).join_needs_bytes == 450


def pipeline(server, commands):
    with server.connect("admin") as peer:
        peer.send(b"".join(request(*command) for command in commands))
        for _ in commands:
            peer.reply()


@pytest.mark.parametrize("protocol", [2, 3])
def test_each_reply_and_error_counts_once(server, protocol):
    lines = (
        f"HELLO {protocol}; GET k; GET k; GET missing; HSET h f v; HGETALL h; INCRBY n -5; ZADD z -1 m; ZSCORE z m;"
        "SMEMBERS none; INFO server; NOSUCH; LLEN k; MULTI; LLEN k; CLIENT ID; GET k; EXEC; BLPOP none 0.001;"
        "CONFIG SET port 1; SUBSCRIBE c"
    )
    # The value looks like replies, and is sent in several pieces.
    commands = [("SET", "k", b"\r\n-FAKE x\r\n" * 200_000), *(line.split() for line in lines.split(";"))]
    pipeline(server, commands)
    assert counts(server) == (len(commands), {"ERR": 2, "WRONGTYPE": 2}), "with AUTH, and without the subscription"


def test_the_handshake_of_a_client_library_is_no_error(server):
    with redis.Redis("127.0.0.1", server.node.ports["redis"], password=PASSWORD, protocol=3) as client:
        client.ping()
    assert counts(server)[1] == {}


def test_scripts_cannot_make_unlimited_codes(tmp_path):
    codes = ['a"b', "X" * 32, *(one + other for one in "ABCDEFGHIJ" for other in "ABCDEFGHIJ")]
    with running(tmp_path) as server, server.connect() as peer:
        for code in codes:
            peer.ask("EVAL", "return {err=ARGV[1]}", 0, f"{code} text")
        errors = counts(server)[1]
    assert (len(errors), errors["AA"], errors["ERR"]) == (64, 1, len(codes) - 63)


def test_only_failed_data_requests_count_over_http(server):
    asked = [("/v1/keys/k", "admin"), ("/v1/keys/k", "shop"), ("/v1/keys/k?x=1", "admin"), ("/metrics", None)]
    assert [server.http("GET", *each)[0] for each in asked] == [404, 403, 400, 401]
    assert counts(server) == (3, {"HTTP_400": 1, "HTTP_403": 1})


def test_failing_calls_are_a_problem(server):
    pipeline(server, [("SET", "k", "v")] * 28 + [("LLEN", "k")] * 71)
    problem = "node local-0 answered 71% of its requests with errors in the last minute: 71 WRONGTYPE"
    eventually(lambda: problem in [each["cause"] for each in get(server)["problem_details"]])
    assert get(server)["expected_error_codes"] == ["NOSCRIPT", "BUSYGROUP"]
    assert b'everwrite_client_errors_total{code="WRONGTYPE"}' in server.http("GET", "/metrics", "admin")[1]


def test_the_backup_time_only_advances_and_is_never_in_the_future(server):
    def record(at_ms):
        return json.loads(server.http("POST", f"/v1/backup/completed?at_ms={at_ms}", "admin")[1]).get("backup_at_ms")

    assert [record(at_ms) for at_ms in (-1, "x", 5000, 4000)] == [None, None, 5000, 5000]
    eventually(lambda: "backup" in get(server)["failing_checks"])
    assert b"everwrite_backup_timestamp_seconds 5.0" in server.http("GET", "/metrics", "admin")[1]
    assert 5000 < record(10**30) <= server.node.store.now_ms()


def names(found):
    return [(item["database"], item["key"]["text"]) for item in found["items"]]


def test_hot_keys_stand_out_of_a_larger_load(server):
    reads = [("MGET", "first", "first", "first", f"cold:{number}") for number in range(1000)]
    pipeline(server, [*reads, ("SELECT", 3), *[("INCR", "shop:second")] * 1000])
    server.call(server.node.web.monitor.sample)
    found = get(server, "/hot-keys")
    assert names(found)[:2] == [(0, "first"), (3, "shop:second")]
    assert 1.8 < found["items"][0]["per_second"] / found["items"][1]["per_second"] < 5
    assert names(get(server, "/hot-keys", "shop")) == [(3, "shop:second")]


def test_a_scan_finds_the_big_keys_of_all_databases(server):
    small = [("SET", f"{prefix}:{number}", "v") for prefix in ("deleted", "small") for number in range(600)]
    large = [("SET", "z", "x" * 2_000_000), ("SELECT", 2), ("RPUSH", "shop:list", *["x" * 100] * 1000)]
    pipeline(server, [*small, ("DEL", *(each[1] for each in small[:600])), *large])
    assert server.http("POST", "/v1/cluster/big-keys", "shop")[0] == 403
    get(server, "/big-keys", method="POST")
    eventually(lambda: get(server, "/big-keys")["progress"] is None)
    found = get(server, "/big-keys")
    assert (names(found)[:2], server.node.web.big_keys.scan.scanned) == ([(0, "z"), (2, "shop:list")], 602)
    assert [item["type"] for item in found["items"]] == ["string", "list", *["string"] * 18]
    with server.connect("admin") as peer:
        assert peer.ask("MEMORY", "USAGE", "z") == b":%d\r\n" % found["items"][0]["bytes"]
    assert names(get(server, "/big-keys", "shop")) == [(2, "shop:list")]


def log_as_slow(server, *command):
    threshold = ("CONFIG", "SET", "slowlog-log-slower-than")
    pipeline(server, [(*threshold, 0), command, (*threshold, -1)])


def test_the_slow_log_needs_its_right(server):
    log_as_slow(server, "GET", b"\xff")
    newest = get(server, "/slow-log")["items"][0]
    assert (newest["node"], newest["command"]) == ("local/local-0", [{"text": "GET"}, {"base64": "/w=="}])
    assert server.http("GET", "/v1/cluster/slow-log", "shop")[0] == 403


def test_a_stall_is_listed_with_its_cause(server):
    busy = "local s = os.clock() while os.clock() - s < 0.07 do end"
    pipeline(server, [("LATENCY", "RESET"), ("EVAL", busy, 0)])
    eventually(lambda: any(each["activity"] == "commands" for each in get(server, "/stalls")["items"]))
    stall = max(get(server, "/stalls")["items"], key=lambda each: each["activity"] == "commands")
    assert (stall["node"], stall["explanation"]) == ("local/local-0", CAUSES[stall["cause"]])
    assert stall["duration_seconds"] >= 0.05
    assert server.http("GET", "/v1/cluster/stalls", "shop")[0] == 403
    with server.connect("admin") as peer:
        peer.ask("CONFIG", "SET", "latency-monitor-threshold", 50)
        assert f"stall-{stall['cause']}".encode() in peer.ask("LATENCY", "LATEST")
        assert stall["explanation"].encode() in peer.ask("LATENCY", "DOCTOR")
        peer.ask("CONFIG", "SET", "latency-monitor-threshold", 0)


def test_a_node_that_does_not_know_a_topic_is_listed_as_missing(server, monkeypatch):
    monkeypatch.delitem(server.node.web.inspector.topics, "big_keys")
    assert get(server, "/big-keys")["missing"] == ["local/local-0"]


@pytest.mark.soak
def test_the_dashboard_shows_the_workload_as_text(server):
    with browser_page(http_credentials={"username": "admin", "password": "admin-secret"}) as page:
        log_as_slow(server, "SET", MARKUP, "x" * 4000)
        pipeline(server, [("LLEN", MARKUP)] * 100 + [("EVALSHA", "0" * 40, "0")] * 500)
        page.goto(f"http://127.0.0.1:{server.node.ports['http']}/")
        expect(page.locator("#problems")).to_contain_text("100 WRONGTYPE")
        page.get_by_role("link", name="mostly WRONGTYPE").click()
        expect(page.locator("#errors")).to_contain_text("WRONGTYPE")
        page.get_by_role("button", name="Scan keys").click()
        for name in ("hot-keys", "big-keys", "slow-log"):
            expect(page.locator(f"#{name}")).to_contain_text(MARKUP)
        page.set_viewport_size({"width": 360, "height": 740})
        assert page.evaluate("document.documentElement.scrollWidth") <= 360
        page.locator("#big-keys a").first.click()
        expect(page.locator("#key-detail")).to_contain_text("xxxx")
        page.get_by_role("link", name="Ownership").click()
        expect(page.locator("#owners tbody tr").first).to_contain_text("database 0globalall regions")
