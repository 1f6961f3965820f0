"""Commands in a region with leases: where they run, what they wait for, and what a change of leader does to them."""

from __future__ import annotations

import select
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from everwrite.api.database import open_database
from everwrite.crdt.digest import partition_of
from everwrite.server.common.settings.consistency import Level
from everwrite.server.replication.protocol.wire.request_flags import ASK, LEADERLESS, RELAY
from tests.support import eventually
from tests.support.doubles.leased import ALL, BITS, Leased
from tests.support.doubles.leveled import HELD, silent
from tests.support.native import MemoryFiles, WatchedFiles
from tests.support.serving import Serving, request, ticking


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Leased]:
    with ticking(tmp_path) as host:
        yield Leased(host)


def test_the_leader_asks_nobody_and_answers_a_write_once_a_majority_has_it(node: Leased) -> None:
    node.lead()
    with node.host.connect() as peer:
        peer.send(request("INCR", "n"))
        node.tick(lambda: node.count("clients_held"))
        assert not node.asked
        assert silent(peer)
        node.acknowledge()
        assert peer.reply() == b":1\r\n"


@pytest.mark.parametrize("deposed", [False, True])
def test_messages_need_an_acknowledgement_within_their_tenure(node: Leased, deposed: bool) -> None:
    node.lead()
    events = node.frontend.events
    with node.host.connect() as peer:
        peer.send(request("EVAL", "redis.call('SET', KEYS[1], 1) redis.call('PUBLISH', 'news', 1)", 1, "k"))
        node.tick(lambda: events.waiting)
        node.renew(0)
        node.frontend.cluster.set_leaders(True, (ALL, 0, 0, 0), {}, {})
        node.acknowledge()
        node.tick()
        assert events.waiting == 1
        if deposed:
            node.follow(1)
        node.lead()
        node.tick(lambda: not events.waiting)
        assert events.dropped == deposed


@pytest.mark.parametrize("lapsed", [False, True])
def test_a_handover_keeps_the_messages_of_an_acknowledged_command(node: Leased, lapsed: bool) -> None:
    # The member that acknowledges is no replica of `other`.
    replicas = [0b101 if each == partition_of(b"other", BITS) else 0b111 for each in range(1 << BITS)]
    node.frontend.cluster.set_ring(2, BITS, b"\xff\xff", replicas, replicas, [0] * len(replicas))
    node.acknowledge(0)
    node.lead()
    events, script = node.frontend.events, "redis.call('SET', KEYS[1], 1) redis.call('PUBLISH', 'news', 1) return 1"
    with node.host.connect() as stuck, node.host.connect() as peer:
        stuck.send(request("EVAL", script, 1, "other"))
        node.tick(lambda: events.waiting)
        peer.send(request("EVAL", script, 1, "k"))
        node.tick(lambda: events.waiting == 2)
        node.acknowledge()
        node.tick(lambda: not silent(peer))
        assert peer.reply() == b":1\r\n"
        if lapsed:
            node.renew(0)
        node.follow(1)
        node.tick(lambda: not events.waiting)
        assert events.dropped == 1


def test_the_leader_awaits_the_live_follower_that_is_furthest_ahead(node: Leased) -> None:
    node.lead()
    assert node.frontend.awaited_members() == 0
    with node.host.connect() as peer:
        peer.send(request("SET", "k", "v"))
        node.tick(lambda: node.count("clients_held"))
        for alive, acked, awaited in ((0b111, (2, 1), 0b010), (0b111, (1, 2), 0b100), (0b011, (1, 2), 0b010)):
            node.frontend.cluster.set_members(alive, [HELD, *acked])
            assert node.frontend.awaited_members() == awaited
        node.acknowledge()
        assert peer.reply() == b"+OK\r\n"
        assert node.frontend.awaited_members() == 0


def test_the_frontend_wakes_itself_to_time_out_a_write(tmp_path: Path) -> None:
    with ticking(tmp_path) as host, host.connect() as peer:
        Leased(host, timeout_seconds=0.05).lead()
        peer.send(request("SET", "k", "v"))
        while silent(peer):
            assert select.select([host.frontend.fileno(), peer.sock], [], [], 30)[0]
            host.frontend.serve()
        assert peer.reply().startswith(b"-WRITETIMEOUT")


