"""Buckets whose writes are carried out in one region, with real processes."""

from __future__ import annotations

import json
import re
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest
import redis

import everwrite
from everwrite.crdt.tokens import encode_token
from everwrite.errors import Outcome
from tests.cluster.processes import HOST, Region, http_get
from tests.cluster.processes import everwrite as everwrite_command
from tests.cluster.quorum_load import Client
from tests.support import eventually
from tests.support.differential import decode
from tests.support.serving import Peer, request

pytestmark = pytest.mark.slow

BUCKETS = ("--bucket=orders:=@home", "--bucket=orders:here:=LOCAL_QUORUM@away", "--bucket=carts:=ONE@home")


@pytest.fixture(scope="module")
def regions(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Region, Region]]:
    """The region `home` of one node, and `away` of four, of which three hold each key."""
    folder = tmp_path_factory.mktemp("homes")
    home = Region(folder, 1, *BUCKETS, name="home")
    away = Region(folder, 4, *BUCKETS, name="away", beside=[home])
    try:
        home.start()
        away.start()
        eventually(lambda: _done(away, "SET", "orders:first", "1"), what="the regions are connected")
        yield home, away
    finally:
        home.end()
        away.end()


def _done(region: Region, *words: str, node: int = 0) -> bool:
    with closing(region.nodes[node].client()) as client:
        try:
            return bool(client.execute_command(*words))
        except redis.ResponseError, redis.BusyLoadingError:
            return False


def test_a_script_that_was_just_loaded_runs_at_home(regions: tuple[Region, Region]) -> None:
    with closing(regions[1].nodes[1].client()) as client:
        for number in range(1, 11):
            sha = client.script_load(f"return redis.call('incr', KEYS[1]) -- {number}")
            assert client.evalsha(sha, 1, "orders:scripted") == number


def test_pipelined_scripts_see_undeclared_keys_through_any_node(regions: tuple[Region, Region]) -> None:
    script = "redis.call('INCR', KEYS[1]) return redis.call('GET', '{u}cart')"
    for node in regions[1].nodes:
        with node.client() as client:
            client.set("{u}cart", node.name)
            pipeline = client.pipeline(transaction=False).eval(script, 1, "orders:{u}").eval(script, 1, "orders:{u}")
            assert pipeline.execute() == [node.name.encode()] * 2


@pytest.mark.parametrize("depth", [1, 2])
def test_the_undeclared_writes_of_a_script_are_visible_with_its_reply(
    regions: tuple[Region, Region], depth: int
) -> None:
    script = "return redis.call('SET', ARGV[1], string.rep('v', ARGV[2]))"
    with regions[1].nodes[0].client() as client:
        for size in (*range(1, 12), 70_000):
            pipeline, key = client.pipeline(transaction=False), f"undeclared:{depth}:{size}"
            for _ in range(depth):
                pipeline.eval(script, 1, "orders:untouched", key, size)
            assert pipeline.strlen(key).execute()[-1] == size


def test_writes_to_large_keys_are_visible_with_their_replies(regions):
    for node in regions[1].nodes:
        with node.client() as client:
            queue, keys = f"orders:queue:{node.name}", [f"orders:large:{number}" for number in range(3)]
            client.rpush(queue, *range(300))
            for _ in range(5):
                assert client.rpush(queue, "x") == client.llen(queue)
                length = client.pipeline(transaction=False).rpush(queue, "y").rpush(queue, "z").execute()[-1]
                assert client.llen(queue) == length
                client.mset(dict.fromkeys(keys, "v" * (70_000 + length)))
                assert {*map(client.strlen, keys)} == {70_000 + length}


def test_a_pipeline_with_large_replies_runs_once_in_several_batches(regions):
    page = bytes(400_000)
    with regions[1].nodes[1].client() as client:
        client.set("orders:{paged}page", page)
        pipeline = client.pipeline(transaction=False)
        for _ in range(8):
            pipeline.incr("orders:{paged}count").getrange("orders:{paged}page", 0, -1)
        assert pipeline.execute() == [reply for count in range(1, 9) for reply in (count, page)]


