"""A command that waits at the leader delays only its own client, also in a batch with others."""

import random
import struct
from contextlib import ExitStack

import pytest

from everwrite.errors import ProtocolError
from everwrite.server.replication.protocol.wire.request_flags import BOUNDED, RELAY
from everwrite.server.requests.connections.connection import get_monotonic_ns, set_monotonic_ns
from everwrite.server.requests.homes.home_table import ARRIVING
from tests.support import eventually
from tests.support.doubles.leased import ALL, BITS, Leased
from tests.support.doubles.leveled import silent
from tests.support.sampling import seeds
from tests.support.serving import request, ticking


class Region:
    """A follower and its leader. The test decides when writes are acknowledged and deferred commands end."""

    def __init__(self, path, stack):
        self.stack = stack
        self.follower, self.leader = (
            Leased(stack.enter_context(ticking(path / name, records=True))) for name in ("follower", "leader")
        )
        self.follower.frontend.cluster.set_tenures({1: (11, 100)})
        self.follower.follow(1)
        self.leader.frontend.cluster.set_tenures({0: (11, 100)})
        self.leader.lead()
        self.deferred, self.carried = [], []
        self.leader.host.deferred = lambda client, *_: self.deferred.append(client.id)
        self.acknowledges = self.splits = True

    def partition(self, key):
        return 1 << self.leader.host.store.placement.partition_of(key, BITS)

    def send(self, *pipelines):
        """Clients whose pipelines, with commands separated by slashes, leave in one batch and in this order."""
        peers = []
        for _ in pipelines:
            peers.append(self.stack.enter_context(self.follower.host.connect()))
            self.follower.tick(lambda: self.follower.count("connected_clients") == len(peers))
        self.follower.follow(None)
        for peer, pipeline in zip(peers, pipelines, strict=True):
            commands = [request(*command.split()) for command in pipeline.split("/")]
            expected = self.follower.count("forwards_waiting") + len(commands)
            peer.send(b"".join(commands))
            self.follower.tick(lambda expected=expected: self.follower.count("forwards_waiting") == expected)
        self.follower.follow(1)
        self.follower.tick(lambda: self.follower.sent)
        return peers

    def carry(self):
        """Let 25 ms pass, and take the batches to the leader and its answers back."""
        set_monotonic_ns(get_monotonic_ns() + 25_000_000)
        while self.follower.sent:
            self.carried.append(batch := self.follower.sent.pop(0))
            self.leader.frontend.batches.serve_forward(
                batch.number, batch.level, batch.protocol, batch.timeout_ns, batch.text, flags=batch.flags | BOUNDED,
                request_id=batch.tenure and batch.number, tenure=batch.tenure, clients=batch.clients * self.splits,
            )  # fmt: skip
        self.leader.tick()
        if self.acknowledges:
            self.leader.acknowledge()
        while self.leader.served:
            number, replies, more, refused, _ = self.leader.served.pop(0)
            # A link may divide an answer anywhere.
            for at in range(len(replies)):
                self.follower.frontend.batches.forwarded(number, replies[at : at + 1], more=True)
            self.follower.frontend.batches.forwarded(number, b"", more=more, refused=refused)
        self.follower.tick()

    def until(self, condition):
        eventually(lambda: self.carry() or condition())

    def replies(self, peer, count):
        found = []
        self.until(lambda: found.extend(peer.arrived()) or len(found) >= count)
        return b" ".join(reply.strip() for reply in found)


@pytest.fixture
def region(tmp_path):
    with ExitStack() as stack:
        set_monotonic_ns(get_monotonic_ns())
        stack.callback(set_monotonic_ns, 0)
        yield Region(tmp_path, stack)


def waits_for_home(region):
    region.leader.frontend.set_homes({b"slow": ARRIVING})

    def finish():
        region.until(lambda: region.deferred)
        region.leader.frontend.reply(region.deferred.pop(), b":1\r\n")

    return finish


def waits_for_quorum(region):
    region.leader.lead(catching_up=region.partition(b"slow"))

    def finish():
        region.leader.lead()
        while region.leader.asked:
            region.leader.answer_all()

    return finish


def waits_for_leader(region):
    others = ALL & ~region.partition(b"slow")
    region.leader.frontend.cluster.set_leaders(True, (others, others, others, 0), {}, {})
    return region.leader.lead


@pytest.mark.parametrize("waits", [waits_for_home, waits_for_quorum, waits_for_leader])
def test_only_the_client_of_a_waiting_write_waits(region, waits):
    assert region.partition(b"slow") not in map(region.partition, (b"a", b"b", b"c"))
    finish = waits(region)
    before, waiting, behind = region.send("INCR a/INCR a", "INCR slow/INCR b", "INCR c/GET c/INCR c")
    assert [batch.count for batch in region.follower.sent] == [7]
    assert region.replies(before, 2) == b":1 :2"
    assert region.replies(behind, 3) == b":1 $1\r\n1 :2"
    assert silent(waiting)
    assert b"b" not in region.leader.host.store
    finish()
    assert region.replies(waiting, 2) == b":1 :1"
    assert region.follower.count("forwards_waiting") == 0


