"""The dashboard's files and routes on a node with a password."""

import json
import re
from urllib.parse import quote

import httpx2
import pytest

from everwrite.server.services.inspection.monitor import WINDOW_SAMPLES
from tests.server.commands.auth.conftest import PASSWORD
from tests.support import ROOT, eventually
from tests.support.browser import browser_page, expect
from tests.support.stores import open_store, send_changes

FILES = ROOT / "server" / "services" / "web" / "dashboard"
MARKUP = b'<img src=x onerror="alert(1)"></code><script>alert(2)</script>'


def replica(server, key, user="admin"):
    status, body = server.http("GET", f"/v1/cluster/key?key={quote(key, safe='')}", user)
    assert status == 200, body
    [found] = json.loads(body)["regions"]
    assert found["error"] is None
    return found


def test_every_file_that_the_page_names_is_served_and_nothing_else(secured):
    page = secured.http("GET", "/", "admin")[1].decode()
    wanted, served = set(re.findall(r'(?:src|href)="dashboard/([^"]+)"', page)), set()
    while wanted - served:
        name = min(wanted - served)
        status, body = secured.http("GET", f"/dashboard/{name}", "admin")
        assert (status, body) == (200, (FILES / name).read_bytes())
        assert body.isascii(), name
        wanted |= set(re.findall(r'from "\./([^"]+)"', body.decode()))
        served.add(name)
    assert served | {"index.html", "__init__.py"} == {path.name for path in FILES.iterdir() if path.is_file()}
    for name in ("__init__.py", "..%2Fguard.py", "../guard.py", "missing.js"):
        assert secured.http("GET", f"/dashboard/{name}", "admin")[0] == 404


def test_a_browser_is_asked_to_log_in_and_gets_a_strict_policy(secured):
    with httpx2.Client(
        base_url=f"http://127.0.0.1:{secured.node.ports['http']}", trust_env=False, verify=False
    ) as client:
        challenges = client.get("/").headers.get_list("www-authenticate")
        policy = client.get("/", auth=("default", PASSWORD)).headers["content-security-policy"]
    assert challenges == ['Basic realm="Everwrite", charset="UTF-8"', "Bearer"]
    assert policy.startswith("default-src 'none';")
    assert set(re.findall("'(.*?)'", policy)) == {"none", "self", "script"}


@pytest.mark.parametrize(
    ("command", "kind", "values", "elements"),
    [
        ("SET {} v", "string", ["v"], None),
        ("INCRBY {} 7", "string", ["7"], None),
        ("PFADD {} a b", "hyperloglog", ["2"], None),
        ("SADD {} b a", "set", [], [["a"], ["b"]]),
        ("HSET {} f v", "map", [], [["f", "v"]]),
        ("ZADD {} 2 b 1.5 c", "sorted set", [], [["c", "1.5"], ["b", "2"]]),
        ("RPUSH {} b a", "sequence", [], [["b"], ["a"]]),
        ("XADD {} 1-1 f v", "stream", [], [["1-1", "f", "v"]]),
        ("DEL {}", "none", [], None),
    ],
)
def test_a_key_of_each_type_is_shown(secured, command, kind, values, elements):
    key = f"shown:{command.split()[0]}"
    with secured.connect("default") as peer:
        assert not peer.ask(*command.format(key).split()).startswith(b"-")
    found = replica(secured, key)
    assert (found["type"], [each["text"] for each in found["values"]]) == (kind, values)
    assert (found["elements"] and [[part["text"] for part in each] for each in found["elements"]]) == elements
    assert found["size"] == (elements and len(elements))


def test_the_fingerprint_follows_what_the_preview_leaves_out(secured):
    seen = set()
    with secured.connect("default") as peer:
        peer.ask("HSET", "large", *(f"{number:03}" for number in range(200)))
        for command in (("SET", "long", "a" * 5000), ("SET", "long", "b" * 5000), ("HSET", "large", "198", "x"),
                        ("HSET", "large", "198", "y")):  # fmt: skip
            peer.ask(*command)
            seen.add(replica(secured, command[1])["fingerprint"])
    assert len(seen) == 4
    found = replica(secured, "large")
    assert (found["size"], len(found["elements"])) == (100, 20)


