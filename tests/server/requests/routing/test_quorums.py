"""Consistency levels in a region of five nodes of which three hold each key: whose quorums count for what."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from everwrite.crdt.digest import partition_of
from everwrite.replica.repair.read_repair import question
from everwrite.server.common.settings.consistency import Level
from everwrite.server.requests.routing.quorums import Quorums
from tests.support.doubles.leveled import HELD, Leveled, silent
from tests.support.sampling import examples
from tests.support.serving import Serving, request, ticking

BITS = 4
PARTITIONS = 1 << BITS
MEMBERS = 5
# This node is member 0. Partition 0 is held by the members 0, 1 and 2, the next one by 1, 2 and 3, and so on.
REPLICAS = [0b111 << p % MEMBERS & 0b11111 | 0b111 << p % MEMBERS >> MEMBERS for p in range(PARTITIONS)]
HERE, ALSO_HERE, ELSEWHERE = 0, 4, 1


def key_of(partition: int, number: int = 0) -> str:
    """The `number`-th key of a partition."""
    keys = (str(i) for i in range(1_000_000) if partition_of(str(i).encode(), BITS) == partition)
    return next(key for i, key in enumerate(keys) if i == number)


A, B, FOREIGN = key_of(HERE), key_of(ALSO_HERE), key_of(ELSEWHERE)


class FakeRing(Leveled):
    """Five members, of which only this one is real."""

    def __init__(self, host: Serving) -> None:
        super().__init__(host)
        self.epoch = 0
        self.acked = [HELD, 0, 0, 0, 0]
        self.change()

    def change(
        self,
        moves: dict[int, tuple[int, int, int]] | None = None,
        serving: Sequence[int] | None = None,
        *,
        epoch: int | None = None,
    ) -> None:
        """Go over to another ring, whose `moves` have these masks: read set, write set, second write set."""
        self.epoch = self.epoch + 1 if epoch is None else epoch
        places = [(mask, mask, 0) for mask in REPLICAS]
        for partition, place in (moves or {}).items():
            places[partition] = place
        served = [p for p in range(PARTITIONS) if places[p][0] & 1] if serving is None else serving
        bitmap = sum(1 << p for p in served).to_bytes(PARTITIONS // 8, "little")
        self.host.frontend.cluster.set_ring(
            self.epoch, BITS, bitmap, *(list(masks) for masks in zip(*places, strict=True))
        )
        self.host.frontend.cluster.set_routes([[m for m in range(MEMBERS) if place[0] >> m & 1] for place in places])
        self.acknowledge({})

    def acknowledge(self, acked: dict[int, int], *, alive: int = 0b11111) -> None:
        """Let members hold this node's updates up to these timestamps."""
        for member, timestamp in acked.items():
            self.acked[member] = timestamp
        self.host.frontend.cluster.set_members(alive, self.acked)


@pytest.fixture
def ring(tmp_path: Path) -> Iterator[FakeRing]:
    with ticking(tmp_path) as host:
        yield FakeRing(host)


def test_questions_are_divided_by_who_reads(ring: FakeRing) -> None:
    keys = [A, B, key_of(HERE, 1), key_of(5)]
    with ring.host.connect() as peer:
        peer.send(b"".join(request("GET", key) for key in keys) + request("MGET", A, B))
        ring.tick(lambda: ring.asked)
        number, level, parts = ring.asked[0]
        asked = {mask: [] for mask in (REPLICAS[HERE], REPLICAS[ALSO_HERE])}
        for key in (*keys, A, B):
            asked[REPLICAS[partition_of(key.encode(), BITS)]].append(key.encode())
        store = ring.host.store
        assert parts == [(mask, 1, question(store, names)) for mask, names in asked.items()]
        assert level == Level.LOCAL_QUORUM
        assert len(ring.asked) == 1
        ring.host.frontend.answered(number, 2, 2)
        ring.tick(lambda: ring.count("commands_processed") == 5)
        assert [peer.reply() for _ in range(5)] == [b"$-1\r\n"] * 4 + [b"*2\r\n$-1\r\n$-1\r\n"]


