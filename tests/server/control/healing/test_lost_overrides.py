"""Region `us` has lost a write that `eu` still has."""

from contextlib import closing
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest
import trio

from everwrite.bindings import access
from everwrite.bindings.discarded import LOST, OVERRIDE, Discarded, take_notes
from everwrite.crdt.need import LateWrite
from everwrite.errors import StorageError
from everwrite.replica.repair.read_repair import write_after
from everwrite.server.commands.handlers.internal import overriding
from everwrite.server.commands.handlers.internal.overriding import Override, override_key
from everwrite.server.control.healing import lost_overrides
from everwrite.server.replication.leadership.remote_losses import RemoteLosses
from everwrite.server.services.conflicts.journal import Journal
from everwrite.server.services.conflicts.lost_writes import LostWrites
from tests.server.commands.handlers.internal.test_windowed import run_weakly
from tests.support import native
from tests.support.native import keep_notes
from tests.support.stores import join_state, open_store, send_changes


def lose_write():
    """The stores of both regions, the lost write, and the seal's cut."""
    leader, us, eu = (open_store(number) for number in (1, 2, 3))
    leader[b"k"] = b"old"
    send_changes(leader, us)
    leader[b"k"] = b"lost"
    send_changes(leader, eu)
    keep_notes(eu)
    return us, eu, LateWrite(b"k", leader.origin, leader.applied[leader.origin], b"", False), us.applied[leader.origin]


@pytest.mark.parametrize("written", ["never", "before", "meanwhile"])
@pytest.mark.trio
async def test_an_override_spares_or_reports_a_later_write(written, monkeypatch, caplog, autojump_clock):
    us, eu, lost, _ = lose_write()
    monkeypatch.setattr(lost_overrides, "origin_names", lambda _: dict.fromkeys((lost.origin, us.origin), ("us", "")))

    async def run_commands(commands):
        return [override_key(us, key, msgspec.msgpack.decode(step, type=Override)) for _, key, step in commands]

    async def ask(_node, kind, payload, seconds):
        if written == "meanwhile":
            eu[b"k"] = b"later"
        us.set_time(eu.now_ms() + 10)
        reply = await remote.servers[kind](payload, seconds)
        join_state(us, eu, b"k")
        return SimpleNamespace(data=reply)

    losses = SimpleNamespace(watchers=[], pending={"us": {lost}}, note_overridden=lambda *_: losses.pending.clear())
    remote, stalled = SimpleNamespace(servers={}, ask=ask), SimpleNamespace(reach=lambda _: trio.Event().wait())
    asking, _ = (
        lost_overrides.LostOverrides(store, losses, remote, stalled, lambda: {"us": ["us-0"]}, run_commands)
        for store in (eu, us)
    )
    if written == "before":
        eu[b"k"] = b"later"
    with trio.move_on_after(60):
        await asking.run()
    assert not losses.pending
    assert eu[b"k"] == (b"later" if written == "before" else b"old")
    assert ("lost_writes_merged" in caplog.text) == (written == "before")
    assert [note.loser_value for note in overridden(eu)] == [b"later"] * (written == "meanwhile")


@pytest.mark.parametrize("policy", ["lww", "siblings"])
def test_a_counter_merges_with_increments_that_are_concurrent_with_its_override(policy):
    former, owner, other = stores = [open_store(number) for number in (1, 2, 3)]
    for store in stores:
        store.set_policies({b"": policy})
    run_weakly(former, "INCRBY k 1")
    run_weakly(former, "EXPIRE k 1000")
    for store in owner, other:
        send_changes(former, store)
    run_weakly(former, "INCRBY k 10")
    run_weakly(other, "INCRBY k 100")
    override_key(owner, b"k", Override([LateWrite(b"k", former.origin, former.applied[former.origin], b"", False)], {}))
    send_changes(other, owner)
    for store in other, former:
        join_state(owner, store, b"k")
    for store in stores:
        assert run_weakly(store, "INCRBY k 1000") == b":1101\r\n"
        assert int(run_weakly(store, "TTL k")[1:]) > 0


def overridden(store):
    return [note for note in take_notes(store)[0] if note.rule == OVERRIDE]


RACES = {
    "none": (lambda _: None, []),
    "write": (lambda store: store.map(b"k").update({b"a": b"new"}), [{b"a": b"new", b"b": b"old"}]),
    "removal": (lambda store: store.map(b"k").pop(b"a"), [{b"b": b"old"}]),
    "delete": (lambda store: access.delete(store, b"k"), [{}]),
}