@pytest.mark.slow
def test_values_obey_the_acl(secured):
    secured.set_user("narrow", "on >narrow-secret ~shop:* +info +ew.why +sscan")
    secured.set_user("ops", "on >ops-secret ~* +info")
    with secured.connect("default") as peer:
        peer.ask("SADD", "shop:set", "member")
        peer.ask("HSET", "shop:hash", "field", "private")
    assert replica(secured, "shop:set", "narrow")["elements"] == [[{"text": "member"}]]
    assert replica(secured, "shop:hash", "narrow")["elements"] is None
    assert secured.http("GET", "/v1/cluster/key?key=other", "narrow")[0] == 403
    assert secured.http("GET", "/v1/cluster/key?key=shop:set&key=other", "narrow")[0] == 400
    assert secured.http("GET", "/v1/cluster/key?key=shop:set", "ops")[0] == 403


def test_bad_queries_are_refused(secured):
    for query, status in (("", 400), ("key=k&limit=1", 400), ("key=k&region=nowhere", 404)):
        assert secured.http("GET", f"/v1/cluster/key?{query}", "admin")[0] == status


def test_a_node_outside_a_lab_has_no_controls(secured):
    assert json.loads(secured.http("GET", "/v1/lab", "admin")[1]) == {"active": False}
    assert secured.http("POST", "/v1/lab", "admin", body=b'{"command": "recover"}')[0] == 404


@pytest.mark.soak
def test_keys_and_values_stay_text_in_the_browser(secured):
    keys = {
        b"ui:" + MARKUP: "ui:" + MARKUP.decode(),
        b"ui:\xff\x00\\": r"ui:\xff\x00\\",
        "ui:\u202eabc\n".encode(): r"ui:\xe2\x80\xaeabc\x0a",
        b"ui:a/../b?c=d&e#f%41 +": "ui:a/../b?c=d&e#f%41 +",
        "ui:gr\u00fc\u00df".encode(): "ui:gr\u00fc\u00df",
        b"..": "..",
    }
    with secured.connect("default") as peer:
        for key in keys:
            peer.ask("SET", key, key)
        peer.ask("HSET", "ui-hash", MARKUP, MARKUP)
        peer.ask("RPUSH", "ui-list", *[MARKUP] * 30)
        peer.ask("JSON.SET", "ui-json", "$", json.dumps({"a": [MARKUP.decode()] * 100}))
        peer.ask("MSET", *(word for number in range(70) for word in (f"paged:{number:02}", "")))
    with browser_page(http_credentials={"username": "default", "password": PASSWORD}) as page:
        page.goto(f"http://127.0.0.1:{secured.node.ports['http']}/#keys")

        def search(text):
            page.get_by_label("Key or prefix").fill(text)
            page.get_by_role("button", name="Search").click()

        for shown in keys.values():
            search(shown)
            expect(page.locator("#key-list li")).to_have_text([shown])
            page.locator("#key-list a").click()
            expect(page.locator("#key-detail h2 code")).to_have_text(shown)
            expect(page.locator("#key-detail .value")).to_have_text(shown.removesuffix(r"\x0a"))
            assert page.locator("main img, main script").count() == 0
        search("ui-hash")
        page.get_by_role("link", name="ui-hash").click()
        expect(page.locator("#key-detail td code")).to_have_text([MARKUP.decode()] * 2)
        for key, first, following in (("ui-list", "0", "20"), ("ui-json", '"a"', "0")):
            page.goto(f"{page.url.partition('#')[0]}#keys?key={key}")
            cell = page.locator("#key-detail td").first
            expect(cell).to_have_text(first)
            page.locator("#key-detail").get_by_role("button", name=re.compile('Next|"a"')).click()
            expect(cell).to_have_text(following)
            expect(page.locator("#key-detail td").nth(1)).to_contain_text("<img src=x")
            page.get_by_role("button", name="Back").click()
            expect(cell).to_have_text(first)
            assert page.locator("main img, main script").count() == 0
        search("paged:")
        page.get_by_role("button", name="Load more").click()
        expect(page.locator("#key-list li")).to_have_text([f"paged:{number:02}" for number in range(70)])


@pytest.mark.soak
def test_values_are_text_and_an_open_page_follows_its_key(secured):
    text = "C:\\new\n\u0645\u06cc\u200c\u0631\u0648\u0645 \U0001f469\u200d\U0001f4bb"
    login = {"username": "default", "password": PASSWORD}
    with secured.connect("default") as peer, browser_page(http_credentials=login) as page:
        url = f"http://127.0.0.1:{secured.node.ports['http']}/#keys?key="
        for key, *command in (("text:string", "SET"), ("text:list", "RPUSH"), ("text:hash", "HSET", "f")):
            peer.ask(command[0], key, *command[1:], text.encode())
            page.goto(url + key)
            expect(page.locator("#key-detail .value")).to_contain_text("C:")
            assert page.locator("#key-detail .value").text_content().endswith(text)

        peer.ask("RPUSH", "turned", *(f"old{number}" for number in range(30)))
        page.goto(url + "turned")
        page.get_by_role("button", name="Next").click()
        first = page.locator("#key-detail td code").first
        expect(first).to_have_text("old20")
        peer.ask("LSET", "turned", 20, "changed")
        expect(first).to_have_text("changed")
        peer.ask("DEL", "turned")
        peer.ask("RPUSH", "turned", "new")
        expect(page.locator("#key-detail td code")).to_have_text(["new"])

        page.goto(url.replace("keys?key=", "overview?range=300&until=1000000000000"))
        expect(page.locator("#history-notes")).to_contain_text("no longer have 2001-09-0")
        expect(page.locator("#timeline")).to_be_empty()