def test_only_the_replicas_of_a_key_count_for_its_writes(ring: FakeRing) -> None:
    with ring.host.connect() as one, ring.host.connect() as other:
        for peer, key in ((one, A), (other, B)):
            peer.send(request("SET", key, "v"))
            ring.tick(lambda: ring.asked)
            ring.answer_all()
        ring.tick(lambda: ring.count("clients_held") == 2)
        written = ring.host.store.last_timestamp
        ring.acknowledge({3: written})
        assert silent(one)
        assert silent(other)
        ring.acknowledge({4: written - 1})
        assert silent(other)
        ring.acknowledge({4: written})
        assert other.reply() == b"+OK\r\n"
        assert silent(one)
        ring.acknowledge({2: written})
        assert one.reply() == b"+OK\r\n"


def test_a_write_to_several_partitions_waits_for_each(ring: FakeRing) -> None:
    with ring.host.connect() as peer:
        peer.send(request("MSET", A, 1, B, 2, key_of(HERE, 1), 3) + request("PING"))
        ring.tick(lambda: ring.asked)
        ring.answer_all()
        ring.tick(lambda: ring.count("clients_held"))
        written = ring.host.store.last_timestamp
        ring.acknowledge({2: written, 3: written})
        assert silent(peer)
        ring.acknowledge({4: written})
        assert [peer.reply(), peer.reply()] == [b"+OK\r\n", b"+PONG\r\n"]


@pytest.mark.parametrize("level", [Level.LOCAL_QUORUM, Level.ALL])
def test_while_a_partition_is_joined_reads_ask_the_old_and_writes_need_both(ring: FakeRing, level: Level) -> None:
    ring.change({HERE: (0b00111, 0b00111, 0b11100)})
    with ring.host.connect() as peer:
        peer.send(request("EW.CONSISTENCY", level.name) + request("GET", A) + request("SET", A, "v"))
        ring.tick(lambda: ring.asked)
        assert peer.reply() == b"+OK\r\n"
        assert [part[:2] for part in ring.asked[0][2]] == [(0b00111, 1 if level is Level.LOCAL_QUORUM else 2)]
        ring.answer_all()
        ring.tick(lambda: ring.count("clients_held"))
        written = ring.host.store.last_timestamp
        steps = [{1: written}, {4: written}, {3: written}, {2: written}]
        for done, step in enumerate(steps):
            assert silent(peer)
            ring.acknowledge(step)
            if level is Level.LOCAL_QUORUM and done == 2:
                break
        assert [peer.reply(), peer.reply()] == [b"$-1\r\n", b"+OK\r\n"]


def test_a_coordinator_that_is_no_replica_asks_a_whole_quorum_of_others(ring: FakeRing) -> None:
    ring.change({HERE: (0b01110, 0b01110, 0)}, serving=[HERE])
    with ring.host.connect() as peer:
        peer.send(request("SET", A, "v"))
        ring.tick(lambda: ring.asked)
        number, _, parts = ring.asked.pop()
        assert [part[:2] for part in parts] == [(0b01110, 2)]
        ring.host.frontend.answered(number, 1, 2)
        ring.tick(lambda: ring.count("read_timeouts"))
        assert peer.reply().endswith(b"(received 1, required 2)\r\n")
        peer.send(request("SET", A, "v"))
        ring.tick(lambda: ring.asked)
        ring.answer_all()
        ring.tick(lambda: ring.count("clients_held"))
        ring.acknowledge({3: HELD})
        assert silent(peer)
        ring.acknowledge({1: HELD})
        assert peer.reply() == b"+OK\r\n"


