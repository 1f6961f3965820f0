"""The dashboard of a lab, in a browser."""

import re
import time
from contextlib import ExitStack

import pytest

from tests.cluster.consistency.test_regional_prefixes import make_regional
from tests.cluster.processes import REGIONS, Lab, client, everwrite, http_get, running_lab
from tests.support import eventually
from tests.support.browser import browser_page, expect
from tests.support.ports import free_base

pytestmark = pytest.mark.soak

MARKUP = '<img src=x onerror="alert(1)">'


def address(lab, region="us-east"):
    return f"http://127.0.0.1:{lab.port(region, 'http')}/"


def press(page, name):
    page.get_by_role("button", name=name).click()


def legend(page, figure):
    return page.locator(f'[data-figure="{figure}"] .legend b')


def test_a_newcomer_sees_divergence_convergence_and_failover(tmp_path):
    with running_lab(tmp_path, wan=True) as lab, browser_page() as page:
        printed = eventually(lambda: re.search(r"Dashboard: (\S+)", lab.background.output()))
        page.goto(printed[1])
        verdict, cut = page.locator("#lab-keys .pill"), page.locator('[data-link="eu-west us-east"]')
        press(page, "Start demo load")
        expect(verdict).to_have_text("converged")
        expect(legend(page, "commands_per_second")).to_have_text([re.compile(r"^[1-9]\d+$")] * 3)
        for figure in ("write_p99_seconds", "read_p99_seconds"):
            expect(legend(page, figure)).to_have_text([re.compile(r"^[\d.]+ .?s$")] * 3)
        press(page, "Cut link")
        expect(cut).to_contain_class("bad")
        expect(verdict).to_have_text("diverged")
        expect(page.locator("#lab-keys .differs").first).to_be_visible()
        press(page, "Heal all")
        expect(verdict).to_have_text("converged")
        expect(cut).to_contain_class("good")

        # The lab may be younger than the interval at which nodes copy each other's history.
        assert http_get(lab.port("eu-west", "http"), "/v1/cluster/history")[0] == 200
        page.get_by_label("Region", exact=True).select_option("us-east")
        press(page, "Kill region")
        expect(page).to_have_url(address(lab, "eu-west"))
        killed = page.locator('#map [data-region="us-east"]')
        expect(killed.locator(".state")).to_have_text("unhealthy")
        expect(page.locator("#events")).to_contain_text("us-east is unhealthy")
        expect(page.locator('[data-lane="health"] .marker.bad')).to_have_count(1)
        # This page is new, and its node has the history of the killed region.
        expect(page.locator("#history-notes")).to_contain_text("us-east-0")
        expect(page.locator('[data-figure="commands_per_second"] .series').last).to_have_attribute("d", re.compile("M"))
        press(page, "Heal all")
        expect(killed.locator(".state")).to_have_text("healthy")
        press(page, "Stop demo load")
        expect(page.get_by_role("button", name="Start demo load")).to_be_visible()

        page.set_viewport_size({"width": 360, "height": 740})
        for view in ("Overview", "Nodes", "Ownership", "Workload", "Keys", "Conflicts"):
            page.get_by_role("navigation").get_by_role("link", name=view).click()
            expect(page.locator(f"#{view.lower()}")).to_be_visible()
            assert page.evaluate("document.documentElement.scrollWidth") <= 360, view

        lab.control("kill", "eu-west")
        page.locator("#banner").get_by_role("link", name="Open apac-0").click()
        expect(page.locator("#identity")).to_contain_text("apac-0")


def test_owners_and_scrubs_are_shown(tmp_path):
    with running_lab(tmp_path) as lab, browser_page(viewport={"width": 360, "height": 500}) as page:
        make_regional(lab.port("us-east", "http"), "bull:")
        lab.clients()[0].set("bull:id", 1)
        page.goto(address(lab) + "#ownership")
        row = page.locator("#owners tr").filter(has_text="of us-east")
        expect(row.locator("td")).to_contain_text(["bull:", "regional", "us-east", "manual", "lww", "1"])
        page.goto(address(lab) + "#nodes")
        expect(page.locator('#nodes [data-region="apac"]')).to_contain_text(re.compile("(not yet|ago)0 repairs"))
        expect(page.get_by_role("navigation").get_by_role("link", name="Conflicts")).to_be_in_viewport()