def test_transactions_run_at_home_and_an_item_is_popped_once_worldwide(regions: tuple[Region, Region]) -> None:
    home, away = regions
    with ExitStack() as stack:
        there, here = (stack.enter_context(node.client()) for node in (home.nodes[0], away.nodes[1]))
        with here.pipeline() as pipeline:
            pipeline.watch("orders:{t}a")
            pipeline.multi()
            assert pipeline.incr("orders:{t}a").client_getname().incr("orders:{t}b").execute() == [1, None, 1]
            pipeline.watch("orders:{t}a")
            there.incr("orders:{t}a")
            pipeline.multi()
            with pytest.raises(redis.WatchError):
                pipeline.incr("orders:{t}b").execute()
        assert there.mget("orders:{t}a", "orders:{t}b") == [b"2", b"1"]
        assert "home regions" in _refusal(here, "BLPOP", "orders:{t}a", "orders:here:{t}a", "0")
        assert "hash tag" in _refusal(here, "BLPOP", *(f"spread:{number}" for number in range(40)), "0")

        nodes = [*away.nodes, home.nodes[0]]
        peers = [stack.enter_context(Peer(node.redis_port)) for node in nodes]
        for node, peer in zip(nodes, peers, strict=True):
            peer.send(request("BLPOP", "orders:jobs", 0))
            with node.client() as client:
                eventually(lambda: client.info("clients")["blocked_clients"])
        here.rpush("orders:jobs", *range(len(peers)))
        assert sorted(int(decode(peer.reply())[1]) for peer in peers) == list(range(len(peers)))


def _refusal(client: redis.Redis, *words: str) -> str:
    with pytest.raises(redis.ResponseError) as refusal:
        client.execute_command(*words)
    return str(refusal.value)


def test_writes_go_home_and_show_where_they_came_from_at_once(regions: tuple[Region, Region]) -> None:
    home, away = regions
    with closing(home.nodes[0].client()) as there, closing(away.nodes[1].client()) as here:
        for number in range(40):
            key = f"orders:{number}"
            assert here.set(key, "new")
            assert here.get(key) == b"new", key
            assert there.get(key) == b"new"
            assert here.incr(f"orders:count:{number}") == 1
            assert there.incr(f"orders:count:{number}") == 2
        here.hset("orders:map", mapping={"a": "1", "b": "2"})
        assert there.hgetall("orders:map") == {b"a": b"1", b"b": b"2"}
        # Several keys, of either region, and of none.
        values = {"orders:x": "1", "orders:here:x": "2", "x": "3"}
        assert here.mset(values)
        assert here.mget(list(values)) == [b"1", b"2", b"3"]
        assert here.delete(*values) == 3
        with pytest.raises(redis.ResponseError, match="not an integer"):
            here.incr("orders:1")
    figures = "".join(http_get(node.http_port, "/metrics")[1].decode() for node in away.nodes)
    assert 'everwrite_home_writes_total{region="home"}' in figures


def _requests_of(region: Region) -> int:
    """How many requests the nodes of a region have sent to home regions."""
    lines = [line for node in region.nodes for line in http_get(node.http_port, "/metrics")[1].splitlines()]
    return sum(int(float(line.split()[-1])) for line in lines if line.startswith(b"everwrite_home_round_trips_total"))


@pytest.mark.parametrize(("prefix", "node"), [("orders:", 0), ("orders:", 3), ("orders:here:", None), ("carts:", 1)])
def test_a_pipeline_goes_home_in_batches_and_in_order(
    regions: tuple[Region, Region], prefix: str, node: int | None
) -> None:
    home, away = regions
    near = home if node is None else away
    keys = [f"{prefix}{node}:piped:{number}" for number in range(60)]
    counter, log = f"{prefix}{{{node}}}count", f"{prefix}{{{node}}}log"
    with closing(near.nodes[node or 0].client()) as client:
        script = client.script_load(
            f"return redis.call('rpush', KEYS[2], redis.call('get', KEYS[1])) -- {prefix}{node}"
        )
        pipeline, expected = client.pipeline(transaction=False), list[object]()
        for number, key in enumerate(keys, 1):
            pipeline.set(key, number).incr(counter).evalsha(script, 2, counter, log).get(key)
            expected += [True, number, number, b"%d" % number]
        before = _requests_of(near)
        pipeline.incr(log).set("unhomed", 1).ping().incr(counter)
        *replies, error, unhomed, pong, last = pipeline.execute(raise_on_error=False)
        assert 0 < _requests_of(near) - before < len(expected) / 4
        assert (replies, "WRONGTYPE" in str(error), unhomed, pong, last) == (expected, True, True, True, 61)
        if prefix != "carts:":
            assert client.mget(keys) == [b"%d" % number for number in range(1, 61)]
            assert client.lrange(log, 0, -1) == client.mget(keys)