def test_what_lacks_replicas_is_refused_alone(ring: FakeRing) -> None:
    ring.acknowledge({}, alive=0b11001)
    with ring.host.connect() as peer:
        peer.send(request("GET", B) + request("SET", A, 1) + request("MGET", B, A) + request("GET", B))
        ring.tick(lambda: ring.asked)
        ring.answer_all()
        ring.tick(lambda: ring.asked)
        assert peer.reply() == b"$-1\r\n"
        for _ in range(2):
            reply = peer.reply()
            assert reply.startswith(b"-UNAVAILABLE ")
            assert reply.endswith(b"(required 2, alive 1)\r\n")
        ring.answer_all()
        ring.tick(lambda: ring.count("commands_processed") == 4)
        assert peer.reply() == b"$-1\r\n"
        assert ring.count("unavailable") == 2
        # A read doesn't need those whom a write needs besides.
        ring.change({HERE: (0b11001, 0b11001, 0b00111)})
        ring.acknowledge({}, alive=0b11001)
        peer.send(request("GET", A) + request("SET", A, 1))
        ring.tick(lambda: ring.asked)
        ring.answer_all()
        ring.tick(lambda: ring.count("unavailable") == 3)
        assert peer.reply() == b"$-1\r\n"
        assert peer.reply().endswith(b"(required 2, alive 1)\r\n")
        assert A.encode() not in ring.host.store


@pytest.mark.parametrize("level", [level for level in Level if not level.of_regions])
def test_what_is_not_served_here_is_not_done(ring: FakeRing, level: Level) -> None:
    """Nobody else can be reached that it could be forwarded to."""
    with ring.host.connect() as peer:
        peer.send(
            request("EW.CONSISTENCY", level.name) + request("GET", A) + request("SET", FOREIGN, 1) + request("PING")
        )
        if level is not Level.ONE:
            ring.tick(lambda: ring.asked)
            assert [part[0] for part in ring.asked[0][2]] == [REPLICAS[HERE]]
            ring.answer_all()
        ring.tick(lambda: ring.count("keyspace_misses") == 1)
        replies = [peer.reply() for _ in range(4)]
        assert replies[:2] + replies[3:] == [b"+OK\r\n", b"$-1\r\n", b"+PONG\r\n"]
        assert replies[2].startswith(b"-UNAVAILABLE ")
        assert FOREIGN.encode() not in ring.host.store


def test_who_has_asked_under_another_ring_asks_anew(ring: FakeRing) -> None:
    with ring.host.connect() as peer:
        peer.send(request("GET", A))
        ring.tick(lambda: ring.asked)
        old, _, _ = ring.asked.pop()
        ring.change({HERE: (0b11001, 0b00111, 0b11001)})
        ring.tick(lambda: ring.asked)
        ring.host.frontend.answered(old, 2, 2)
        ring.tick()
        assert silent(peer)
        assert [part[:2] for part in ring.asked[0][2]] == [(0b11001, 1)]
        # That this node has been filled with more, and that members come and go, is no other ring.
        ring.change({HERE: (0b11001, 0b00111, 0b11001)}, serving=range(PARTITIONS), epoch=ring.epoch)
        ring.acknowledge({}, alive=0b01011)
        assert len(ring.asked) == 1
        ring.answer_all()
        ring.tick(lambda: ring.count("keyspace_misses"))
        assert peer.reply() == b"$-1\r\n"


def test_what_was_answered_but_has_not_run_is_asked_anew(ring: FakeRing) -> None:
    with ring.host.connect() as peer:
        peer.send(request("GET", A))
        ring.tick(lambda: ring.asked)
        ring.answer_all()
        ring.change()
        ring.tick(lambda: ring.asked)
        assert silent(peer)
        ring.answer_all()
        ring.tick(lambda: ring.count("keyspace_misses"))
        assert peer.reply() == b"$-1\r\n"
        # An older question that has failed stays a failure.
        peer.send(request("GET", A))
        ring.tick(lambda: ring.asked)
        ring.host.frontend.answered(ring.asked.pop()[0], 1, 2)
        ring.change()
        ring.tick(lambda: ring.count("read_timeouts"))
        assert peer.reply().startswith(b"-READTIMEOUT ")


@pytest.mark.slow
def test_asking_anew_gives_no_more_time(ring: FakeRing) -> None:
    with ring.host.connect() as peer:
        peer.send(request("EW.DEADLINE", 1000) + request("GET", A))
        ring.tick(lambda: ring.asked)
        assert peer.reply() == b"+OK\r\n"
        ring.change()
        ring.tick(lambda: len(ring.asked) == 2)
        assert ring.seconds[1] <= ring.seconds[0] <= 1

        def expired() -> bool:
            ring.host.frontend.expire()
            return ring.count("read_timeouts") == 1

        ring.tick(expired)
        assert peer.reply().endswith(b"(received 1, required 2)\r\n")


