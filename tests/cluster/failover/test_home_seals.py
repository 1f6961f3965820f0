"""The fence against a former home, with real processes."""

from __future__ import annotations

import json
import os
import shutil
import urllib.error
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import redis

from tests.cluster.consistency.test_regional_databases import set_scope, stored_keys
from tests.cluster.consistency.test_takeover import content, fill
from tests.cluster.failover.test_homes import configure, home_at, links, move, nodes, reply_of
from tests.cluster.leader_faults import leader_of
from tests.cluster.links import Links, running_links
from tests.cluster.processes import HOST, Node, Region, everwrite, http_get
from tests.support import eventually

__all__ = ["links", "nodes"]

pytestmark = pytest.mark.soak


def run(node: Node, *words: object, check: bool = True) -> Any:
    return everwrite(*map(str, words), f"--node={HOST}:{node.http_port}", cwd=Path.cwd(), check=check)


def late(node: Node, database: int) -> dict[str, list[str]]:
    page = json.loads(http_get(node.http_port, f"/v1/databases/unreplicated?database={database}")[1])
    return {each["key"]["text"]: [element["value"]["text"] for element in each["elements"]] for each in page["writes"]}


def sealed(node: Node, database: int) -> list[str]:
    """The former homes whose late writes are kept."""
    listed = json.loads(http_get(node.http_port, "/v1/databases")[1])
    return [seal["written_by"] for each in listed if each["database"] == database for seal in each["sealed"]]


def content_at(node: Node, database: int) -> Any:
    """None if a repair has removed a key meanwhile."""
    with node.client(db=database) as client, suppress(KeyError):
        return content(client)
    return None


def filled(nodes: list[Node], database: int, **settings: str) -> Any:
    """Give a database the home `a`, and keys of every type that all regions have. Returns its content."""
    settings = {"home": "a", "failover": "manual", **settings}
    changes = {f"databases.{database}.{name}": value for name, value in settings.items()}
    assert configure(nodes[0], {**changes}) == ""
    reply_of(nodes[0], "DEL", "jobs", database=database)
    with nodes[0].client(db=database) as client:
        fill(client)
        written = content(client)
    eventually(lambda: all(content_at(node, database) == written for node in nodes))
    return written


def write_late(old: Node, database: int) -> None:
    with old.client(db=database) as client:
        assert (client.lpop("jobs"), client.rpush("jobs", "late"), client.incr("id")) == (b"first", 3, 4)


def seal(node: Node, database: int) -> None:
    words = "home", "move", "--database", database, node.region, "--force"
    eventually(lambda: run(node, *words, check=False).returncode == 0, seconds=60)


def discard(node: Node, database: int) -> str:
    """The output of a discard. It is refused until every node of the former home answers in time."""
    outputs: list[str] = []

    def succeeds() -> bool:
        done = run(node, "database", "discard", database, check=False)
        outputs.append(done.stdout)
        return bool(done.returncode == 0)

    eventually(succeeds, seconds=60)
    return outputs[-1]