def test_a_read_waits_only_for_unacknowledged_writes_of_its_own_key(node: Leased) -> None:
    node.lead()
    node.host.store.put(b"old", b"1")
    node.acknowledge()
    node.host.store.put(b"new", b"2")
    with node.host.connect() as old, node.host.connect() as new:
        old.send(request("GET", "old"))
        new.send(request("MGET", "old", "new"))
        node.tick(lambda: node.count("commands_processed") == 2)
        assert old.reply() == b"$1\r\n1\r\n"
        assert silent(new)
        node.acknowledge()
        assert new.reply() == b"*2\r\n$1\r\n1\r\n$1\r\n2\r\n"


@pytest.mark.parametrize("ended", ["expiry", "ceiling"])
def test_nothing_runs_beyond_the_lease_until_it_is_renewed(node: Leased, ended: str) -> None:
    node.lead()
    node.renew(-1) if ended == "expiry" else node.renew(3600, node.host.store.now_ms() << 16)
    with node.host.connect() as peer:
        peer.send(request("GET", "k"))
        node.tick(lambda: node.count("forwards_waiting"))
        assert silent(peer)
        node.renew(3600)
        node.tick(lambda: node.frontend.expire() or not node.frontend.waiting)
        assert peer.reply() == b"$-1\r\n"
        assert not node.sent


def test_an_acknowledgement_counts_only_under_a_valid_lease(node: Leased) -> None:
    node.lead()
    with node.host.connect() as peer:
        peer.send(request("SET", "k", "v"))
        node.tick(lambda: node.count("clients_held"))
        node.renew(-1)
        node.acknowledge()
        assert silent(peer)
        node.renew(3600)
        assert peer.reply() == b"+OK\r\n"


def test_a_deposed_leader_reports_writes_as_unknown_and_repeats_the_rest(node: Leased) -> None:
    node.lead()
    again = [request("GET", "k"), request("SET", "k", "w", "NX"), request("GET", "other")]
    with node.host.connect() as peer:
        peer.send(request("SET", "k", "v") + b"".join(again))
        node.tick(lambda: node.count("clients_held"))
        node.follow(2)
        assert peer.reply().startswith(b"-WRITETIMEOUT the leader lost its lease")
        node.tick(lambda: node.sent)
        assert [(batch.member, batch.text) for batch in node.sent] == [(2, b"".join(again))]
        node.frontend.batches.forwarded(node.sent[0].number, b"$-1\r\n+OK\r\n$-1\r\n")
        assert [peer.reply() for _ in again] == [b"$-1\r\n", b"+OK\r\n", b"$-1\r\n"]


def test_a_read_is_not_repeated_behind_a_write_of_its_pipeline(node: Leased) -> None:
    node.lead()
    node.host.store.put(b"k", b"v")
    with node.host.connect() as peer:
        peer.send(request("GET", "k") + request("DEL", "k"))
        node.tick(lambda: node.count("clients_held"))
        node.follow(1)
        assert [peer.reply().split()[0] for _ in range(2)] == [b"-READTIMEOUT", b"-WRITETIMEOUT"]
        node.tick()
        assert not node.sent


def test_a_deposed_leader_refuses_the_forwarded_reads_that_waited(node: Leased) -> None:
    node.lead()
    node.host.store.put(b"k", b"v")
    node.frontend.batches.serve_forward(7, Level.LOCAL_QUORUM, 2, 0, request("GET", "other") + request("GET", "k"))
    node.tick(lambda: node.count("clients_held"))
    node.follow(None)
    node.tick(lambda: node.served)
    assert [(replies, bool(refused)) for _, replies, _, refused, _ in node.served] == [(b"$-1\r\n", True)]


def test_commands_wait_for_an_election_and_keep_their_order(node: Leased) -> None:
    commands = request("SET", "a", 1) + request("GET", "b")
    with node.host.connect() as peer:
        peer.send(commands + request("EW.CONSISTENCY", "ONE") + request("GET", "a"))
        node.tick(lambda: node.count("forwards_waiting") == 2)
        assert not node.sent
        node.follow(1)
        assert [(batch.member, batch.text) for batch in node.sent] == [(1, commands)]
        node.frontend.batches.forwarded(node.sent[0].number, b"+OK\r\n$-1\r\n")
        node.tick(lambda: node.count("commands_processed") == 2)
        assert [peer.reply() for _ in range(4)] == [b"+OK\r\n", b"$-1\r\n", b"+OK\r\n", b"$-1\r\n"]