def test_writes_that_are_held_follow_the_ring(ring: FakeRing) -> None:
    with ring.host.connect() as peer:
        peer.send(request("SET", A, "v"))
        ring.tick(lambda: ring.asked)
        ring.answer_all()
        ring.tick(lambda: ring.count("clients_held"))
        ring.change({HERE: (0b00111, 0b00111, 0b11100)})
        ring.acknowledge({1: HELD})
        assert silent(peer)
        ring.acknowledge({3: HELD, 4: HELD})
        assert peer.reply() == b"+OK\r\n"


def test_a_write_of_a_region_that_was_not_sharded_waits_for_every_partition(tmp_path: Path) -> None:
    with ticking(tmp_path) as host, host.connect() as peer:
        ring = FakeRing(host)
        host.frontend.cluster.set_ring(5, BITS, b"\xff\xff", *([mask] * PARTITIONS for mask in (0b111, 0b111, 0)))
        host.frontend.cluster.set_members(0b111, [HELD, 0, 0])
        assert not host.frontend.quorums.sharded
        peer.send(request("SET", A, "v"))
        ring.tick(lambda: ring.asked)
        ring.answer_all()
        ring.tick(lambda: ring.count("clients_held"))
        ring.change(epoch=6)
        ring.acknowledge({1: HELD, 2: HELD})
        assert silent(peer)
        ring.acknowledge({3: HELD})
        assert peer.reply() == b"+OK\r\n"


@pytest.mark.slow
def test_timeouts_say_what_is_missing_where(ring: FakeRing) -> None:
    with ring.host.connect() as peer:
        peer.send(
            request("EW.DEADLINE", 1000) + request("SET", A, "a") + request("SET", B, "b") + request("MSET", A, 1, B, 2)
            + request("GET", A)
        )  # fmt: skip
        ring.tick(lambda: ring.asked)
        ring.answer_all()
        ring.tick(lambda: ring.count("clients_held"))
        assert peer.reply() == b"+OK\r\n"
        ring.acknowledge({2: HELD})
        assert silent(peer)

        def expired() -> bool:
            ring.host.frontend.expire()
            return ring.count("clients_held") == 0

        ring.tick(expired)
        replies = [peer.reply() for _ in range(4)]
        # What was acknowledged before the time was up is told so.
        assert replies[0] == b"+OK\r\n"
        for reply in replies[1:3]:
            assert reply.startswith(b"-WRITETIMEOUT ")
            assert reply.endswith(b"(received 1, required 2)\r\n")
        assert replies[3] == b"$1\r\n1\r\n"
        assert ring.count("write_timeouts") == 2


def test_rings_that_do_not_fit_are_refused(ring: FakeRing) -> None:
    masks = [1] * PARTITIONS
    for arguments in (
        (0, BITS, b"\0\0", masks, masks, masks),
        (9, BITS, b"\0", masks, masks, masks),
        (9, BITS, b"\0\0", masks, masks[1:], masks),
        (9, 13, b"\0\0", masks, masks, masks),
    ):
        with pytest.raises(ValueError, match=r"^a ring "):
            ring.host.frontend.cluster.set_ring(*arguments)
    for members in (0, 65):
        with pytest.raises(ValueError, match="1 to 64 data nodes"):
            ring.host.frontend.cluster.set_members(1, [HELD] * members)
    assert ring.host.frontend.quorums.epoch == ring.epoch


