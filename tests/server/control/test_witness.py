"""A witness's votes, its part in region health, and the changes that the planner refuses around it."""

import random
from contextlib import AsyncExitStack

import msgspec
import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from everwrite.api.database import open_database
from everwrite.errors import ProtocolError
from everwrite.server.common.planning.changes import Change, Conditions
from everwrite.server.common.planning.invariants import violations
from everwrite.server.common.settings.effective_rules import ClusterState, Home
from everwrite.server.common.settings.global_config import WITNESS_NODE, Council, Document, Letter, Roll, voter
from everwrite.server.common.util import accepting
from everwrite.server.control.region_health.health import Finding, Health, HealthReport, State
from everwrite.server.control.witness.messages import Poll, PollReply, digest_of
from everwrite.server.control.witness.refusals import CONNECTIONS_MAX, ClientRefusals, _command_size
from everwrite.server.control.witness.voter import Witness
from everwrite.server.replication.protocol.wire.request_kinds import CONFIG, FETCH, HEALTH
from everwrite.server.requests.homes.lease_grantor import HomeLeaseRequest
from everwrite.server.requests.homes.moves import Move

A, B = voter("a", "a-0", 1), voter("b", "b-0", 2)


@pytest.fixture
def store(tmp_path):
    with open_database(tmp_path, "os") as store:
        yield store


def poll(witness, now, region="a", finding=Finding.WELL, **fields):
    asked = Poll(finding, ["a", "b"], **{"founded": (0, 0), "epoch": 0} | fields)
    reply = witness.answer(now, (region, f"{region}-0"), HEALTH, msgspec.msgpack.encode(asked))
    return msgspec.msgpack.decode(reply, type=PollReply)


def is_chosen(witness, proposer, before, after):
    """Whether a proposer that reaches only the witness gets a document chosen."""
    sent = []
    council = Council(proposer, None, len, sent.append, lambda *_: None, lambda: Roll(()), random.Random(1))
    council.learn(before)
    council.propose(0.0, after)
    while sent:
        if WITNESS_NODE in (letter := sent.pop()).to and letter.vote:
            replies = witness.answer(0.0, ("", ""), CONFIG, msgspec.msgpack.encode(letter))
            for reply in msgspec.msgpack.decode(replies, type=list[Letter]):
                council.receive(0.0, reply)
    return council.document == after


def test_it_votes_for_one_side_also_after_a_restart_or_a_rollback(store):
    first, saved = Document.first(1, 1, "a", [A, B, voter("w", WITNESS_NODE, store.store_id)]), []
    of_a, of_b = first.with_settings({"features.alerts": False}, 2, "a/a-0"), first.led_by("b")
    witness = Witness(store, "w", 0.0, None, saved.append)
    assert is_chosen(witness, A, first, of_a)
    seen = poll(witness, 0.0).votes
    assert not is_chosen(Witness(store, "w", 0.0, saved[-1], len), B, first, of_b)
    assert is_chosen(Witness(store, "w", 0.0, None, len), B, first, of_b), "the rollback goes unnoticed without a poll"
    poll(rolled_back := Witness(store, "w", 0.0, None, len), 0.0, votes=seen)
    assert not is_chosen(rolled_back, B, first, of_b)


def test_polls_carry_documents_and_moves_between_regions_that_are_cut_off(store):
    witness, first = Witness(store, "w", 0.0, None, len), Document.first(1, 1, "a", [A, B])
    old, new = Move(b"p", 1, 1, "a", {}, voters=("a", "b", "w")), Move(b"p", 2, 2, "b", {})
    poll(witness, 0.0, "b", document=first.led_by("b"), moves=[new])
    assert poll(witness, 0.0, founded=first.founded, epoch=1, moves=[old]).document == first.led_by("b")
    assert poll(witness, 0.0, founded=(9, 9), epoch=1).document is None
    assert [poll(witness, 0.0, digest=digest_of([known])).moves for known in (old, new)] == [[new], []]
    vote = witness.vote_on_leases(10.0, HomeLeaseRequest([old], []))
    assert (vote.granted, vote.newer) == ([], [new])
    vote = witness.vote_on_leases(10.0, HomeLeaseRequest([Move(b"p", 3, 2, "b")], []))
    assert (vote.granted, vote.applied, bool(store.applied)) == ([b"p"], {}, True)


def test_after_a_start_it_grants_nothing_for_a_lease_since_its_promise_may_be_outdated(store):
    request = HomeLeaseRequest([Move(b"p", 1, 1, "a", {}, voters=("a", "b", "w"))], [])
    assert Witness(store, "w", 0.0, None, len).vote_on_leases(5.0, request).granted == [b"p"]
    restarted = Witness(store, "w", 100.0, None, len)
    assert [restarted.vote_on_leases(now, request).granted for now in (104.9, 105.0)] == [[], [b"p"]]


