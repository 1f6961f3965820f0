"""Exporting to a Redis Cluster."""

import random
import threading
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest

from everwrite.crdt.placement import key_slot
from everwrite.errors import ConfigError, ServerError
from everwrite.server.tools.transfer.connection import Connection
from everwrite.server.tools.transfer.live_export import mirror
from everwrite.server.tools.transfer.live_export.mirror_cluster import ClusterTarget
from everwrite.server.tools.transfer.live_export.mirror_index import MirrorIndex
from everwrite.server.tools.transfer.redis_cluster import Primary
from everwrite.server.tools.transfer.report import Report
from everwrite.server.tools.transfer.scanner import Scanner
from tests.server.commands.auth.conftest import running
from tests.server.tools.transfer.live_export.test_mirror import Export, damage, edit
from tests.server.tools.transfer.samples import fill, run
from tests.support import eventually, free_port
from tests.support.compiled import patch_compiled
from tests.support.differential import commands_of, decode, redis_server
from tests.support.sampling import seeds

pytestmark = pytest.mark.slow

OPTIONS = "--cluster-enabled", "yes", "--cluster-node-timeout", "60000", "--repl-diskless-sync-delay", "0"


class Cluster:
    """Two primaries: the tag b is in a slot of the first, and a in one of the second."""

    def __init__(self, stack, folders):
        self._stack, self._folders, self.servers, self.peers, self._buses = stack, folders, [], [], []
        for first, last in (0, 8191), (8192, 16383):
            run(self.add(), [["cluster", "addslotsrange", first, last]])
        self.wait()

    def add(self):
        self._buses.append(free_port())
        folder, bus = self._folders.mktemp("shard"), str(self._buses[-1])
        self.servers.append(self._stack.enter_context(redis_server(folder, *OPTIONS, "--cluster-port", bus)))
        self.peers.append(peer := self._stack.enter_context(self.servers[-1].connect()))
        run(peer, [["cluster", "set-config-epoch", len(self.peers)]])
        run(peer, [["cluster", "meet", "127.0.0.1", self.servers[0].port, self._buses[0]]])
        return peer

    def wait(self):
        eventually(lambda: all(b"cluster_state:ok" in each.ask("cluster", "info") for each in self.peers))

    def ids(self):
        return [decode(each.ask("cluster", "myid")) for each in self.peers]

    def ask(self, *words):
        """The reply of the node that serves the key."""
        return decode(next(got for each in self.peers if not (got := each.ask(*words)).startswith(b"-MOVED")))


class ClusterExport(Export):
    def __init__(self, node, cluster):
        super().__init__(node, cluster.servers[0])
        self.cluster = cluster

    @contextmanager
    def stepping(self):
        report = Report(self.messages.append)
        with ExitStack() as stack:
            ours, theirs = (stack.enter_context(Connection(each, report.notify)) for each in (self.node, self.to))
            index, target = (stack.enter_context(closing(each)) for each in (MirrorIndex(), ClusterTarget(theirs)))
            self.mirror = follower = mirror.Mirror(Scanner(ours, report), target, index, report)
            follower.start(flush=False)

            def catch_up(script=""):
                run(self.ours, commands_of(script))
                assert any(follower.advance() for _ in range(2000))

            yield catch_up

    def finish(self):
        report = self.export()
        assert [each for each in report.problems if "has no database" not in each.get("reason")] == []
        run(self.ours, [["select", 0]])
        primaries = [each for each in self.cluster.peers if b"role:master" in each.ask("info", "replication")]
        keys = sorted(key for each in primaries for key in decode(each.ask("keys", "*")))
        assert keys == sorted(decode(self.ours.ask("keys", "*")))

    def has_recopied(self):
        return any("copying all keys again" in each for each in self.messages)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with running(tmp_path_factory.mktemp("node")) as server:
        yield server


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with ExitStack() as stack:
        yield Cluster(stack, tmp_path_factory)


@pytest.fixture
def pair(node, cluster):
    with ClusterExport(node, cluster) as pair:
        for peer in pair.ours, *cluster.peers:
            run(peer, commands_of("flushall / function flush / config resetstat"))
        yield pair


def test_every_type_and_function_reaches_its_primary_without_an_error(pair):
    fill(pair.ours)
    run(pair.ours, commands_of("select 2 / set far 1 / select 0"))
    stop = threading.Event()
    report = pair.export(follow=True, stop=stop, on_following=stop.set)
    assert "only within each hash slot" in report.warnings[0]
    assert {"kind": "skipped", "reason": "the target has no database 2"}.items() <= next(
        each for each in report.problems if each["key"] == "far"
    ).items()
    with pytest.raises(ConfigError, match="is unfinished"):
        pair.from_server(scan=True, flush=True)
    pair.finish()
    for peer in pair.cluster.peers:
        assert (b"errorstat_" in peer.ask("info", "errorstats"), len(decode(peer.ask("function", "list")))) == (
            False,
            1,
        )
    with pytest.raises(ConfigError, match="not empty"):
        pair.export()
    assert pair.export(flush=True).different == 0