@pytest.mark.slow
def test_the_workload_has_the_keys_as_clients_name_them_and_not_the_dashboards_reads(secured):
    monitor = secured.node.web.monitor
    with secured.connect("default") as peer:
        peer.ask("SELECT", 3)
        peer.ask("RPUSH", "inspected", 1)
        for _ in range(WINDOW_SAMPLES + 1):
            secured.call(monitor.sample)
        peer.ask("CONFIG", "SET", "slowlog-log-slower-than", 0)
        try:
            for _ in range(5):
                assert secured.http("GET", "/v1/cluster/key?key=inspected&database=3", "admin")[0] == 200
            secured.call(monitor.sample)
            hot_keys = secured.call(monitor.hot_keys)
            assert secured.http("GET", "/v1/keys/inspected/why?database=3", "admin")[0] == 200
            assert b"LRANGE" not in (log := peer.ask("SLOWLOG", "GET", 100))
            assert b"ew.db" not in log
        finally:
            peer.ask("CONFIG", "SET", "slowlog-log-slower-than", 10_000)
    assert hot_keys == []


@pytest.mark.slow
def test_restoring_a_conflict_needs_the_right_to_write_its_key(secured):
    secured.set_user("auditor", "on >auditor-secret ~* +ew.conflicts +@read")
    with secured.connect("default") as peer, open_store(7) as other:
        other[b"contested"] = b"lost"
        other_ms = other.now_ms()
        eventually(lambda: secured.node.store.now_ms() > other_ms)
        peer.ask("SET", "contested", "won")
        secured.call(send_changes, other, secured.node.store)
        [found] = eventually(lambda: json.loads(secured.http("GET", "/v1/conflicts?prefix=contested", "auditor")[1]))
        for user, status, value in (("auditor", 403, b"won"), ("admin", 200, b"lost")):
            assert secured.http("POST", f"/v1/conflicts/{found['id']}/restore", user)[0] == status
            assert peer.ask("GET", "contested").split()[1] == value


def test_keys_are_listed_in_the_databases_that_a_user_may_use(secured):
    secured.set_user("third", "on >third-secret ~* +scan db=3")
    with secured.connect("default") as peer:
        peer.ask("SELECT", 3)
        peer.ask("SET", "listed:1", "")
    listing = json.loads(secured.http("GET", "/v1/keys?prefix=listed:&database=3", "third")[1])
    assert listing == {"items": ["listed:1"], "cursor": None}
    assert [secured.http("GET", f"/v1/keys{query}", "third")[0] for query in ("", "?database=2")] == [403, 403]


@pytest.mark.soak
def test_a_user_without_data_rights_sees_the_cluster_and_the_refusals(secured):
    secured.set_user("ops", "on >ops-secret +info")
    with browser_page(http_credentials={"username": "ops", "password": "ops-secret"}) as page:
        url = f"http://127.0.0.1:{secured.node.ports['http']}/"
        page.goto(url)
        expect(page.locator("#tiles")).to_contain_text("1 of 1 node reachable")
        expect(page.locator("#lab")).to_be_hidden()
        for view, place in (("keys", "key-list"), ("keys?key=k", "key-detail"), ("conflicts", "conflict-list")):
            page.goto(f"{url}#{view}")
            expect(page.locator(f"#{place} .failure")).to_contain_text("no permissions")
        page.goto(url)
        expect(page.locator("#events")).to_contain_text("local/local-0 started")
        box = page.locator('[data-lane="node"] svg')
        box.drag_to(box, source_position={"x": 300, "y": 5}, target_position={"x": 500, "y": 5})
        expect(page).to_have_url(re.compile(r"#overview\?range=\d+&until=\d+"))
        page.get_by_role("link", name="p50").click()
        expect(page.locator('[data-figure="write_p50_seconds"]')).to_be_visible()