def test_a_pipeline_to_a_home_obeys_the_rules_of_its_user(regions: tuple[Region, Region]) -> None:
    home, away = regions
    with closing(away.nodes[1].client()) as admin, closing(home.nodes[0].client()) as there:
        admin.execute_command("ACL", "SETUSER", "piper", "on", ">secret", "~orders:own:*", "+@all")
        eventually(lambda: "piper" in there.acl_users())
        with Peer(away.nodes[1].redis_port) as peer:
            commands = [("AUTH", "piper", "secret"), ("SELECT", 3), *[("INCR", "orders:own:n")] * 2]
            commands += [("INCR", "orders:other"), ("INCR", "orders:own:n"), ("INCR",), ("GET", "orders:own:n")]
            peer.send(b"".join(request(*words) for words in commands))
            replies = [peer.reply()[:5] for _ in commands]
        assert replies[2:] == [b":1\r\n", b":2\r\n", b"-NOPE", b":3\r\n", b"-ERR ", b"$1\r\n3"]
    with closing(home.nodes[0].client(db=3)) as there:
        assert there.keys() == [b"orders:own:n"]


def test_a_script_at_a_home_waits_for_its_new_user(regions: tuple[Region, Region]) -> None:
    node, script = regions[1].nodes[1], "return redis.call('INCR', KEYS[1])"
    with closing(node.client()) as admin, Peer(node.redis_port) as peer:
        admin.execute_command("ACL", "SETUSER", "new", "on", "nopass", "~orders:*", "+@all")
        assert peer.ask("AUTH", "new", "x") == b"+OK\r\n"
        assert peer.ask("EVAL", script, 1, "orders:by-new-user") == b":1\r\n"


def test_a_limit_to_databases_holds_at_leaders_and_homes(regions: tuple[Region, Region]) -> None:
    home, away = regions
    script = "redis.call('get', KEYS[1]) return redis.call('select', ARGV[1])"
    with closing(away.nodes[1].client()) as admin:
        admin.execute_command("ACL", "SETUSER", "fifth", "on", "nopass", "~*", "+@all", "db=5")
    for node in (*home.nodes, *away.nodes):
        with closing(node.client()) as each:
            eventually(lambda each=each: "fifth" in each.acl_users())
    for node in away.nodes:
        commands = [("AUTH", "fifth", "x"), ("SELECT", 5)]
        for key in ("orders:limited", "limited"):
            commands += [*(("EVAL", script, 1, key, number) for number in (5, 6, 5)), ("MOVE", key, 6)]
        with Peer(node.redis_port) as peer:
            peer.send(b"".join(request(*words) for words in commands))
            replies = [peer.reply() for _ in commands][2:]
        assert replies[::2] == [b"+OK\r\n"] * 4
        assert all(b"No permissions to access database" in reply for reply in replies[1::2]), replies


def test_every_protocol_sends_writes_home(regions: tuple[Region, Region]) -> None:
    home, away = regions
    python = everwrite.Client(f"{HOST}:{away.nodes[2].redis_port}")
    with closing(python), closing(Client()) as http, closing(home.nodes[0].client()) as there:
        python.put(b"carts:p", b"1")
        assert there.get("carts:p") == b"1"
        assert python.counter(b"carts:n").increment(5) == 5
        for node in away.nodes:
            assert http.http(node, "PUT", "/v1/keys/carts%3Ah", node.name) == (204, b"")
            assert there.get("carts:h") == node.name.encode()
            assert http.http(node, "GET", "/v1/keys/carts%3Ah") == (200, node.name.encode())
        assert http.http(away.nodes[0], "DELETE", "/v1/keys/carts%3Ah") == (204, b"")
        assert there.get("carts:h") is None


