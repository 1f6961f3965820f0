"""What three regions make of keys that they write while they are cut off from each other: the examples of
docs/concepts/conflicts.md and docs/reference/types.md."""

from __future__ import annotations

import json
import os
import re
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
import redis

import everwrite
from everwrite.errors import SiblingsError
from tests.cluster.links import Links, running_links
from tests.cluster.processes import HOST, Region, http_get
from tests.cluster.processes import everwrite as everwrite_command
from tests.support import ROOT, eventually

pytestmark = pytest.mark.soak

NAMES = ("first", "second", "third")
HANDLERS = """
import random
import time


def union(siblings):
    return b",".join(sorted({item for each in siblings for item in each.value.split(b",")}))


def sleepy(siblings):
    time.sleep(5)


def wrong(siblings):
    raise ValueError("no idea")


def dice(siblings):
    return random.randbytes(8)
"""
OPTIONS = (
    "--bucket=kept:=+siblings,made:=+merging:union,sleepy:=+merging:sleepy,wrong:=+merging:wrong,dice:=+merging:dice",
    "--resolver-timeout-ms=300",
)


class Regions:
    """Three regions of one node each, whose links can be cut."""

    def __init__(self, folder: Path, links: Links) -> None:
        self.links = links
        self.regions: list[Region] = []
        for name in NAMES:
            self.regions.append(Region(folder, 1, *OPTIONS, name=name, links=links, beside=self.regions))
        self.nodes = [region.nodes[0] for region in self.regions]

    def cut(self) -> None:
        for one in self.nodes:
            for other in self.nodes:
                self.links.cut(one.name, other.name)

    def wait_replicated(self) -> None:
        """Wait until every region has all that the others have written so far."""
        with ExitStack() as stack:
            for client in self.clients(stack):
                client.set("of", "")
                eventually(lambda client=client: client.wait(2, 500) == 2, what="both other regions have it")

    def clients(self, stack: ExitStack) -> list[redis.Redis]:
        return [stack.enter_context(closing(node.client())) for node in self.nodes]

    def python(self, stack: ExitStack) -> list[everwrite.Client]:
        return [stack.enter_context(closing(everwrite.Client(f"{HOST}:{node.redis_port}"))) for node in self.nodes]

    def command(self, *words: str, node: int = 0, check: bool = True) -> str:
        done = everwrite_command(
            *words, f"--node={HOST}:{self.nodes[node].http_port}", cwd=self.nodes[node].folder, check=check
        )
        return done.stdout + done.stderr


@pytest.fixture(scope="module")
def regions(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Regions]:
    folder = tmp_path_factory.mktemp("conflicts")
    (folder / "merging.py").write_text(HANDLERS)
    with pytest.MonkeyPatch.context() as patch, running_links() as links:
        patch.setenv("PYTHONPATH", f"{folder}{os.pathsep}{os.environ.get('PYTHONPATH', '')}")
        regions = Regions(folder, links)
        try:
            for region in regions.regions:
                region.start()
            regions.wait_replicated()
            yield regions
        finally:
            for region in regions.regions:
                region.end()


def example(name: str) -> dict[str, Any]:
    """The functions of the example in docs/reference/types.md that defines one of this name."""
    page = (ROOT / "docs" / "reference" / "types.md").read_text(encoding="utf-8")
    code = next(code for code in re.findall(r"^```python\n(.*?)^```", page, re.DOTALL | re.MULTILINE) if name in code)
    found: dict[str, Any] = {}
    exec(compile(code.partition("\n\nwith ")[0], "docs/reference/types.md", "exec"), found)
    return found