def test_when_the_leader_is_lost_only_sent_writes_are_unknown(node: Leased) -> None:
    node.follow(1)
    with node.host.connect() as peer:
        peer.send(request("GET", "read") + request("SET", "written", 1))
        node.tick(lambda: node.sent)
        node.frontend.cluster.set_reachable(0b100)
        node.frontend.batches.forward_lost(node.sent.pop().number, sent=True)
        node.follow(2)
        assert [(batch.member, batch.text) for batch in node.sent] == [(2, request("GET", "read"))]
        node.frontend.batches.forwarded(node.sent[0].number, b"$-1\r\n")
        assert peer.reply() == b"$-1\r\n"
        assert peer.reply().startswith(b"-WRITETIMEOUT ")


def test_a_leader_that_is_catching_up_asks_first_and_so_does_all(node: Leased) -> None:
    node.lead(catching_up=1 << partition_of(b"behind", BITS))
    assert partition_of(b"k", BITS) != partition_of(b"behind", BITS)
    cases = [(b"k", Level.LOCAL_QUORUM, 0), (b"behind", Level.LOCAL_QUORUM, 0), (b"k", Level.ALL, 0)]
    asked = []
    for key, level, flags in [*cases, (b"k", Level.LOCAL_QUORUM, ASK)]:
        node.frontend.batches.serve_forward(7, level, 2, 0, request("GET", key), flags=flags)
        node.tick()
        asked.append(bool(node.asked))
        if node.asked:
            node.answer_all()
        node.tick(lambda: len(node.served) == len(asked))
    assert asked == [False, True, True, True]


def test_a_leaderless_command_runs_at_a_follower_after_a_quorum_read(node: Leased) -> None:
    node.follow(1)
    node.frontend.batches.serve_forward(7, Level.LOCAL_QUORUM, 2, 0, request("EXISTS", "k"), flags=LEADERLESS)
    node.tick(lambda: node.asked)
    node.answer_all()
    node.tick(lambda: node.served)
    assert node.served[0][1:4] == (b":0\r\n", False, "")


def test_commands_are_relayed_once(node: Leased) -> None:
    node.frontend.cluster.set_leaders(True, (0, 0, 0, 0), {}, {2: ALL})
    with node.host.connect() as peer:
        peer.send(request("GET", "k"))
        node.tick(lambda: node.sent)
        node.frontend.batches.serve_forward(7, Level.LOCAL_QUORUM, 2, 0, request("GET", "k"), flags=RELAY)
        node.tick(lambda: len(node.sent) == 2)
    assert [(batch.member, batch.flags) for batch in node.sent] == [(2, RELAY), (2, 0)]


@pytest.mark.slow
def test_without_a_majority_commands_are_refused_with_the_numbers(node: Leased) -> None:
    node.lead()
    node.frontend.cluster.set_members(0b001, [HELD, 0, 0])
    node.frontend.cluster.set_reachable(0)
    with node.host.connect() as peer:
        peer.send(request("SET", "k", "v"))
        node.tick(lambda: node.frontend.expire() or not silent(peer))
        reply = peer.reply()
    assert reply.startswith(b"-UNAVAILABLE ")
    assert reply.endswith(b"(required 2, alive 1)\r\n")
    assert b"k" not in node.host.store


def test_an_fsync_stalls_only_the_replies_that_depend_on_it() -> None:
    syncing, proceed = threading.Event(), threading.Event()

    def stall(operation: str, *_: object) -> None:
        if operation == "sync" and threading.current_thread().name == "everwrite-sync":
            syncing.set()
            proceed.wait()

    with open_database("/db", files=WatchedFiles(MemoryFiles(), stall), background=False) as store:
        host = Serving(store)
        try:
            with host.connect() as writer, host.connect() as reader, host.connect() as other:
                writer.send(request("SET", "k", "v"))
                eventually(lambda: (host.frontend.tick(), syncing.is_set())[1])
                reader.send(request("GET", "k"))
                other.send(request("GET", "other"))
                eventually(lambda: (host.frontend.tick(), host.frontend.statistics()["commands_processed"])[1] == 3)
                assert other.reply() == b"$-1\r\n"
                assert silent(writer)
                assert silent(reader)
                proceed.set()
                eventually(lambda: (host.frontend.tick(), not host.frontend.waiting)[1])
                assert [writer.reply(), reader.reply()] == [b"+OK\r\n", b"$1\r\nv\r\n"]
        finally:
            proceed.set()
            host.frontend.close_all()


