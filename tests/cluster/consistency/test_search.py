"""A query sees what a read would see: through any node, after failovers, across shards and in every region."""

import os
import signal
from contextlib import ExitStack, suppress
from functools import partial
from itertools import cycle

import msgpack
import pytest
import redis

from tests.cluster.consistency.test_expelled_regions import attempt
from tests.cluster.consistency.test_listings import linked_region
from tests.cluster.consistency.test_regional_databases import make_regional
from tests.cluster.consistency.test_takeover import done
from tests.cluster.leader_faults import leader_of
from tests.cluster.processes import client, http_get, running_node, running_region
from tests.support import eventually

CREATE = "FT.CREATE i PREFIX 1 d: SCHEMA g TAG n NUMERIC"


def send(connection, text):
    """The reply as it came, since redis-py would parse those of search."""
    name, *words = text.split()
    return connection.execute_command(name.encode(), *words)


def found(connection, query="*", options="LIMIT 0 1000", level=""):
    """The numbers of the documents; None if the node cannot answer now."""
    try:
        if level:
            send(connection, f"EW.CONSISTENCY {level}")
        reply = send(connection, f"FT.SEARCH i {query} SORTBY n {options}")
    except redis.ConnectionError:
        return None  # LOADING, or a node without a majority has closed the connection
    except redis.ResponseError as error:
        assert any(each in str(error) for each in ("UNAVAILABLE", "No such index", "try again")), error
        return None
    return [int(each[b"extra_attributes"][b"n"]) for each in reply[b"results"]]


def put(connection, *numbers):
    pipeline = connection.pipeline(transaction=False)
    for number in numbers:
        pipeline.hset(f"d:{number}", mapping={"g": number % 3, "n": number})
    pipeline.execute()


def paged(connections, steps, count):
    """The numbers of the documents from a cursor, whose pages the connections read in turn."""
    turns, numbers = cycle(connections), []
    page, cursor = send(next(turns), f"FT.AGGREGATE i * LOAD 1 @n {steps} WITHCURSOR COUNT {count}")
    while True:
        numbers += [int(each[b"extra_attributes"][b"n"]) for each in page[b"results"]]
        if not cursor:
            return numbers
        page, cursor = send(next(turns), f"FT.CURSOR READ i {cursor}")


def assert_next_answer(connection, numbers, query="*"):
    """The node may refuse for a while, but its first answer is complete."""
    answers = []
    eventually(lambda: answers.append(found(connection, query)) or answers[-1] is not None)
    assert answers[-1] == numbers


@pytest.mark.slow
def test_one_node(tmp_path):
    with running_node(tmp_path) as node, node.client() as admin, node.client(db=2) as other:

        def libraries():
            return {name for name in ("faiss", "pyroaring", "Stemmer") if name in str(node.process.memory_maps())}

        put(admin, 1, 2)
        assert send(admin, "FT._LIST") == []
        assert {each[b"name"] for each in admin.module_list()} == {b"ReJSON", b"bf", b"search"}
        assert not libraries()
        for connection in (admin, other):
            send(connection, CREATE)
        assert len(libraries()) == 3
        with pytest.raises(redis.ResponseError, match="Index already exists"):
            send(admin, CREATE)
        admin.rename("d:1", "outside")
        admin.move("d:2", 2)
        assert send(admin.pipeline().hset("d:3", "n", 3), "FT.SEARCH i *").execute()[1][b"total_results"] == 1
        assert (found(admin), found(other)) == ([3], [2])

        send(admin, "ACL SETUSER reader on nopass +@all %R~d:*")
        with node.client(username="reader", password="any") as reader:
            assert found(reader) == [3]
            for refused in (
                "FT.DROPINDEX i DD",
                "FT.CREATE all SCHEMA g TAG",
                "EW.QUERY x FT._LIST",
                "EW.PUTINDEX 0 i x x",
            ):
                with pytest.raises(redis.exceptions.NoPermissionError):
                    send(reader, refused)
            denied = {(each["username"], each["object"]) for each in admin.acl_log() if each["reason"] == "key"}
            assert denied == {("reader", "d:*"), ("reader", "*")}
        send(admin, "ACL SETUSER default resetkeys ~d:* ~outside")
        put(admin, *range(2100))
        send(admin, "FT.DROPINDEX i DD")
        assert (admin.keys(), found(admin), found(other)) == ([b"outside"], None, [2])
        admin.flushdb()
        assert send(other, "FT._LIST") == [b"i"]
        other.flushdb()
        assert send(other, "FT._LIST") == []