@pytest.fixture
def opened() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def test_a_sealed_move_keeps_the_late_writes_of_the_old_home_apart(
    nodes: list[Node], links: Links, opened: ExitStack
) -> None:
    a, b, c = nodes
    once = "EW.ONCE", b"0123456789abcdef", "INCRBY", "once", 7
    assert reply_of(a, *once, database=2) == 7
    replicated = filled(nodes, 2)
    assert "only a forced move" in run(b, "home", "move", "x:", "b", "--seal", check=False).stderr
    links.cut(a.name, b.name)
    links.cut(a.name, c.name)
    write_late(a, 2)
    a.end()
    seal(b, 2)
    assert reply_of(c, "DEL", "absent", database=2) == 0
    assert reply_of(c, *once, database=2) == 7
    assert content_at(b, 2) == content_at(c, 2) == replicated
    assert [reply_of(node, "INCR", "id", database=2) for node in (b, c)] == [4, 5]
    moved_on = content_at(b, 2)

    links.heal()
    a.launch()
    eventually(lambda: late(c, 2) == {"id": ["4"], "jobs": ["late"]}, seconds=60)
    eventually(lambda: content_at(a, 2) == moved_on, seconds=60)
    assert content_at(b, 2) == content_at(c, 2) == moved_on
    assert (reply_of(a, "LPOP", "jobs", database=2), reply_of(a, "DBSIZE", database=2)) == (b"first", len(moved_on))
    problems = json.loads(http_get(c.http_port, "/v1/cluster")[1])["problems"]
    assert [each for each in problems if each.startswith("database 2 has sealed keys of its former home a")]

    # The database is still global: messages reach every region.
    publisher = opened.enter_context(b.client(db=2))
    subscriber = opened.enter_context(opened.enter_context(c.client(db=2)).pubsub())
    subscriber.subscribe("news")

    def is_delivered() -> bool:
        publisher.publish("news", "moved")
        return bool((subscriber.get_message() or {}).get("data") == b"moved")

    eventually(is_delivered)
    with pytest.raises(redis.ResponseError, match="flush would delete keys whose home is b"):
        opened.enter_context(c.client(db=2)).eval("return redis.call('flushdb')", 0)
    assert "have a home and be regional" in configure(b, {"databases.2.home": None, "databases.2.scope": "regional"})

    assert "deleted 2 sealed keys" in discard(c, 2)
    assert (sealed(c, 2), reply_of(a, "LRANGE", "jobs", 0, -1, database=2)) == ([], [b"second", b"third"])


@pytest.mark.parametrize("failover", ["manual", pytest.param("automatic", marks=pytest.mark.soak)])
def test_a_bucket_fails_over_under_its_clients(
    nodes: list[Node], links: Links, opened: ExitStack, failover: str
) -> None:
    a, b, c = nodes
    prefix, queue = f"{failover}:", f"{failover}:queue"

    def feed(query: str) -> list[Any]:
        page = http_get(c.http_port, f"/v1/changes?follow=false&prefix={prefix}&{query}")[1]
        return [*map(json.loads, page.splitlines())]

    def row() -> Any:
        return next(each for each in json.loads(http_get(c.http_port, "/v1/ownership")[1]) if each["prefix"] == prefix)

    eventually(lambda: not run(a, "home", "move", prefix, "a", f"--failover={failover}", check=False).returncode)
    reply_of(a, "RPUSH", queue, "first", "second")
    eventually(lambda: reply_of(b, "LLEN", queue) == reply_of(c, "LLEN", queue) == 2)
    client = opened.enter_context(c.client(single_connection_client=True))
    connection, cursor = client.client_id(), feed("snapshot=initial")[-1]["cursor"]
    links.cut(a.name, b.name)
    links.cut(a.name, c.name)
    with a.client() as old:
        old.pipeline().lpop(queue).rpush(queue, "late").set(f"{prefix}lock", "late").execute()
        old.set(f"login of {failover}", "kept")
    if failover == "manual":
        a.end()
        move(b, prefix=prefix, region="b", force=True, seal=True)
    eventually(lambda: home_at(c, prefix) != "a", seconds=60)
    assert reply_of(c, "RPUSH", queue, "third") == 3
    assert (row()["fenced"], row()["unreplicated_keys"]) == (["a"], 0)

    links.heal()
    if failover == "manual":
        a.launch()
    eventually(lambda: not row()["fenced"], seconds=60)
    eventually(lambda: reply_of(a, "LRANGE", queue, 0, -1) == [b"first", b"second", b"third"])
    assert late(c, 0) == {queue: ["late"], f"{prefix}lock": ["late"]}
    assert (client.lpop(queue), client.mget(f"{prefix}lock", f"login of {failover}")) == (b"first", [None, b"kept"])
    assert client.client_id() == connection
    events = json.dumps(feed(f"cursor={cursor}"))
    assert ('"third"' in events, '"late"' in events, '"rewind"' in events) == (True, False, False)
    (line,) = (each.split() for each in run(c, "ownership").stdout.splitlines() if each.startswith(prefix))
    assert (line[:6], line[-2:]) == ([prefix, "homed", home_at(c, prefix), failover, "lww", "1"], ["2", "all"])
    assert ("deleted 2 sealed keys" in discard(c, 0), late(c, 0)) == (True, {})