def test_conflicts_are_compared_and_restored(tmp_path):
    binary = b"c:\xff/\x00" + MARKUP.encode()
    with running_lab(tmp_path) as lab, browser_page() as page:
        us, eu, _ = clients = lab.clients()
        eventually(lambda: us.set("connected", "") and us.wait(2, 1000) == 2)
        lab.cut_all()
        us.set(binary, b"\xfe" + MARKUP.encode())
        us.sadd("c:type", MARKUP)
        for key in (binary, "c:type"):
            eu.set(key, "later")

        page.goto(address(lab) + "#keys?key=c:%FF%2F%00" + MARKUP)
        expect(page.locator("#key-detail .value")).to_have_text(["No such key", "later", rf"\xfe{MARKUP}"])
        expect(page.locator("#key-detail .pill")).to_have_text("diverged")
        lab.heal()
        expect(page.locator("#key-detail .value")).to_have_text(["later"] * len(REGIONS))
        expect(page.locator('#key-detail [data-region="us-east"]')).to_contain_text(
            re.compile("The write in us-east at .* lost")
        )

        page.get_by_role("navigation").get_by_role("link", name="Conflicts").click()
        page.on("dialog", lambda dialog: dialog.accept())
        for name, discarded, restored in (
            (r"c:\xff", rf"\xfe{MARKUP}", lambda client: client.get(binary) == b"\xfe" + MARKUP.encode()),
            ("c:type", MARKUP, lambda client: client.type("c:type") == b"set" and client.sismember("c:type", MARKUP)),
        ):
            page.locator("#conflict-list").get_by_role("link", name=name).click()
            expect(page.locator("#conflict-detail .bad .value")).to_contain_text(discarded)
            expect(page.locator("#conflict-detail h2")).to_contain_text(name)
            with page.expect_response(lambda response: response.request.method == "POST"):
                press(page, "Restore this write")
            eventually(lambda restored=restored: all(map(restored, clients)))
        assert page.locator("main img").count() == 0

        page.get_by_label("Key prefix").fill(r"c:\xff")
        press(page, "Filter")
        expect(page.locator("#conflict-list code")).to_have_text([re.compile(r"^c:\\xff")])
        us.execute_command("ACL", "SETUSER", "default", "-ew.why")
        expect(page.locator("#conflict-detail .failure")).to_contain_text("no permissions")


def test_conflicts_of_each_type_are_readable_and_restored_in_any_database(tmp_path):
    races = {
        "hash": ("SET {} lost", "HSET {} field kept", "fieldkept", "lost"),
        "list": ("RPUSH {} a b", "SET {} kept", "kept", "A listab"),
        "zset": ("ZADD {} 1.5 m", "SET {} kept", "kept", "A sorted setm1.5"),
        "stream": ("XADD {} 1-2 f v", "SET {} kept", "kept", "A stream1-2fv"),
        "json": ('JSON.SET {} $ "lost"', 'JSON.SET {} $ {{"kept":1}}', '{\n  "kept": 1\n}', 'JSON at $"lost"'),
    }
    with running_lab(tmp_path, regions=2) as lab, browser_page() as page, ExitStack() as stack:
        everwrite("config", "set", "replication.ordering=local", f"--node={address(lab)}", cwd=lab.folder)
        us, eu = (stack.enter_context(client(lab.port(region), db=3)) for region in lab.regions)
        eventually(lambda: us.set("connected", "") and us.wait(1, 1000) == 1)
        lab.control("cut", *lab.regions)
        for at, region in enumerate((us, eu)):
            for name, race in races.items():
                region.execute_command(*race[at].format(f"c:{name}").split())
            time.sleep(0.01)
        lab.heal()
        page.on("dialog", lambda dialog: dialog.accept())
        page.goto(address(lab) + "#conflicts")
        page.get_by_label("Key prefix").fill("c:")
        press(page, "Filter")
        expect(page.locator("#conflict-list code")).to_have_count(len(races))
        for name, (*_, kept, discarded) in races.items():
            page.locator("#conflict-list").get_by_role("link", name=f"c:{name}").click()
            expect(page.locator("#conflict-detail h2")).to_have_text(f"c:{name}database 3")
            expect(page.locator("#conflict-detail .good .value")).to_contain_text(kept)
            expect(page.locator("#conflict-detail .bad .value")).to_have_text(discarded)
            page.screenshot(path=tmp_path / f"conflict-{name}.png")
            with page.expect_response(lambda response: response.request.method == "POST" and response.ok):
                press(page, "Restore this write")
        eventually(lambda: (eu.type("c:stream"), eu.type("c:hash")) == (b"stream", b"string"))
        assert (us.lrange("c:list", 0, -1), us.zscore("c:zset", "m")) == ([b"a", b"b"], 1.5)

        page.goto(address(lab) + "#keys")
        page.get_by_label("Key or prefix").fill("c:l")
        page.get_by_label("Database").fill("3")
        press(page, "Search")
        page.get_by_role("link", name="c:list").click()
        expect(page.locator('#key-detail [data-region="us-east"] td code')).to_have_text(["a", "b"])