def test_a_read_does_not_wait_for_the_acknowledgement_of_another_clients_write(region):
    region.acknowledges = False
    writer, reader, follows = region.send("GET a/INCR b/GET a", "GET c", "GET b")
    assert region.replies(reader, 1) == b"$-1"
    assert region.replies(writer, 1) == b"$-1"
    assert silent(writer)
    assert silent(follows)
    region.acknowledges = True
    assert (region.replies(writer, 2), region.replies(follows, 1)) == (b":1 $-1", b"$1\r\n1")


def test_a_deferred_write_in_an_unrecorded_batch_delays_only_its_client(region):
    region.leader.frontend.set_homes({b"slow": ARRIVING})
    waiting, other = region.send("INCR slow", "GET a")
    batch = region.follower.sent.pop()
    region.follower.sent.append(batch._replace(tenure=0))  # as at a level whose replies are not recorded
    assert region.replies(other, 1) == b"$-1"
    assert len(region.carried) == 1
    region.leader.frontend.reply(region.deferred.pop(), b":7\r\n")
    assert region.replies(waiting, 1) == b":7"


def test_a_leader_that_does_not_split_gets_a_deferred_write_in_a_batch_of_its_own(region):
    region.splits = False  # as release 0.6
    finish = waits_for_home(region)
    waiting, other = region.send("INCR slow/INCR b", "INCR a")
    assert region.replies(other, 1) == b":1"
    assert sorted((batch.count, batch.tenure) for batch in region.carried[1:]) == [(1, 100), (2, 0)]
    finish()
    assert region.replies(waiting, 2) == b":1 :1"


def test_the_replies_of_a_split_batch_are_recovered_after_the_leader_fails(region):
    region.acknowledges = False
    waits_for_quorum(region)
    waiting, other = region.send("INCR slow", "INCR a/INCRBY a 2")
    region.until(lambda: b"a" in region.leader.host.store)
    [batch] = region.carried
    *_, records = region.leader.host.reply_log.find(0.0, region.leader.host.store.origin, [batch.number])
    recorded = {index: reply for _, index, _, reply in records}
    assert recorded == {1: b":1\r\n", 2: b":3\r\n"}
    region.follower.frontend.batches.forward_lost(batch.number, sent=True)
    region.follower.frontend.batches.resolve(batch.number, recorded, complete=True)
    assert [other.reply(), other.reply()] == [b":1\r\n", b":3\r\n"]
    region.follower.tick(lambda: region.follower.sent)
    assert [each.text for each in region.follower.sent] == [request("INCR", "slow")]
    assert silent(waiting)


def test_a_relay_keeps_the_clients_of_a_batch_apart(region):
    waits_for_quorum(region)
    first, second = request("INCR", "slow"), request("INCR", "a")
    clients = struct.pack("<4I", 1, len(first), 2, len(first + second))
    region.follower.frontend.batches.serve_forward(9, 2, 2, 0, first + second, flags=RELAY, clients=clients)
    region.until(lambda: region.follower.served)
    assert [each[:3] for each in region.follower.served] == [(9, b"@\1\0\0\0\0:1\r\n", True)]


@pytest.mark.parametrize("clients", [b"\1", struct.pack("<4I", 2, 5, 1, 9), struct.pack("<2I", 1, 1 << 30)])
def test_a_batch_with_a_malformed_list_of_clients_runs_as_one(region, clients):
    region.leader.frontend.batches.serve_forward(9, 2, 2, 0, request("GET", "a") * 2, clients=clients)
    region.leader.tick(lambda: region.leader.served)
    assert [each[:3] for each in region.leader.served] == [(9, b"$-1\r\n" * 2, False)]


@pytest.mark.parametrize("answer", [b"@\3\0\0\0\0", b":1\r\n@\0\0\0\0\1", b"@\1\0\0\0\0:1\r\n", b"@\1"])
def test_a_malformed_split_answer_is_refused(region, answer):
    region.send("INCR a", "INCR b")
    with pytest.raises(ProtocolError):
        region.follower.frontend.batches.forwarded(region.follower.sent[0].number, answer)


@pytest.mark.parametrize("seed", seeds(40, quick=3))
def test_each_client_gets_its_replies_once_and_in_order(region, seed):
    rng = random.Random(seed)
    keys = [[f"{client}{rng.choice('xyz')}" for _ in range(rng.randint(1, 6))] for client in range(8)]
    region.acknowledges = False
    peers = region.send(*("/".join(f"INCR {key}" for key in each) for each in keys))
    for _ in range(6):
        led = rng.getrandbits(1 << BITS) | rng.getrandbits(1 << BITS)
        region.leader.lead(catching_up=ALL & ~led)
        region.carry()
        region.carry()
        region.acknowledges = rng.random() < 0.5
        if region.leader.asked and rng.random() < 0.5:
            region.leader.answer_all()
    region.acknowledges = True
    waits_for_quorum(region)()
    for peer, each in zip(peers, keys, strict=True):
        expected = [b":%d" % each[: at + 1].count(key) for at, key in enumerate(each)]
        assert region.replies(peer, len(each)) == b" ".join(expected)