def test_strong_reads_at_the_old_home_never_show_the_sealed_keys(nodes: list[Node], links: Links) -> None:
    a, b, c = nodes

    def ask(node: Node, *commands: tuple[object, ...]) -> Any:
        with node.client(db=9) as client, suppress(redis.ConnectionError, redis.ResponseError):
            return [client.execute_command(*words) for words in commands]
        return None

    assert configure(a, {"databases.9.home": "a", "databases.9.failover": "manual"}) == ""
    levels = {level: ("EW.CONSISTENCY", level) for level in ("SERIAL", "GLOBAL_QUORUM")}
    for key, level in levels.items():
        eventually(partial(ask, a, level, ("SET", key, "old")))
    eventually(lambda: run(b, "config", "lead", "b", check=False).returncode == 0, seconds=60)
    links.cut(a.name, b.name)
    links.cut(a.name, c.name)
    assert reply_of(a, "SET", "session", "late", database=9)
    a.end()
    seal(b, 9)
    for key, level in levels.items():
        eventually(partial(ask, b, level, ("SET", key, "new")), seconds=60)
    # The old home gets a majority, but the new home's log only later.
    links.heal()
    links.cut(a.name, b.name)
    a.launch()
    reads: list[Any] = [(level, ("GET", key)) for key, level in levels.items()]
    reads.append([("EW.FRESH", 500, "GET", "SERIAL")])
    with ThreadPoolExecutor(len(reads) + 1) as pool:
        firsts = [pool.submit(eventually, partial(ask, a, *each), seconds=60) for each in reads]
        a.wait_started()
        eventually(lambda: home_at(a, 9) == "b", seconds=60)
        session = pool.submit(eventually, partial(ask, a, ("EW.TOKEN", ""), ("GET", "session")), seconds=60)
        wait([*firsts, session], timeout=1.5)
        links.heal()
        assert [each.result()[-1] for each in (*firsts, session)] == [b"new"] * 3 + [None]
    a.wait_ready()
    # Later tests list what is set aside on these nodes.
    assert "deleted" in discard(b, 9)


def test_an_automatic_failover_seals_a_home_that_was_cut_off(nodes: list[Node], links: Links) -> None:
    a, b, c = nodes
    replicated = filled(nodes, 3, failover="automatic")

    def accounts() -> Any:
        return json.loads(http_get(b.http_port, "/v1/regions/missed")[1])

    earlier = [each["ended_ms"] for each in accounts()]
    links.cut(a.name, b.name)
    links.cut(a.name, c.name)
    write_late(a, 3)
    eventually(lambda: "a" not in (home_at(b, 3), home_at(c, 3)), seconds=60, what="another region takes over")
    # The lease can end before the region counts as unhealthy, which is when its missed writes start to count.
    eventually(lambda: [each["ended_ms"] for each in accounts()] != earlier, seconds=60, what="b finds a unhealthy")
    assert reply_of(c, "DEL", "absent", database=3) == 0
    assert content_at(c, 3) == replicated
    assert reply_of(b, "INCRBY", "id", 10, database=3) == 13
    moved_on = content_at(b, 3)
    links.heal()
    eventually(lambda: late(b, 3) == {"id": ["4"], "jobs": ["late"]}, seconds=60)
    eventually(lambda: all(content_at(node, 3) == moved_on for node in nodes), seconds=60)

    def missed() -> int:
        return sum(each["writes"] for each in accounts())

    eventually(lambda: missed() >= 3, seconds=60, what="the late writes count as the RPO")

    # A planned move needs no seal.
    run(a, "home", "move", "--database", 3, "a")
    assert (reply_of(c, "INCR", "id", database=3), sealed(a, 3)) == (14, ["a"])