@pytest.mark.parametrize("seed", seeds(60, 2))
def test_crashes_within_a_batch_apply_no_change_twice(pair, monkeypatch, seed):
    draw, send = random.Random(seed), Primary.send
    patch_compiled(monkeypatch, "everwrite.feed.reader.PAGE_BYTES", draw.choice([600, 1 << 18]))
    monkeypatch.setattr(mirror, "BACKLOG_BYTES_MAX", draw.choice([0, 1 << 20]))

    def crashing(primary, data):
        if draw.random() < 0.02:
            primary.close()
            raise InterruptedError
        send(primary, data)

    for _ in range(10):
        edit(pair.ours, draw.random(), 20)
        with monkeypatch.context() as patch, suppress(InterruptedError), pair.stepping() as catch_up:
            patch.setattr(Primary, "send", crashing)
            for _ in range(8):
                edit(pair.ours, draw.random(), draw.choice([3, 15]))
                draw.choice([catch_up, pair.mirror.advance])()
    # A stream that arrives in parts can lack the pending state of a deleted entry, which is reported.
    monkeypatch.undo()
    stop = threading.Event()
    problems = pair.export(follow=True, stop=stop, on_following=stop.set).problems
    for key in (each["key"] for each in problems if each["kind"] == "different"):
        assert any(key in each and "a pending entry that was deleted" in each for each in pair.messages)
    pair.finish()


def test_a_primary_that_loses_writes_gets_them_again(pair):
    peer = pair.cluster.peers[1]
    with pair.stepping() as catch_up:
        catch_up("rpush {a}queue 1 / rpush {b}queue 1 / xadd {b}log 1-1 f v")
        earlier = {key: decode(peer.ask("dump", key)) for key in decode(peer.ask("keys", "*"))}
        catch_up("rpush {a}queue 2 / rpush {b}queue 2 / xadd {b}log 1-2 f v / set {a}new 1")
        damage(peer, [["flushall"], *(["restore", key, 0, value] for key, value in earlier.items())])
        catch_up("rpush {b}queue 3")
        lists = [pair.cluster.ask("lrange", key, 0, -1) for key in ("{a}queue", "{b}queue")]
        assert (lists, pair.has_recopied()) == ([[b"1", b"2"], [b"1", b"2", b"3"]], False)
        damage(peer, [["flushall"]])
        catch_up("del {b}queue")
        assert (pair.cluster.ask("get", "{a}new"), pair.has_recopied()) == (b"1", True)
    pair.finish()


def test_a_second_export_ends_the_first(pair):
    with pair.stepping() as first:
        first()
        with pair.stepping() as second:
            second()
            with pytest.raises(ServerError, match="taken over"):
                first("set key 1")
    assert pair.cluster.ask("exists", "key") == 0


@pytest.mark.soak
def test_a_failover_and_a_resharding_are_followed(node, tmp_path_factory):
    with ExitStack() as stack, ClusterExport(node, cluster := Cluster(stack, tmp_path_factory)) as pair:
        replica = cluster.add()
        first, second, _ = cluster.ids()
        eventually(lambda: replica.ask("cluster", "replicate", first) == b"+OK\r\n")
        run(pair.ours, [["flushall"]])
        with pair.stepping() as catch_up:
            eventually(lambda: b"master_link_status:up" in replica.ask("info", "replication"))
            eventually(lambda: all(b"slave" in each.ask("cluster", "nodes") for each in cluster.peers))
            catch_up("rpush {a}queue 1 / rpush {b}queue 1")
            run(cluster.peers[0], [["set", "{b}synced", 1], ["del", "{b}synced"], ["wait", 1, 60_000]])
            run(replica, [["cluster", "failover", "takeover"]])
            eventually(lambda: b"role:slave" in cluster.peers[0].ask("info", "replication"))
            catch_up("rpush {a}queue 2 / rpush {b}queue 2")
            assert (cluster.ask("llen", "{b}queue"), pair.has_recopied()) == (2, False)

            eventually(lambda: b"connected 0-8191" in next(
                line for line in cluster.peers[1].ask("cluster", "nodes").splitlines() if cluster.ids()[2] in line[:48]
            ))  # fmt: skip
            slot, owner, target = key_slot(b"b"), cluster.ids()[2], cluster.peers[1]
            run(target, [["cluster", "setslot", slot, "importing", owner]])
            run(replica, [["cluster", "setslot", slot, "migrating", second]])
            keys = decode(replica.ask("cluster", "getkeysinslot", slot, 10))
            run(replica, [["migrate", "127.0.0.1", cluster.servers[1].port, "", 0, 5000, "keys", *keys]])
            for peer in target, replica:
                run(peer, [["cluster", "setslot", slot, "node", second]])
            catch_up("rpush {b}queue 3")
            assert decode(target.ask("lrange", "{b}queue", 0, -1)) == [b"1", b"2", b"3"]
        pair.finish()