@pytest.mark.slow
def test_a_broken_library_fails_only_search(tmp_path, monkeypatch):
    with running_node(tmp_path) as node, node.client() as admin:
        send(admin, CREATE)
    (broken := tmp_path / "broken").mkdir()
    (broken / "faiss.py").write_text("raise ImportError('no such symbol')")
    monkeypatch.setenv("PYTHONPATH", str(broken), prepend=":")
    with running_node(tmp_path) as node, node.client() as admin:
        eventually(lambda: admin.info("modules")["search_indexes_failed"] == 1)
        with pytest.raises(redis.ResponseError, match="cannot be loaded: no such symbol"):
            send(admin, "FT.SEARCH i *")
        assert admin.set("k", 1)


@pytest.mark.soak
def test_failovers_and_a_restart(tmp_path):
    with linked_region(tmp_path, 3) as region, ExitStack() as stack:
        old = leader_of(region, "d:0")
        others = [node for node in region.nodes if node is not old]
        isolated, *followers = clients = [stack.enter_context(node.client()) for node in (old, *others)]
        send(followers[0], CREATE)
        assert "faiss" in str(old.process.memory_maps()), "the leader indexes the very next write"
        for number, each in enumerate(clients * 3):
            pipeline = each.pipeline(transaction=False).hset("d:0", "n", number)
            assert send(pipeline, f"FT.SEARCH i @n=={number}").execute()[1][b"total_results"] == 1
            assert [found(other) for other in clients] == [[number]] * 3
        put(isolated, *range(1, 1200))
        assert paged([*followers, isolated], "FILTER @n>8", 400) == sorted(range(9, 1200), key=str)
        isolated.delete(*[f"d:{number}" for number in range(1, 1200)])
        for node in others:
            region.links.cut(old.name, node.name)
        pipeline = isolated.pipeline(transaction=False).hset("d:void", "n", 99)
        with suppress(redis.ConnectionError):
            replies = send(pipeline, "FT.SEARCH i *").execute(raise_on_error=False)
            assert all(isinstance(each, redis.ResponseError) for each in replies), replies
        assert_next_answer(followers[0], [8])
        put(followers[0], 0, 1)
        region.links.heal()
        assert_next_answer(isolated, [0, 1])
        eventually(lambda: found(isolated, level="ONE") == [0, 1], what="the rollback has reached the index")

        leader = leader_of(region, "d:0")
        survivor = stack.enter_context(next(node for node in others if node is not leader).client())
        put(survivor, 2)
        leader.background.stop(signal.SIGKILL)
        assert_next_answer(survivor, [0, 1, 2])
        survivor.delete("d:1")
        assert_next_answer(stack.enter_context(leader.start().wait_ready().client()), [0, 2])


@pytest.mark.soak
def test_a_sharded_region(tmp_path):
    with running_region(tmp_path, 4, api=1) as region, region.nodes[1].client() as one:
        region.wait_leaders()
        put(one, *range(100))
        send(one, CREATE)
        put(one, *range(100, 200))
        for node in region.nodes:
            with node.client() as each:
                assert found(each, "@g:{1}", "DESC LIMIT 2 3") == [193, 190, 187]
                assert (send(each, "FT.INFO i")[b"num_docs"], send(each, "FT._LIST")) == (200, [b"i"])
                groups = send(each, "FT.AGGREGATE i * GROUPBY 1 @g REDUCE COUNT 0 AS c SORTBY 1 @g")[b"results"]
                assert [row[b"extra_attributes"][b"c"] for row in groups] == [b"67", b"67", b"66"]
        with ExitStack() as stack:
            clients = [stack.enter_context(node.client()) for node in region.nodes]
            assert paged(clients, "", 17) == sorted(range(200), key=str)
            assert paged(clients[::-1], "SORTBY 2 @n DESC MAX 150", 17) == [*range(199, 49, -1)]
        send(one, "FT.ALIASADD current i")
        send(one, "FT.ALTER current SCHEMA ADD n AS label TAG")
        for node in region.nodes:
            with node.client() as each:
                assert send(each, "FT.SEARCH current @label:{7|150}")[b"total_results"] == 2
        with pytest.raises(redis.ResponseError, match="UNSERVED"):
            one.execute_command("EW.QUERY", msgpack.packb([b"", 2, 1.0, b"\xff" * 32]), "FT.SEARCH", "i", "*")
        region.nodes[0].background.stop(signal.SIGKILL)
        assert_next_answer(one, [*range(200)])
        send(one, "FT.DROPINDEX i DD")
        assert one.keys() == []
        send(one, CREATE)
        one.flushall()
        assert send(one, "FT._LIST") == []