def test_a_session_goes_along_and_only_nodes_can_make_its_token(regions: tuple[Region, Region]) -> None:
    home, away = regions
    with closing(home.nodes[0].client()) as there, closing(away.nodes[1].client()) as here:
        here.execute_command("EW.TOKEN", "")
        assert here.set("session:1", "here")
        token = here.execute_command("EW.TOKEN")
        assert there.execute_command("EW.TOKEN", token) == b"OK"
        assert there.get("session:1") == b"here"
        with pytest.raises(
            redis.ResponseError, match="the session token is unsigned, and this node takes only signed ones"
        ):
            there.execute_command("EW.TOKEN", encode_token({1: 2}))
    port = away.nodes[2].http_port
    for sent, status in ((token, 204), (b"", 204), (encode_token({1: 2}), 400)):
        # The home answers, and looks at the token.
        put = urllib.request.Request(f"http://{HOST}:{port}/v1/keys/orders%3Asession", b"v", method="PUT")
        put.add_header("X-Everwrite-Token", sent.decode())
        try:
            with urllib.request.urlopen(put) as answer:
                assert (answer.status, bool(answer.headers["X-Everwrite-Token"])) == (status, True)
        except urllib.error.HTTPError as error:
            with error:
                assert (error.code, b"bad_token" in error.read()) == (status, True)


def test_without_its_home_a_bucket_is_read_only(regions: tuple[Region, Region]) -> None:
    home, away = regions
    with closing(away.nodes[0].client()) as client:
        client.set("orders:kept", "1")
        home.nodes[0].end()
        with pytest.raises(redis.BusyLoadingError, match=r"home cannot be reached.* nothing was done"):
            client.set("orders:kept", "2")
        assert client.blpop("orders:kept:queue", 1) is None
        assert client.get("orders:kept") == b"1"
        assert client.set("orders:here:kept", "2")
        with closing(everwrite.Client(f"{HOST}:{away.nodes[0].redis_port}", learn_nodes=False)) as python:
            with pytest.raises(everwrite.Unavailable) as caught:
                python.put(b"orders:kept", b"3", timeout=1.0)
            assert caught.value.outcome is Outcome.NOT_APPLIED
        home.nodes[0].start()
        eventually(lambda: _done(away, "SET", "orders:kept", "4"), seconds=30, what="the home is back")


def _set_after(client: redis.Redis, key: str, number: int, expected: str) -> bool:
    """Write a number where there is the expected one, or nothing for an empty text."""
    condition = ("IFEQ", expected) if expected else ("NX",)
    return client.execute_command("SET", key, str(number), *condition) is not None


@pytest.mark.soak
def test_a_home_moves_without_losing_a_write(regions: tuple[Region, Region]) -> None:
    home, away = regions
    node = f"--node={HOST}:{away.nodes[3].http_port}"
    stop = threading.Event()
    written: dict[str, int] = {}
    failures: list[str] = []

    def write(key: str) -> None:
        """Each write builds on the last one, from one region after the other."""
        clients = [home.nodes[0].client(), away.nodes[0].client(), away.nodes[2].client()]
        number, before = 0, [""]
        while not stop.is_set():
            number += 1
            client = clients[number % 3]
            try:
                # Of a write whose outcome was unknown either may be what is there.
                done = any(_set_after(client, key, number, expected) for expected in before)
            except redis.BusyLoadingError:
                continue
            except redis.ResponseError as error:
                outcome = str(error).partition(" ")[0]
                if outcome not in ("UNAVAILABLE", "WRITETIMEOUT"):
                    failures.append(f"{key} {number}: {error}")
                    break
                if outcome == "WRITETIMEOUT":
                    before.append(str(number))
                continue
            if not done:
                failures.append(f"{key}: {number} came after {client.get(key)!r}, not {before}")
                break
            written[key], before = number, [str(number)]
        for client in clients:
            client.close()

    keys = [f"orders:moving:{number}" for number in range(4)]
    writers = [threading.Thread(target=write, args=(key,)) for key in keys]
    for writer in writers:
        writer.start()
    try:
        for region in ("away", "home", "away", "home"):
            shown = everwrite_command(
                "home", "move", "orders:", region, node, "--output=json", cwd=home.nodes[0].folder
            )
            assert {each["prefix"]: each["region"] for each in json.loads(shown.stdout)}["orders:"] == region
            before = dict(written)
            eventually(
                lambda before=before: failures or all(written.get(key, 0) > before.get(key, 0) + 3 for key in keys),
                what="everybody goes on writing",
            )
    finally:
        stop.set()
        for writer in writers:
            writer.join()
    assert not failures
    assert all(written[key] > 10 for key in written)
    with closing(home.nodes[0].client()) as client:
        # The last outcome of one may have been unknown.
        assert all(int(client.get(key)) in (number, number + 1) for key, number in written.items())