def test_a_phone_shows_homes_first_and_whole_events_and_buttons_keep_the_focus(tmp_path):
    with running_lab(tmp_path) as lab, browser_page(viewport={"width": 360, "height": 740}) as page:
        for command in (["preset", "apply", "celery"], ["home", "move", "orders:", "apac"]):
            everwrite(*command, f"--node={address(lab)}", cwd=lab.folder)
        page.goto(address(lab) + "#ownership")
        expect(page.locator("#owners td:first-child").nth(0)).to_have_text("ordered commands")
        expect(page.locator("#owners td:first-child").nth(1)).to_have_text("orders:")
        expect(page.locator("#owners tr").last).to_be_in_viewport()
        page.screenshot(path=tmp_path / "ownership.png")

        page.goto(address(lab))
        page.get_by_role("button", name="Cut link").focus()
        for following in ("Heal link", "Cut link"):
            page.keyboard.press("Enter")
            expect(page.get_by_role("button", name=following)).to_be_enabled()
            expect(page.get_by_role("button", name=following)).to_be_focused()
        expect(page.locator("#events")).to_contain_text("configuration version")
        assert page.locator("#events .scroll").evaluate("each => each.scrollWidth <= each.clientWidth")
        page.locator("#events").screenshot(path=tmp_path / "events.png")


def test_lab_controls_need_the_admin_right(tmp_path):
    with running_lab(tmp_path, regions=2) as lab:
        admin = lab.client("us-east")
        admin.execute_command("ACL", "SETUSER", "default", "-ew.admin")
        with browser_page() as page:
            page.goto(address(lab))
            press(page, "Cut link")
            expect(page.locator("#toast")).to_contain_text("no permissions")
        assert not any(link["cut"] for link in lab.status()["links"])


def test_a_sharded_region_shows_leaders_keys_and_rebalancing(tmp_path):
    offsets = [100 * region + 10 * node + port for region in range(2) for node in range(5) for port in (1, 2, 3)]
    lab = Lab(tmp_path, regions=2, nodes=4, base_port=free_base(offsets))
    with ExitStack() as stack, browser_page() as page:
        stack.callback(lab.end)
        lab.start()
        client, keys = lab.client("eu-west"), [f"spread:{number}" for number in range(12)]
        for key in keys:
            client.set(key, key)
        for key in keys:
            page.goto(f"{address(lab)}#keys?key={key}")
            expect(page.locator("#key-detail .value")).to_have_text([key] * 2)
        page.goto(address(lab) + "#nodes")
        region = page.locator('#nodes [data-region="eu-west"]')
        expect(region.locator("td .pill")).to_have_text(["ready"] * 4)
        expect(region).to_contain_text("leader")
        # The node never starts, so the rebalance stays in progress.
        absent = f"eu-west-4=127.0.0.1:{lab.port('eu-west', 'peer', 4)}"
        node = f"--node=127.0.0.1:{lab.port('eu-west', 'http')}"
        everwrite("ring", "apply", node, f"--add={absent}", cwd=tmp_path)
        expect(region).to_contain_text("Rebalancing")
        expect(region.locator("td .pill")).to_have_text(["ready"] * 4 + ["unreachable"])

        page.goto(address(lab) + "#overview?region=eu-west")
        expect(page.locator('[data-figure="memory_bytes"] .legend span')).to_have_text(
            [f"eu-west-{n}" for n in range(4)]
        )
        expect(page.locator('[data-lane="election"] .marker').first).to_be_visible()
        operation = page.locator("#operations tr").filter(has_text="ring:eu-west")
        expect(operation).to_contain_text("eu-west/eu-west-4: unreachable")
        expect(page.locator("#events")).to_contain_text("ring operation for eu-west began")
        page.on("dialog", lambda dialog: dialog.accept())
        admin = lab.client("us-east")
        admin.execute_command("ACL", "SETUSER", "default", "-ew.admin")
        operation.get_by_role("button", name="Cancel").click()
        expect(page.locator("#toast")).to_contain_text("no permissions")
        admin.execute_command("ACL", "SETUSER", "default", "+ew.admin")
        operation.get_by_role("button", name="Cancel").click()
        expect(page.locator("#toast")).to_have_text("Cancelled ring:eu-west.")
        expect(page.locator("#operations")).to_be_hidden()
        expect(page.locator("#events")).to_contain_text("ring operation for eu-west was cancelled")


def test_a_witness_is_shown_beside_the_regions(tmp_path):
    lab = Lab(tmp_path, regions=2, options=["--witness"])
    with ExitStack() as stack, browser_page() as page:
        stack.callback(lab.end)
        page.goto(address(lab.start()))
        state = page.locator("#map [data-witness] .state")
        expect(state).to_have_text("witness, healthy")
        expect(page.locator("#tiles")).to_contain_text("2 of 2 nodes reachable")
        # Each sample looks at the links, and only one that was up can go down.
        seen = page.locator("#timeline .ticks b")
        expect(seen).not_to_have_text(seen.inner_text())
        expect(seen).not_to_have_text(seen.inner_text())
        lab.control("kill", "witness")
        expect(state).to_have_text("witness, unhealthy")
        expect(page.locator('[data-link="eu-west witness"]')).to_contain_class("bad")
        expect(page.locator("#events")).to_contain_text("link from us-east to witness is down")
        page.goto(address(lab) + "#nodes")
        expect(page.locator("#nodes [data-witness]")).to_contain_text("Unreachable from eu-west/eu-west-0")
        page.goto(address(lab))
        press(page, "Heal all")
        expect(state).to_have_text("witness, healthy")