def test_carts_lose_nothing_where_all_values_are_kept(regions: Regions) -> None:
    shop = example("def add(")
    with ExitStack() as stack:
        clients = regions.python(stack)
        for number in range(20):
            for prefix in ("plain", "kept", "made"):
                clients[0].put(f"{prefix}:{number}".encode(), b"bread")
        eventually(lambda: all(client.get(b"made:19") == b"bread" for client in clients), what="all have the carts")
        regions.cut()
        for at, client in enumerate(clients):
            for number in range(20):
                shop["add"](client, b"kept:%d" % number, b"item-%d" % at)
                for prefix in (b"plain", b"made"):
                    before = client.get(b"%s:%d" % (prefix, number)) or b""
                    client.put(b"%s:%d" % (prefix, number), before + b",item-%d" % at)
        regions.links.heal()
        regions.wait_replicated()
        whole = b"bread,item-0,item-1,item-2"
        for client in clients:
            eventually(lambda client=client: len(client.siblings(b"kept:19").values) == 3, what="all siblings came")
            for number in range(20):
                assert client.get(b"made:%d" % number) == whole
                assert client.get_many([b"made:%d" % number, b"none"]) == [whole, None]
                with pytest.raises(SiblingsError, match="EW"):
                    client.get(b"kept:%d" % number)
        for number in range(20):
            assert clients[number % 3].reconcile(b"kept:%d" % number, shop["everything"]) == whole
        regions.wait_replicated()
        for client in clients:
            eventually(lambda client=client: len(client.siblings(b"kept:19").values) == 1, what="one value is left")
            assert all(client.get(b"kept:%d" % number) == whole for number in range(20))
            # With the newest write alone two of three items are gone, but for the journal.
            assert all((client.get(b"plain:%d" % number) or b"").count(b"item") == 1 for number in range(20))


def test_over_http_a_context_goes_with_what_is_written(regions: Regions) -> None:
    import http.client

    with ExitStack() as stack:
        one, two, _ = regions.clients(stack)
        regions.cut()
        one.set("kept:http", "a")
        two.set("kept:http", "b")
        regions.links.heal()
        port = regions.nodes[2].http_port
        status, content = eventually(
            lambda: (found := http_get(port, "/v1/keys/kept%3Ahttp"))[0] == 300 and found, what="both values"
        )
        assert sorted(each["value"]["text"] for each in json.loads(content)["values"]) == ["a", "b"]
        web = http.client.HTTPConnection(HOST, port)
        stack.callback(web.close)
        context = json.loads(content)["context"]
        for text, expected in ((context, 204), ("garbage", 400)):
            web.request("PUT", "/v1/keys/kept%3Ahttp", b"ab", {"X-Everwrite-Context": text})
            response = web.getresponse()
            assert (response.status, response.read() == b"") == (expected, expected == 204)
        assert http_get(port, "/v1/keys/kept%3Ahttp") == (200, b"ab")
        assert status == 300


def test_a_handler_that_fails_leaves_the_siblings(regions: Regions) -> None:
    with ExitStack() as stack:
        clients = regions.clients(stack)
        regions.cut()
        for at, client in enumerate(clients):
            for prefix in ("sleepy", "wrong"):
                client.set(f"{prefix}:1", str(at))
        regions.links.heal()
        for client in clients:
            for prefix in ("sleepy", "wrong"):
                eventually(
                    lambda client=client, prefix=prefix: (
                        len(client.execute_command("EW.SIBLINGS", f"{prefix}:1")[b"values"]) == 3
                    ),
                    what="three values",
                )
                with pytest.raises(redis.ResponseError, match="SIBLINGS"):
                    client.get(f"{prefix}:1")
        assert clients[0].get("of") == b""
        # The next one finds a worker again.
        assert clients[0].set("made:after", "x")
        assert clients[0].get("made:after") == b"x"


def test_a_handler_without_a_rule_changes_nothing_that_is_stored(regions: Regions) -> None:
    with ExitStack() as stack:
        clients = regions.clients(stack)
        regions.cut()
        for at, client in enumerate(clients):
            for number in range(20):
                client.set(f"dice:{number}", f"{at} {number}")
        regions.links.heal()

        def held(client: redis.Redis) -> list[list[bytes]]:
            found = [client.execute_command("EW.SIBLINGS", f"dice:{number}") for number in range(20)]
            return [[each[b"value"] for each in one[b"values"]] for one in found]

        wanted = [sorted(b"%d %d" % (at, number) for at in range(3)) for number in range(20)]
        for _ in range(2):
            # Whoever reads gets what the dice say, each region something else.
            for client in clients:
                eventually(lambda client=client: [sorted(one) for one in held(client)] == wanted, what="all siblings")
            answers = [client.mget([f"dice:{number}" for number in range(20)]) for client in clients]
            assert all(len(set(those)) == 3 for those in zip(*answers, strict=True))
        assert held(clients[0]) == held(clients[1]) == held(clients[2])

        def differed() -> int:
            return int(json.loads(regions.command("region", "converged", "--output=json"))["keys_differed"])

        eventually(lambda: differed() == 0, what="all regions are proven equal")