@pytest.mark.slow
@settings(max_examples=examples(60), deadline=None)
@given(seed=st.integers(0, 1 << 32))
def test_replies_are_those_of_a_single_node_whatever_the_ring_does(
    tmp_path_factory: pytest.TempPathFactory, seed: int
) -> None:
    choice = random.Random(seed)
    keys = [key_of(p, n) for p in (0, 3, 4, 5) for n in (0, 1)]
    commands: list[tuple[str | int, ...]] = []
    for _ in range(choice.randrange(1, 30)):
        one, other = choice.sample(keys, 2)
        commands.append(
            choice.choice(
                [
                    ("SET", one, choice.randrange(10)), ("GET", one), ("INCR", one), ("DEL", one, other),
                    ("MSET", one, 1, other, 2), ("MGET", one, other), ("EXISTS", one, other), ("PING",),
                    ("EW.CONSISTENCY", choice.choice(["ONE", "LOCAL_QUORUM", "ALL"])), ("GET",),
                ]
            )
        )  # fmt: skip
    data = b"".join(request(*command) for command in commands)
    replies = []
    for alone in (True, False):
        with ticking(tmp_path_factory.mktemp("store")) as host, host.connect() as peer:
            ring = FakeRing(host)
            if alone:
                host.frontend.cluster.set_ring(99, 0, b"\1", [1], [1], [0])
                host.frontend.cluster.set_members(1, [HELD])
            left = data
            while ring.count("commands_processed") < len(commands) or host.frontend.waiting:
                size = choice.randrange(1, len(left) + 1) if left else 0
                peer.send(left[:size])
                left = left[size:]
                host.frontend.tick()
                host.frontend.expire()
                if ring.asked and choice.random() < 0.5:
                    ring.answer_all()
                elif not alone and choice.random() < 0.5:
                    ring.acknowledge({choice.randrange(1, MEMBERS): host.store.last_timestamp})
                elif not alone and choice.random() < 0.3:
                    here = [p for p in range(PARTITIONS) if REPLICAS[p] & 1]
                    ring.change({p: (REPLICAS[p], REPLICAS[p], 0b11010) for p in here if choice.random() < 0.3})
            replies.append([peer.reply() for _ in commands])
    assert replies[0] == replies[1]


class Twin:
    """The quorums of one partition, from sets."""

    def __init__(self, masks: Sequence[int]) -> None:
        self.read, self.writes, self.joint = ({m for m in range(64) if mask >> m & 1} for mask in masks)

    @staticmethod
    def lack(present: set[int], level: Level, sets: Sequence[set[int]]) -> tuple[int, int] | None:
        """What the first of the sets has, and needs, that has too little."""
        for members in sets:
            required = level.required(len(members)) if members else 0
            if len(present & members) < required:
                return len(present & members), required
        return None


@given(data=st.data())
def test_quorums_are_those_of_the_twin(data: st.DataObject) -> None:
    members = data.draw(st.integers(1, 9))
    bits = data.draw(st.integers(0, 3))
    mask = st.integers(1, (1 << members) - 1)
    joint = st.one_of(st.just(0), mask)
    alike = data.draw(st.booleans())
    count = 1 << bits
    places = data.draw(
        st.lists(st.tuples(mask, mask, joint), min_size=1 if alike else count, max_size=1 if alike else count)
    )
    places *= count // len(places)
    acked = [HELD, *data.draw(st.lists(st.integers(0, 9), min_size=members - 1, max_size=members - 1))]
    alive = data.draw(mask)
    quorums = Quorums()
    bitmap = data.draw(st.integers(0, (1 << count) - 1)) if not alike else (1 << count) - 1
    quorums.set_ring(
        1, bits, bitmap.to_bytes((count + 7) // 8, "little"), *(list(m) for m in zip(*places, strict=True))
    )
    quorums.set_members(alive, acked)
    assert quorums.sharded == (len(set(places)) > 1 or bitmap != (1 << count) - 1)
    for number in range(12):
        key = str(number).encode()
        partition = partition_of(key, bits)
        twin = Twin(places[partition])
        assert quorums.serves(key) == bool(bitmap >> partition & 1)
        assert quorums.to_hold(key) == places[partition][1:]
        for level in Level:
            assert quorums.to_ask(key, level) == (places[partition][0], level.required(len(twin.read)))
            living = {m for m in range(members) if alive >> m & 1}
            assert quorums.too_few_alive(key, level, writes=False) == twin.lack(living, level, [twin.read])
            assert quorums.too_few_alive(key, level, writes=True) == twin.lack(
                living, level, [twin.read, twin.writes, twin.joint]
            )
            for timestamp in range(1, 10):
                holders = {m for m in range(members) if acked[m] >= timestamp}
                expected = twin.lack(holders, level, [twin.writes, twin.joint])
                assert quorums.too_few_hold(key, level, timestamp) == expected