@pytest.mark.parametrize("race", RACES)
@pytest.mark.parametrize("arrival", ["log", "pages", "state", "merged state"])
def test_a_region_without_the_lost_write_notes_what_the_override_may_undo(race, arrival, monkeypatch):
    leader, us, apac = (open_store(number) for number in (1, 2, 3))
    keep_notes(apac)
    apac.map(b"k").update({b"a": b"old", b"b": b"old"})
    for store in leader, us:
        send_changes(apac, store)
    leader.map(b"k")[b"b"] = b"lost"
    write, expected = RACES[race]
    write(apac)
    if arrival == "pages":
        monkeypatch.setattr(overriding, "PAGE_BYTES", 1)
    step = Override([LateWrite(b"k", leader.origin, leader.applied[leader.origin], b"", False)], {}, announces=True)
    while isinstance(cursor := override_key(us, b"k", step), bytes):
        step = msgspec.structs.replace(step, cursor=cursor)
    if arrival == "merged state":
        send_changes(apac, us)
    if "state" in arrival:
        join_state(us, apac, b"k")
    send_changes(us, apac)
    # The journal keeps the first note of each write.
    assert [dict(note.content or ()) for note in overridden(apac)[:1]] == expected

    apac.map(b"k")[b"a"] = b"afterwards"
    join_state(us, apac, b"k")
    assert not overridden(apac)


def test_an_expiry_between_session_writes_is_no_override():
    now_ms = 1_700_000_000_000
    us, eu, apac = (open_store(number, now_ms=now_ms) for number in (1, 2, 3))
    keep_notes(apac)
    us.map(b"k")[b"a"] = b"expires"
    native.expire_at(us, b"k", now_ms + 10)
    send_changes(us, eu)
    for store in us, eu, apac:
        store.set_time(now_ms + 20)
    for writer, other in (eu, us), (us, eu), (eu, us):
        send_changes(other, writer)
        write_after(writer, [b"k"], other.applied)
        writer.map(b"k")[b"a"] = b"in a session"
    apac.map(b"k")[b"b"] = b"concurrent"
    join_state(eu, apac, b"k")
    assert not overridden(apac)


def test_an_undone_write_is_a_problem_despite_damage_and_a_restart(tmp_path, monkeypatch):
    monkeypatch.setattr(f"{Journal.__module__}.read_content", Mock(side_effect=StorageError("damaged")))
    us, eu, lost, _ = lose_write()
    eu[b"k"] = b"later"
    override_key(us, b"k", Override([lost], {}, announces=True))
    send_changes(us, eu)
    for _ in range(2):
        with closing(Journal(eu, tmp_path, names=dict, keep_seconds=0, keep_bytes=1, bucket_of=bytes)) as journal:
            journal.take()
            [problem] = LostWrites(journal, ("shop", "eu", "eu-0"), None).problems()
        assert problem.startswith("region eu has made writes to 1 key")
        assert "--rule override" in problem


def test_a_pending_override_survives_a_restart():
    _, eu, lost, cut = lose_write()
    seal = SimpleNamespace(origin=lost.origin, cut=cut, end=lost.timestamp + 1)
    log = SimpleNamespace(keys_received=lambda *_: {(lost.origin, b"k"): lost.timestamp}, log_mark=lambda: (0, {}))

    def started():
        losses = RemoteLosses(eu, log, SimpleNamespace(journal=lambda *_: None), lambda _: SimpleNamespace(bits=0))
        losses.review(0)
        return losses

    first = started()
    first.note_seals(0, "us", SimpleNamespace(seals=[(seal, b"\1")]), 0)
    first.review(0)
    second = started()
    assert second.pending == {"us": {lost}}
    assert second.held == first.held != []
    second.note_overridden(0, "us", [lost])
    second.review(0)
    assert not started().pending


def test_the_problem_names_the_region_that_lost_the_write(tmp_path):
    eu, options = open_store(3), {"keep_seconds": 0, "keep_bytes": 1000, "bucket_of": bytes}
    with closing(Journal(eu, tmp_path, names=lambda: {1: ("us", "us-0")}, **options)) as journal:
        journal.keep_void(LOST, [Discarded(b"k", LOST, "string", eu.now_ms(), (2, 9), (1, 1), None, b"lost")])
        [problem] = LostWrites(journal, ("shop", "eu", "eu-0"), None).problems()
    assert problem.startswith("region us has lost committed writes to 1 key")
    assert "on node eu-0" in problem