def test_a_move_that_somebody_hasnt_heard_of_doesnt_take_place(regions: tuple[Region, Region]) -> None:
    home, away = regions
    node = f"--node={HOST}:{home.nodes[0].http_port}"
    gone = away.nodes[3]
    gone.end()
    with closing(home.nodes[0].client()) as there, closing(away.nodes[0].client()) as here:
        refused = everwrite_command("home", "move", "orders:", "away", node, cwd=home.nodes[0].folder, check=False)
        assert (refused.returncode, "away-3" in refused.stderr) == (1, True), refused.stderr
        assert here.set("orders:still", "home")
        assert there.get("orders:still") == b"home"
        everwrite_command("home", "move", "orders:", "away", node, "--force", cwd=home.nodes[0].folder)
        assert there.set("orders:now", "away")
        # Who wasn't there hears of it from the log.
        gone.start()
        eventually(lambda: _done(away, "SET", "orders:now", "2"), what="the region is whole")
        eventually(lambda: _done(away, "SET", "orders:late", "1", node=3), what="it knows the home")
        everwrite_command("home", "clear", "orders:", node, cwd=home.nodes[0].folder)
        assert there.set("orders:free", "1")
        assert here.set("orders:free", "2")


@pytest.mark.soak
def test_a_region_is_drained_without_losing_a_write(regions: tuple[Region, Region]) -> None:
    home, away = regions
    node, folder = f"--node={HOST}:{home.nodes[0].http_port}", home.nodes[0].folder
    stop = threading.Event()
    written: dict[str, int] = {}
    failures: list[str] = []

    def write(key: str, number: int) -> None:
        with closing(away.nodes[number % 4].client()) as client:
            while not stop.is_set():
                try:
                    written[key] = client.incr(key)
                except (redis.ResponseError, redis.BusyLoadingError) as error:
                    failures.append(str(error))

    def drain(to: str, *options: str, check: bool = True) -> tuple[int, str]:
        done = everwrite_command("region", "drain", "away", "--to", to, node, *options, cwd=folder, check=check)
        return done.returncode, done.stdout + done.stderr

    writers = [threading.Thread(target=write, args=(f"drained:{number}", number)) for number in range(8)]
    for writer in writers:
        writer.start()
    try:
        eventually(lambda: len(written) == len(writers), what="everybody writes")
        assert "away is the home of orders:here:" in drain("home", check=False)[1]
        assert "prevented: away is the home of orders:here:" in drain("home", "--dry-run", check=False)[1]
        everwrite_command("home", "move", "orders:here:", "home", node, cwd=folder)
        assert "there is no region nowhere" in drain("nowhere", check=False)[1]
        with closing(away.nodes[0].client()) as client:
            assert client.execute_command("EW.BCOUNTER", "drained:stock", "MIN", 0, "ADD", 60)[0] == 60
        assert "writes in away are forwarded to home" in drain("home", "--dry-run")[1]
        assert "drained to home" not in everwrite_command("status", node, cwd=folder).stdout
        assert "away has no unreplicated writes" in drain("home")[1]
        before = dict(written)
        eventually(lambda: all(written[key] > before[key] for key in before), what="everybody goes on writing")
    finally:
        stop.set()
        for writer in writers:
            writer.join()
    assert not failures
    shown = everwrite_command("status", node, cwd=folder).stdout
    assert re.search(r"(?m)^away +\w+, drained to home ", shown)
    for each in away.nodes:
        each.end()
    with closing(home.nodes[0].client()) as there:
        assert {key: int(there.get(key)) for key in written} == written
        # Nor what it might have sold.
        assert there.decrby("drained:stock", 60) == 0
    for each in away.nodes:
        each.start()
    eventually(lambda: _done(away, "SET", "drained:still", "1", node=1), what="the region is back")
    everwrite_command("region", "restore", "away", node, cwd=folder)
    home.nodes[0].end()
    assert _done(away, "SET", "drained:free", "2", node=2)
    home.nodes[0].start()