def test_late_writes_stay_apart_while_the_new_home_is_down(nodes: list[Node], links: Links, tmp_path: Path) -> None:
    a, b, c = nodes
    filled(nodes, 7)
    links.cut(a.name, b.name)
    links.cut(a.name, c.name)
    with a.client(db=7) as client:
        client.pipeline().lpop("jobs").select(0).set("order", "placed").execute()
    a.end()
    seal(b, 7)
    assert reply_of(b, "INCR", "id", database=7) == 4
    moved_on = content_at(b, 7)
    eventually(lambda: content_at(c, 7) == moved_on)
    b.end()
    links.heal()
    a.start()
    eventually(lambda: reply_of(c, "GET", "order") and home_at(a, 7) == "b", seconds=60)
    assert content_at(c, 7) == moved_on
    assert "move the keys to c first" in run(c, "home", "move", "--database", 7, "a", "--force", check=False).stderr
    run(a, "backup", tmp_path)
    said = run(a, "restore", tmp_path, "--database=7", "--existing=replace", "--dry-run", check=False).stderr
    assert "late writes into 1 key, such as 'jobs'" in said

    for region in "ca":
        eventually(lambda to=region: not run(c, "home", "move", "--database", 7, to, "--force", check=False).returncode)
    assert reply_of(a, "LPOP", "jobs", database=7) == b"first"
    listed = run(c, "conflicts", "list", "--unreplicated").stdout.partition("discard 7`\n")[2]
    assert listed == '  "jobs" (list): removed "first"\n    its transactions did take effect on "order" in database 0\n'
    b.start()
    eventually(lambda: content_at(b, 7) == content_at(a, 7), seconds=60)


def test_an_instance_is_handed_back_while_one_of_its_nodes_is_down(tmp_path: Path, opened: ExitStack) -> None:
    links = opened.enter_context(running_links())
    old = Region(tmp_path, 3, name="a", links=links)
    new = Region(tmp_path, 1, name="b", links=links, beside=[old])
    (b,), everyone = new.nodes, [*old.nodes, *new.nodes]
    for node in everyone:
        opened.callback(node.end)
        node.launch()
    for node in everyone:
        node.wait_ready()
    old.wait_leaders()
    assert configure(b, {"databases.1.scope": "regional"}) == ""
    dead = leader_of(old, "jobs")
    a = next(node for node in old.nodes if node is not dead)
    reply_of(a, "RPUSH", "jobs", "first", "second", database=1)
    eventually(lambda: stored_keys(opened.enter_context(b.client())) == 1, seconds=60)
    for node in old.nodes:
        links.cut(b.name, node.name)
    with dead.client(db=1, single_connection_client=True) as client:
        assert client.pipeline().lpop("jobs").rpush("jobs", "late").execute() == [b"first", 2]
        for node in {*old.nodes} - {dead}:
            node.end()
        client.execute_command("EW.CONSISTENCY", "ONE")
        client.set("lock", "only here")
    dead.end()
    links.heal()
    for words in ("config lead b --force", "database take-over 1 a --as=9"):
        eventually(lambda words=words: not run(b, *words.split(), check=False).returncode, seconds=60)
    for node in {*old.nodes} - {dead}:
        node.launch()
    eventually(lambda: not run(b, "database", "hand-back", 1, "a", check=False).returncode, seconds=60)
    assert reply_of(a, "RPUSH", "jobs", "third", database=1) == 3
    dead.start()
    eventually(
        lambda: not any(row["fenced"] for row in json.loads(run(b, "ownership", "--output=json").stdout)), seconds=60
    )
    listed = run(b, "conflicts", "list", "--unreplicated").stdout.partition("discard 1 a`\n")[2]
    assert listed == '  "jobs" (list): "late"; removed "first"\n  "lock" (string): "only here"\n'
    assert "writes of a set aside at" in run(b, "ownership").stdout
    assert content_at(a, 1) == {b"jobs": ([b"first", b"second", b"third"], -1)}
    run(b, "region", "converged")