def test_it_elects_only_a_region_that_every_node_of_the_home_reports_in_sync(store):
    move = Move(b"p", 1, 1, "a", {}, voters=("a", "b", voter("w", WITNESS_NODE, store.store_id)))

    def elects_after(*reports):
        witness = Witness(store, "w", 0.0, None, len)
        for now, is_in_sync in reports:
            witness.vote_on_leases(now, HomeLeaseRequest([move], [], "a", {"b": is_in_sync}))
        granted = witness.vote_on_leases(60.0, HomeLeaseRequest([], [move], "b")).granted
        assert poll(witness, 60.0).stale == ({} if granted else {b"p": "b"})
        return bool(granted)

    assert elects_after((10, True))
    assert not elects_after(), "the report before the restart may have been superseded"
    assert not elects_after((10, True), (11, False))
    assert not elects_after((10, False), (10.5, True), (11, False), (11.5, True))
    assert elects_after((10, False), (13, True))


def test_it_refuses_other_and_malformed_requests(store):
    witness = Witness(store, "w", 0.0, None, len)
    for kind in FETCH, HEALTH, CONFIG:
        with pytest.raises(ProtocolError, match=f"of kind {kind}"):
            witness.answer(0.0, ("a", "a-0"), kind, b"\xc1")


@pytest.mark.parametrize(
    ("a_hears_witness", "witness_hears_b", "state"),
    [(True, False, State.UNHEALTHY), (True, True, State.HEALTHY), (False, False, State.HEALTHY)],
)
def test_it_breaks_the_tie_about_a_silent_region(store, a_hears_witness, witness_hears_b, state):
    witness, health = Witness(store, "w", 0.0, None, len), Health("a", "a-0", 0.0)
    health.set_witness("w")
    changes = []
    for now in (step / 2 for step in range(30)):
        if now < 5:
            health.heard(now, HealthReport("b", "b-0", True, Finding.WELL, (), 0.0, {}, {}))
        if now < 5 or witness_hears_b:
            poll(witness, now, "b")
        if now < 5 or a_hears_witness:
            opinions = poll(witness, now).regions
            health.heard(now, HealthReport("w", WITNESS_NODE, True, Finding.WELL, (), 0.0, opinions, {}))
        health.heard(now, HealthReport("a", "a-0", True, Finding.WELL, (), 0.0, health.sees(now), {}))
        changes += health.look(now, ["a", "b"])
    assert (health.states(), health.regions()) == ({"a": State.HEALTHY, "b": state}, ["a", "b"])
    assert health.unheard(now) == ([] if a_hears_witness else ["b"])
    assert {change.region for change in changes} <= {"b"}
    assert health.turn(now, "b") == 0


def test_the_planner_counts_it_as_a_voter():
    def refusal(change, settings=None, homes=None, **now):
        return next(
            violations(ClusterState(settings or {}, ["a", "b"], homes=homes or {}), change, Conditions(**now)), ""
        )

    named, automatic = {"replication.witness": "w@h:1"}, {b"p": Home("a", automatic=True)}
    assert refusal(Change(named)) == refusal(Change(homes=automatic), named) == ""
    assert refusal(Change(homes=automatic), witness="w@h:1") == ""
    assert "add a witness" in refusal(Change(homes=automatic), {"replication.witness": "none"}, witness="w@h:1")
    assert refusal(Change({}), named, automatic) == ""
    assert "needs the present witness" in refusal(Change({"replication.witness": "w@h:2"}), named, unreachable=["b"])
    assert "no region w" in refusal(Change(named | {"buckets.p.regions": "a,w"}), named)


def test_commands_are_counted_only_when_they_are_complete():
    command = b"*2\r\n$3\r\nGET\r\n$3\r\na\r\n\r\n"
    assert {_command_size(command[:size]) for size in range(len(command))} == {0}
    assert (_command_size(command * 2), _command_size(b"PING\r\nPI")) == (len(command), 6)


def test_the_idle_connections_of_one_host_do_not_fail_the_liveness_probe():
    async def main():
        [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
        address = listener.socket.getsockname()
        async with AsyncExitStack() as opened, trio.open_nursery() as nursery:
            nursery.start_soon(accepting.serve, ClientRefusals("w", None).http, [listener])
            for host in [*["127.0.0.2"] * CONNECTIONS_MAX, "127.0.0.1"]:
                stream = await opened.enter_async_context(await trio.open_tcp_stream(*address, local_address=host))
                await wait_all_tasks_blocked()
            await stream.send_all(b"GET /livez HTTP/1.1\r\n\r\n")
            assert (await stream.receive_some()).startswith(b"HTTP/1.1 200 OK")
            nursery.cancel_scope.cancel()

    trio.run(main)