def test_reads_of_several_keys_and_levels_go_with_siblings(regions: Regions) -> None:
    with ExitStack() as stack:
        one, two, _ = regions.clients(stack)
        regions.cut()
        one.set("made:m", "a")
        two.set("made:m", "b")
        regions.links.heal()
        eventually(lambda: one.get("made:m") == two.get("made:m") == b"a,b", what="the handler has both")
        one.hset("hash", "field", "value")
        one.set("plain", "v")
        assert one.mget("made:m", "hash", "plain", "none") == [b"a,b", None, b"v", None]
        assert one.strlen("made:m") == 3
        token = two.execute_command("EW.TOKEN")
        assert one.execute_command("EW.TOKEN", token) == b"OK"
        assert one.get("made:m") == b"a,b"
        assert one.execute_command("EW.TOKEN", "NONE") == b"OK"
        for level in ("GLOBAL_QUORUM", "ONE"):
            assert one.execute_command("EW.CONSISTENCY", level) == b"OK"
            assert eventually(lambda: _get(one, "made:m")) == b"a,b"


def _get(client: redis.Redis, *keys: str) -> Any:
    """The value, or several; None while too few others can be reached yet, or a policy hasn't come."""
    try:
        return client.get(*keys) if len(keys) == 1 else client.mget(keys)
    except redis.ResponseError as error:
        assert str(error).partition(" ")[0] in ("UNAVAILABLE", "READTIMEOUT", "SIBLINGS")
        return None


def test_nodes_that_share_keys_out_pass_contexts_on(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import http.client

    (tmp_path / "merging.py").write_text(HANDLERS)
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}{os.pathsep}{os.environ.get('PYTHONPATH', '')}")
    with running_links() as links, ExitStack() as stack:
        far = Region(tmp_path, 1, *OPTIONS, name="far", links=links)
        near = Region(tmp_path, 2, *OPTIONS, "--replication-factor=1", name="near", links=links, beside=[far])
        for region in (far, near):
            stack.callback(region.end)
            region.start()
        there = stack.enter_context(closing(far.nodes[0].client()))
        here = [stack.enter_context(closing(node.client())) for node in near.nodes]
        eventually(lambda: _set(here[0], "of") and _set(there, "of") and there.wait(1, 500) == 1, what="they connect")
        for node in near.nodes:
            links.cut("far-0", node.name)
        for number in range(10):
            there.set(f"made:{number}", "a")
            there.set(f"kept:{number}", "a")
            here[0].set(f"made:{number}", "b")
            here[0].set(f"kept:{number}", "b")
            here[0].set(f"plain:{number}", "p")
        links.heal()
        keys = [f"{prefix}:{number}" for number in range(10) for prefix in ("made", "plain")]
        for client in here:
            eventually(lambda client=client: _get(client, *keys) == [b"a,b", b"p"] * 10, what="all see the same")
        for number in range(10):
            key = f"kept:{number}"
            found = eventually(
                lambda key=key: len((s := here[0].execute_command("EW.SIBLINGS", key))[b"values"]) == 2 and s
            )
            here[1].execute_command("EW.RESOLVE", key, found[b"context"], "ab")
            for node in near.nodes:
                # With the old context, wherever it is sent: what it hasn't seen stays.
                web = http.client.HTTPConnection(HOST, node.http_port)
                web.request(
                    "PUT", f"/v1/keys/kept%3A{number}", b"late", {"X-Everwrite-Context": found[b"context"].decode()}
                )
                assert web.getresponse().status == 204
                web.close()
            values = [each[b"value"] for each in here[0].execute_command("EW.SIBLINGS", key)[b"values"]]
            assert values == [b"ab", b"late", b"late"]


def _set(client: redis.Redis, key: str) -> bool:
    try:
        return bool(client.set(key, ""))
    except redis.ResponseError:
        return False