def test_a_forced_move_merges_on_request(nodes: list[Node], links: Links) -> None:
    a, b, c = nodes
    filled(nodes, 4)
    links.cut(a.name, b.name)
    links.cut(a.name, c.name)
    write_late(a, 4)
    run(b, "home", "move", "--database", 4, "b", "--force", "--merge")
    assert reply_of(b, "INCR", "id", database=4) == 4
    links.heal()
    eventually(lambda: [reply_of(node, "GET", "id", database=4) for node in nodes] == [b"5"] * 3, seconds=60)
    assert sealed(b, 4) == []


def test_a_sealed_database_is_restored_and_changes_its_scope(nodes: list[Node], tmp_path: Path) -> None:
    a, b, c = nodes
    replicated = filled(nodes, 5)
    once = "EW.ONCE", b"0123456789abcdef", "DEL", "once"
    assert (reply_of(a, "SET", "once", 1, database=5), reply_of(a, *once, database=5)) == (True, 1)
    for node in (b, c):
        seal(node, 5)
        assert reply_of(a, *once, database=5) == 1
    eventually(lambda: sealed(c, 5) == [], seconds=60, what="seals without late writes are deleted")
    assert reply_of(a, "INCR", "id", database=5) == 4
    run(a, "backup", tmp_path)
    assert reply_of(a, "FLUSHDB", database=5)
    run(b, "restore", tmp_path, "--database=5", "--existing=replace")
    assert content_at(c, 5) == replicated | {b"id": (b"4", -1)}

    assert configure(a, {"databases.5.home": None}) == ""
    assert reply_of(a, "FLUSHDB", database=5)
    eventually(lambda: set_scope(a.http_port, 5, "regional")[0] == 200, seconds=60)
    assert [reply_of(node, "INCR", "id", database=5) for node in nodes] == [1, 1, 1]


def test_a_write_at_global_quorum_survives_the_seal(nodes: list[Node], links: Links) -> None:
    a, b, c = nodes
    filled(nodes, 6)
    links.cut(a.name, b.name)
    with a.client(db=6, single_connection_client=True) as client:
        client.execute_command("EW.CONSISTENCY", "GLOBAL_QUORUM")
        assert client.set("balance", 100)
    a.end()
    seal(b, 6)
    assert reply_of(c, "INCR", "balance", database=6) == 101
    links.heal()
    a.launch()
    a.wait_ready()


def test_a_database_becomes_regional_only_after_its_seals_are_discarded(nodes: list[Node], links: Links) -> None:
    a, b, c = nodes
    filled(nodes, 8)
    links.cut(a.name, b.name)
    links.cut(a.name, c.name)
    write_late(a, 8)
    a.end()
    seal(b, 8)
    assert reply_of(b, "DEL", "absent", database=8) == 0
    links.heal()
    a.launch()
    a.wait_ready()
    eventually(lambda: late(b, 8), seconds=60)
    assert configure(b, {"databases.8.home": None}) == ""
    assert reply_of(b, "FLUSHDB", database=8)
    eventually(lambda: "database discard 8` first" in configure(b, {"databases.8.scope": "regional"}), seconds=60)
    assert "deleted 2 sealed keys" in discard(b, 8)
    eventually(lambda: set_scope(b.http_port, 8, "regional")[0] == 200, seconds=60)