def test_any_read_requests_the_commit_of_a_background_write(tmp_path: Path) -> None:
    with ticking(tmp_path, "always") as host, host.connect() as peer:
        node = Leased(host)
        node.lead()

        def is_read_without_waiting() -> bool:
            host.store.put(b"background", b"v")
            node.acknowledge()
            held = node.count("replies_held")
            for key, reply in (("other", b"$-1\r\n"), ("background", b"$1\r\nv\r\n")):
                peer.send(request("GET", key))
                node.tick(lambda: not silent(peer))
                assert peer.reply() == reply
                select.select([host.frontend.fileno()], [], [], 0.05)  # for the syncer
                node.tick()
            return node.count("replies_held") == held

        eventually(is_read_without_waiting)


def test_no_command_skips_its_quorum_read_when_the_question_is_full(node: Leased) -> None:
    node.lead(catching_up=ALL)
    large = b"".join(request("GET", b"%d" % number + bytes(60_000)) for number in range(5))
    node.frontend.batches.serve_forward(1, Level.LOCAL_QUORUM, 2, 0, large)
    node.frontend.batches.serve_forward(2, Level.LOCAL_QUORUM, 2, 0, request("SET", "lock", "me", "NX"))
    node.tick(lambda: node.asked)
    assert b"lock" not in node.host.store
    assert any(b"lock" in question for _, _, parts in node.asked for _, _, question in parts)


def test_a_closed_batch_hands_out_no_unconfirmed_reply(node: Leased) -> None:
    node.lead()
    node.frontend.batches.serve_forward(7, Level.LOCAL_QUORUM, 2, 0, request("GET", "other") + request("SET", "k", "v"))
    node.tick(lambda: node.count("clients_held"))
    node.frontend.close_all()
    node.frontend.expire()
    assert [served[1:4] for served in node.served] == [(b"$-1\r\n", False, "")]


def test_gathered_writes_go_out_with_the_answer_before_them_and_reads_at_once(node: Leased) -> None:
    node.follow(1)
    with node.host.connect() as first, node.host.connect() as second, node.host.connect() as third:
        for waiting, peer in enumerate((first, second, third), 1):
            peer.send(request("INCR", "n"))
            node.tick(lambda waiting=waiting: node.count("forwards_waiting") == waiting)
        node.frontend.batches.forwarded(node.sent[0].number, b":1\r\n")
        assert sum(batch.count for batch in node.sent) == 3
        first.send(request("GET", "n"))
        node.tick(lambda: node.count("forwards_waiting") == 3)
        assert node.sent[-1].text == request("GET", "n")


ONCE = request("EW.ONCE", bytes(16), "INCR", "n")


def test_a_former_leader_forwards_a_request_id_only_after_its_log(node: Leased) -> None:
    node.lead()
    node.host.store.put(b"unacknowledged", b"v")
    node.follow(1)
    with node.host.connect() as peer:
        peer.send(ONCE)
        node.tick(lambda: node.count("forwards_waiting"))
        assert not node.sent
        node.acknowledge()
        eventually(lambda: node.frontend.expire() or node.sent)
        assert node.sent[0].text == ONCE


@pytest.mark.parametrize("refusal", [b"UNAVAILABLE", b"READTIMEOUT", b"LOADING", b"OVERLOADED"])
def test_a_request_id_that_was_lost_with_the_leader_is_repeated_at_all(node: Leased, refusal: bytes) -> None:
    node.follow(1)
    node.frontend.cluster.set_members(0b111, [HELD] * 3)
    with node.host.connect() as peer:
        peer.send(ONCE)
        node.tick(lambda: node.sent)
        node.frontend.batches.forward_lost(node.sent.pop().number, sent=True)
        node.follow(2)
        node.frontend.batches.forwarded(node.sent.pop().number, b"-%s nothing was done\r\n" % refusal)
        assert silent(peer)
        eventually(lambda: node.frontend.expire() or node.sent)
        assert (node.sent[0].member, node.sent[0].level, node.sent[0].text) == (2, Level.ALL, ONCE)
        node.frontend.batches.forwarded(node.sent[0].number, b":1\r\n")
        assert peer.reply() == b":1\r\n"


def test_a_scan_starts_over_for_the_cursor_of_another_leader_but_not_for_an_expired_one(node: Leased) -> None:
    node.host.store.set(b"s").add(*(b"%03d" % number for number in range(200)))
    node.lead()
    node.acknowledge()
    with node.host.connect() as peer:

        def page(cursor: bytes) -> list[bytes]:
            peer.send(request("SSCAN", "s", cursor, "COUNT", 1))
            node.tick(lambda: not silent(peer))
            return peer.reply().split()

        first = page(b"12345")
        assert first[-1] == b"000"
        assert page(page(first[2])[2])[-1] == b"002"
        assert page(first[2])[:3] == [b"-ERR", b"unknown", b"cursor:"]