def test_every_loser_is_in_the_journal_and_comes_back(regions: Regions) -> None:
    with ExitStack() as stack:
        clients = regions.clients(stack)
        regions.cut()
        for client, name in zip(clients[:2], NAMES, strict=False):
            pipeline = client.pipeline(transaction=False)
            for number in range(1000):
                pipeline.set(f"lost:{number}", f"{name} {number}")
            pipeline.execute()
        regions.links.heal()

        def journal(node: int) -> dict[str, Any]:
            found = json.loads(http_get(regions.nodes[node].http_port, "/v1/conflicts?prefix=lost:&limit=10000")[1])
            return {each["key"]["text"]: each for each in found}

        for node in (0, 1, 2):
            eventually(lambda node=node: len(journal(node)) == 1000, what="all losers are kept")
        # What was noted a moment ago is there after a crash, too.
        regions.nodes[1].end()
        regions.nodes[1].start()
        found = journal(1)
        assert len(found) == 1000
        clients = regions.clients(stack)
        for number in range(1000):
            each = found[f"lost:{number}"]
            values = {each["loser"]["value"]["text"], each["winner"]["value"]["text"]}
            assert values == {f"first {number}", f"second {number}"}
            assert clients[2].get(f"lost:{number}") == each["winner"]["value"]["text"].encode()
        some = [found[f"lost:{number}"] for number in (0, 500, 999)]
        regions.command("conflicts", "restore", *(each["id"] for each in some), node=1)
        for each in some:
            wanted = each["loser"]["value"]["text"].encode()
            for client in clients:
                eventually(lambda client=client, key=each["key"]["text"], wanted=wanted: client.get(key) == wanted)


def test_a_policy_changes_while_everybody_writes(regions: Regions) -> None:
    stop = threading.Event()
    failures: list[str] = []

    def write(node: int) -> None:
        with closing(regions.nodes[node].client()) as client:
            number = 0
            while not stop.is_set():
                number += 1
                try:
                    client.set(f"live:{number % 10}", f"{node} {number}")
                    client.get(f"live:{number % 10}")
                except redis.ResponseError as error:
                    if not str(error).startswith("SIBLINGS"):
                        failures.append(str(error))

    writers = [threading.Thread(target=write, args=(node,)) for node in range(3)]
    for writer in writers:
        writer.start()
    try:

        def policies() -> list[str]:
            rows = json.loads(regions.command("ownership", "--output=json", node=2))
            return [f"{row['prefix']} {row['policy']}" for row in rows]

        for policy in ("siblings", "lww", "custom", "siblings"):
            more = ["resolver=merging:union"] if policy == "custom" else []
            shown = regions.command("bucket", "set", "live:", f"policy={policy}", *more)
            assert re.search(rf"live: +{policy}", shown)
            eventually(lambda policy=policy: f"live: {policy}" in policies())
        assert "isn't among those" in regions.command(
            "bucket", "set", "live:", "policy=custom", "resolver=os:system", check=False
        )
    finally:
        stop.set()
        for writer in writers:
            writer.join()
    assert not failures

    def held(client: redis.Redis) -> list[object]:
        return [client.execute_command("EW.SIBLINGS", f"live:{number}")[b"values"] for number in range(10)]

    with ExitStack() as stack:
        clients = regions.clients(stack)
        eventually(lambda: held(clients[0]) == held(clients[1]) == held(clients[2]), what="all hold the same")
        regions.command("bucket", "clear", "live:")
        eventually(lambda: _get(clients[2], "live:1"), what="the newest one shows")


def test_stock_is_never_oversold(regions: Regions) -> None:
    sold = [0, 0, 0]
    with ExitStack() as stack:
        clients = regions.clients(stack)
        assert clients[0].execute_command("EW.BCOUNTER", "stock", "MIN", 0, "ADD", 600) == [600, 0, 600]
        eventually(lambda: all(client.get("stock") == b"600" for client in clients), what="all know of the stock")

        def sell(at: int, until: int) -> None:
            with closing(regions.nodes[at].client()) as client:
                refused = 0
                while sold[at] < until and refused < 200:
                    try:
                        client.decr("stock")
                        sold[at] += 1
                    except redis.ResponseError as error:
                        assert str(error).startswith("NORIGHTS")
                        refused += 1
                        threading.Event().wait(0.01)

        def everybody(until: int) -> None:
            sellers = [threading.Thread(target=sell, args=(at, until)) for at in range(3)]
            for seller in sellers:
                seller.start()
            for seller in sellers:
                seller.join()

        everybody(50)
        assert sold == [50, 50, 50]
        regions.cut()
        everybody(10_000)
        assert sum(sold) <= 600
        regions.links.heal()
        everybody(10_000)
        assert sum(sold) == 600
        for client in clients:
            eventually(lambda client=client: client.get("stock") == b"0")
            with pytest.raises(redis.ResponseError, match="NORIGHTS"):
                client.decrby("stock", 1)