def test_a_sharded_region_keeps_every_key_while_a_node_bootstraps(tmp_path: Path, opened: ExitStack) -> None:
    old = Region(tmp_path, 1, "--partitions=16", name="a")
    new = Region(tmp_path, 5, "--partitions=16", "--fill-bytes-per-second=65536", name="b", beside=[old])
    for region in (old, new):
        opened.callback(region.end)
    for node in (*old.nodes, *new.nodes):
        node.launch()
    for node in (*old.nodes, *new.nodes):
        node.wait_ready()
    for region in (old, new):
        region.wait_connected()
    new.wait_whole()
    new.wait_leaders()
    (a,), (b, *_, emptied) = old.nodes, new.nodes
    assert configure(a, {"databases.2.home": "a"}) == ""
    values = {f"k{number}": os.urandom(4000) for number in range(1000)}
    reply_of(a, "DEL", "absent", database=2)
    assert opened.enter_context(a.client(db=2)).mset(values)
    eventually(lambda: old.quiet() and new.quiet(), seconds=60)
    emptied.end()
    shutil.rmtree(emptied.folder / "data")
    emptied.launch()
    emptied.wait_started()
    new.wait_connected()

    def moves() -> bool:
        with suppress(urllib.error.HTTPError):
            move(b, database=2, region="b", force=True, seal=True)
            return True
        return False

    eventually(moves, seconds=60)
    assert reply_of(a, "DEL", "absent", database=2) == 0
    copied = reply_of(a, "MGET", *values, database=2)
    assert sum(got == value for got, value in zip(copied, values.values(), strict=True)) == len(values)


@pytest.mark.parametrize("arrival", ["log", "resync"])
def test_a_region_of_three_repairs_large_keys_through_a_change_of_leader(
    tmp_path: Path, opened: ExitStack, arrival: str
) -> None:
    links = opened.enter_context(running_links())
    old = Region(tmp_path, 1, "--log-keep-bytes=1048576", "--memtable-bytes=8388608", name="a", links=links)
    new = Region(tmp_path, 3, name="b", links=links, beside=[old])
    for region in (old, new):
        opened.callback(region.end)
    (a,), everyone = old.nodes, [*old.nodes, *new.nodes]
    for node in everyone:
        node.launch()
    for node in everyone:
        node.wait_ready()
    new.wait_leaders()
    assert configure(a, {"databases.2.home": "a"}) == ""
    assert reply_of(a, "RPUSH", "jobs", *range(30_000), database=2) == 30_000
    eventually(lambda: old.quiet() and new.quiet(), seconds=60)
    for node in new.nodes:
        links.cut(a.name, node.name)
    with a.client(db=2) as client, client.pipeline(transaction=False) as pipeline:
        for number in range(1500):
            pipeline.lpop("jobs").rpush("jobs", "late").hset(f"job:{number}", "state", "late")
        pipeline.execute()
    for _ in range(90 if arrival == "resync" else 0):
        reply_of(a, "SET", "ballast", bytes(1 << 20))
    a.end()
    leader = leader_of(new, "jobs")
    b = next(node for node in new.nodes if node is not leader)
    seal(b, 2)
    assert reply_of(b, "LPOP", "jobs", database=2) == b"0"
    links.heal()
    a.launch()
    eventually(lambda: late(b, 2), seconds=60)
    leader.launch()

    def is_closed() -> bool:
        status, rows = http_get(b.http_port, "/v1/ownership")
        return status == 200 and not any(row["fenced"] for row in json.loads(rows))

    eventually(is_closed, seconds=60)
    assert (len(listed := late(b, 2)), listed["jobs"]) == (1501, ["late"] * 1500)
    assert ("full resync" in a.background.output()) == (arrival == "resync")

    def shown(node: Node) -> Any:
        with node.client(db=2, single_connection_client=True) as client:
            client.execute_command("EW.CONSISTENCY", "ONE")
            return client.keys(), client.llen("jobs"), client.lindex("jobs", 0), client.lindex("jobs", -1)

    leader.wait_ready()
    eventually(lambda: [*map(shown, everyone)] == [([b"jobs"], 29_999, b"1", b"29999")] * 4, seconds=60)