@pytest.mark.soak
def test_regions_answer_during_a_partition_and_sessions_wait(lab):
    east, west, _ = clients = lab.clients()
    eventually(lambda: east.set("connected", "") and east.wait(2, 1000) == 2)
    send(east, CREATE)
    assert east.wait(2, 20_000) == 2
    lab.cut_all()
    for number, each in enumerate(clients):
        put(each, number)
        assert found(each) == [number]
        send(each, f"FT.CREATE raced SCHEMA f{number} TAG")
    with client(lab.port("us-east")) as first, client(lab.port("eu-west")) as second:
        send(first, "EW.TOKEN")
        assert found(first) == [0]
        second.execute_command("EW.TOKEN", send(first, "EW.TOKEN"))
        with pytest.raises(redis.ResponseError, match="BEHIND"):
            send(second, "FT.SEARCH i * TIMEOUT 100")
    lab.heal()
    eventually(lambda: all(found(each) == [0, 1, 2] for each in clients))
    eventually(lambda: len({str(send(each, "FT.INFO raced")[b"attributes"]) for each in clients}) == 1)
    assert "has begun" in attempt(lab.folder, lab.port("us-east", "http"), "erase", "d:1", "--wait=0")[1]
    eventually(lambda: all(found(each) == [0, 2] for each in clients))
    send(west, "FT.DROPINDEX i")
    eventually(lambda: found(east) is None)


@pytest.mark.slow
def test_a_regional_database_and_its_takeover(lab):
    make_regional(lab.port("apac", "http"), 1)
    in_east = partial(client, lab.port("us-east"))
    with in_east(db=1) as east, client(lab.port("apac"), db=1) as apac, in_east(db=7) as rescued:
        send(apac, CREATE)
        put(apac, 1)
        put(east, 2)
        assert apac.wait(2, 20_000) == 2
        assert (found(apac), found(east)) == ([1], [2])
        east.flushdb()
        done(lab, "us-east", "take-over", database=1, alias=7, force=True)
        assert (found(rescued), found(east)) == ([1], [])


@pytest.mark.soak
def test_a_checkpoint_serves_a_restart_and_yields_to_an_erasure(tmp_path):
    def checkpoints():
        with suppress(FileNotFoundError):
            return [each.read_bytes() for each in (tmp_path / "data" / "indexes").iterdir() if not each.suffix]
        return []

    with running_node(tmp_path) as node, node.client() as admin:
        put(admin, *range(1100))
        admin.hset("d:erased", "g", "secret")
        send(admin, CREATE)
        eventually(lambda: any(b"secret" in each for each in checkpoints()))
        admin.delete("d:1")
        admin.hset("d:2", "n", -2)
    with running_node(tmp_path) as node, node.client() as admin:
        assert_next_answer(admin, [-2, 0], "@n<=2")
        assert "index_rebuilt" not in node.background.output()
        assert attempt(tmp_path, node.http_port, "erase", "d:erased", "--wait=60")[0] == 0
        assert not any(b"secret" in each or b"d:erased" in each for each in checkpoints())
        eventually(checkpoints)
        assert not any(b"secret" in each or b"d:erased" in each for each in checkpoints())
        send(admin, "FT.DROPINDEX i DD")
        send(admin, "FT.CREATE i PREFIX 1 none: SCHEMA g TAG")
        assert admin.dbsize() == 0


@pytest.mark.soak
def test_a_restarted_node_is_ready_once_it_has_its_indexes(tmp_path):
    """A library that does not load until the test lets it stands for a long build."""
    (slow := tmp_path / "slow").mkdir()
    (slow / "sitecustomize.py").write_text(
        "import os, sys, time\n"
        "def wait(event, arguments):\n"
        f"    while event == 'import' and arguments[0] == 'pyroaring' and not os.path.exists({str(slow / 'go')!r}):\n"
        "        time.sleep(0.01)\n"
        "sys.addaudithook(wait)\n"
    )
    with running_region(tmp_path, 3) as region:
        region.wait_leaders()
        leader = leader_of(region, "d:0")
        restarted, complete = (node for node in region.nodes if node is not leader)
        with complete.client() as admin:
            put(admin, 1, 2)
            send(admin, CREATE)
            eventually(lambda: admin.info("modules")["search_serving"])
            restarted.variables = {"PYTHONPATH": os.pathsep.join([str(slow), os.environ.get("PYTHONPATH", "")])}
            restarted.start()
            eventually(lambda: b"search indexes" in http_get(restarted.http_port, "/readyz")[1])
            with restarted.client() as keys:
                assert keys.hget("d:1", "n") == b"1"
            leader.background.stop(signal.SIGTERM)
            assert_next_answer(admin, [1, 2])
            assert http_get(restarted.http_port, "/readyz")[0] == 503
        # Without a node that has the indexes, keys come first.
        leader.variables = complete.variables = restarted.variables
        complete.start()
        leader.start()
        for node in region.nodes:
            node.wait_ready()
        (slow / "go").touch()
        with restarted.client() as admin:
            assert_next_answer(admin, [1, 2])