@pytest.mark.parametrize("ending", [signal.SIGTERM, signal.SIGKILL])
def test_a_node_that_restarts_in_a_partition_keeps_its_rights_unless_it_crashed(regions: Regions, ending: int) -> None:
    node, key = regions.nodes[0], f"stock:{ending}"

    def sell() -> int | None:
        with closing(node.client()) as client:
            try:
                return client.decr(key)
            except redis.ResponseError as error:
                if not str(error).startswith("NORIGHTS"):
                    raise
        return None

    with closing(node.client()) as client:
        client.execute_command("EW.BCOUNTER", key, "MIN", 0, "ADD", 10)
    regions.cut()
    try:
        for each in ending, signal.SIGTERM:
            node.background.stop(each)
            node.end()
            node.launch()
            node.wait_started()
        if ending == signal.SIGKILL:
            assert sell() is None
            regions.links.heal()
        assert eventually(sell) == 9
    finally:
        regions.links.heal()
    regions.wait_replicated()


def test_a_quota_holds_for_all_regions_together(regions: Regions) -> None:
    regions.wait_replicated()
    with ExitStack() as stack:
        clients = regions.python(stack)
        # A year: no window may end during the test.
        window, answers = 365 * 86400, []

        def take() -> int:
            answers.extend(client.quota(b"quota", 100, window) for client in clients)
            return sum(each.granted for each in answers)

        # Rights move between the regions in the background.
        eventually(lambda: take() >= 90)
        assert max(take() for _ in range(200)) <= 100
        assert 0 < answers[-1].resets_in <= window


def test_concurrent_swaps_and_edits_have_one_winner_and_the_losing_swap_comes_back(regions: Regions) -> None:
    # By default RENAME and APPEND run at the home, and so never conflict.
    regions.command("config", "set", "buckets.swap:.ordering=local", "--yes")
    with ExitStack() as stack:
        clients = regions.clients(stack)
        bitmap = b"\0" * 100_000
        clients[0].set("swap:bits", bitmap)
        regions.wait_replicated()
        regions.cut()
        for number, client in enumerate(clients[:2]):
            time.sleep(0.01)  # so that the second region's writes are newer by the clocks of all
            client.rpush(f"swap:{number}", number, number)
            client.rename(f"swap:{number}", "swap:top")
            client.append("swap:bits", number)
        regions.links.heal()
        regions.wait_replicated()
        for client in clients:
            eventually(lambda client=client: client.lrange("swap:top", 0, -1) == [b"1", b"1"])
            eventually(lambda client=client: client.get("swap:bits") == bitmap + b"1")
        (lost,) = eventually(
            lambda: json.loads(regions.command("conflicts", "list", "--rule=replace", "--output=json"))
        )
        regions.command("conflicts", "restore", lost["id"])
        for client in clients:
            eventually(lambda client=client: client.lrange("swap:top", 0, -1) == [b"0", b"0"])


def test_a_set_that_a_string_has_hidden_comes_back(regions: Regions) -> None:
    with ExitStack() as stack:
        clients = regions.clients(stack)
        regions.cut()
        members = {b"apple", b"pear", b"\xff\x00"}
        for number in range(3):
            clients[0].sadd(f"type:{number}", *members)
            clients[0].expire(f"type:{number}", 3600)
        time.sleep(0.01)  # so that the string is newer by the clocks of all
        for number in range(3):
            clients[1].set(f"type:{number}", "text")
        regions.links.heal()
        regions.wait_replicated()
        for client in clients:
            eventually(lambda client=client: client.type("type:2") == b"string", what="the newest shows everywhere")
        clients[2].set("type:1", "more text")
        clients[2].delete("type:2")
        # The restore must follow these writes: concurrent with them, it may lose.
        regions.wait_replicated()
        found = eventually(
            lambda: (
                len(lost := json.loads(regions.command("conflicts", "list", "--rule=type", "--output=json"))) == 3
                and lost
            )
        )
        assert {(each["type"], each["value_left_out"]) for each in found} == {("set", False)}
        told = regions.command("conflicts", "restore", *(each["id"] for each in found))
        assert told.splitlines() == [f"{each['key']['text']} is a set" for each in found]
        for client in clients:
            for number in range(3):
                eventually(
                    lambda client=client, number=number: client.type(f"type:{number}") == b"set", what="the set shows"
                )
                assert client.smembers(f"type:{number}") == members
