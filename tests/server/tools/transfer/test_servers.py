"""Importing from a running Redis: by PSYNC and by scanning, once and following."""

import dataclasses
import itertools
import random
from contextlib import contextmanager, suppress

import pytest

from everwrite.errors import AuthenticationError, ConfigError, ConnectionLostError, ServerError
from everwrite.server.tools.transfer.connection import Connection
from everwrite.server.tools.transfer.imports.follower import Follower
from everwrite.server.tools.transfer.imports.replay import Step, step_of
from tests.server.tools.transfer.samples import LATER, LIBRARY, fill, run
from tests.server.tools.transfer.workload import write
from tests.support import eventually
from tests.support.differential import decode
from tests.support.sampling import seeds

pytestmark = pytest.mark.slow


class Killed(Exception):
    pass


@contextmanager
def restricted(transfer, *rules):
    """Log in to the source as a user with these rules."""
    run(transfer.theirs, [["acl", "setuser", "managed", "reset", "on", ">secret", "~*", "+@all", *rules]])
    plain = transfer.source
    transfer.source = dataclasses.replace(plain, credentials=lambda: ("managed", b"secret"))
    try:
        yield
    finally:
        transfer.source = plain


def stopped_at_a_checkpoint(transfer):
    with transfer.following():
        pass


def finish(transfer, **flags):
    report = transfer.from_server(verify=True, **flags)
    assert (report.resumed, report.problems) == (True, [])
    transfer.compare_databases()
    return report


@pytest.mark.parametrize("diskless", ["no", "yes"])
def test_a_snapshot_is_imported(transfer, diskless):
    fill(transfer.theirs)
    run(transfer.theirs, [["config", "set", "repl-diskless-sync", diskless]])
    report = transfer.from_server(verify=True)
    assert (report.method, report.problems, report.keys, report.functions) == ("psync", [], report.verified, 1)
    transfer.compare_databases()


def test_without_psync_the_source_is_scanned(transfer):
    fill(transfer.theirs)
    with restricted(transfer, "-@admin", "-info"):
        report = transfer.from_server(verify=True)
    assert (report.method, report.problems, report.functions) == ("scan", [], 1)
    assert "refuses PSYNC" in report.warnings[0]
    transfer.compare_databases()


def test_a_missing_permission_or_password_is_an_error(transfer):
    fill(transfer.theirs)
    with restricted(transfer, "-psync", "-dump", "-lrange"), pytest.raises(AuthenticationError, match="lrange"):
        transfer.from_server()
    transfer.source = dataclasses.replace(transfer.source, credentials=lambda: ("managed", b"wrong"))
    with pytest.raises(AuthenticationError, match="WRONGPASS"):
        transfer.from_server()


def test_scans_follow_changes_and_deletes(transfer):
    write(transfer.theirs, 1, 200)
    with restricted(transfer, "-psync"):
        run(transfer.ours, [["set", "other", 1]])
        with pytest.raises(ConfigError, match="--flush"):
            stopped_at_a_checkpoint(transfer)
        with transfer.following(flush=True):
            write(transfer.theirs, 2, 200)
        write(transfer.theirs, 3, 200)
        assert finish(transfer).method == "scan"


def test_changes_are_followed_and_acknowledged(transfer):
    write(transfer.theirs, 0, 100)
    with transfer.following() as report:
        for seed in range(1, 6):
            write(transfer.theirs, seed, 150)
            run(transfer.theirs, [["incr", "fence"]])
            # WAIT returns once the write is in the target.
            assert transfer.theirs.ask("wait", 1, 60_000) == b":1\r\n"
            transfer.compare("get", "fence")
            if seed == 3:
                run(transfer.theirs, [["client", "kill", "type", "replica"]])
        assert report.commands > 100
    finish(transfer)


@pytest.mark.parametrize("seed", seeds(60, 2))
def test_nothing_is_applied_twice_after_a_crash_or_a_lost_reply(transfer, monkeypatch, seed):
    """The importer dies, or loses its connection, just after the target has run what it sent."""
    draw, receive = random.Random(seed), Connection.receive
    countdown = 0

    def fail(connection, count):
        nonlocal countdown
        result = receive(connection, count)
        if connection.endpoint == transfer.target and (countdown := countdown - 1) == 0:
            if draw.random() < 0.7:
                raise Killed
            connection.close()
            raise ConnectionLostError("cut")
        return result

    stopped_at_a_checkpoint(transfer)
    monkeypatch.setattr("everwrite.server.tools.transfer.imports.follower.SETTLE_SECONDS", 0)
    for number in range(6):
        write(transfer.theirs, seed * 10 + number, 80)
        countdown = draw.randint(8, 18)
        with monkeypatch.context() as patch, suppress(Killed):
            patch.setattr(Connection, "receive", fail)
            stopped_at_a_checkpoint(transfer)
    finish(transfer)


def test_a_batch_whose_replies_were_lost_is_not_sent_again(transfer, monkeypatch):
    stopped_at_a_checkpoint(transfer)
    run(transfer.theirs, [["incr", "count"], ["rpush", "queue", "job"]])
    replay = Follower._replay

    def die_afterwards(follower, steps):
        replay(follower, steps)
        if steps:
            raise Killed

    with monkeypatch.context() as patch:
        patch.setattr(Follower, "_replay", die_afterwards)
        with pytest.raises(Killed):
            stopped_at_a_checkpoint(transfer)
    assert transfer.ours.ask("get", "count") == b"$1\r\n1\r\n"
    run(transfer.theirs, [["incr", "count"]])
    assert finish(transfer).recopied > 0


def test_a_key_that_expired_in_the_target_before_its_ttl_was_extended_is_whole(transfer):
    for key in ("session", "kept"):
        run(transfer.theirs, [["hset", key, "user", "ada"], ["pexpireat", key, LATER]])
    stopped_at_a_checkpoint(transfer)
    run(transfer.theirs, [["hset", "session", "page", 2], ["pexpireat", "session", LATER + 9000], ["persist", "kept"]])
    run(transfer.ours, [["pexpireat", "session", 1], ["pexpireat", "kept", 1]])
    assert finish(transfer, overwrite=True).recopied == 2


def test_commands_without_keys_are_followed(transfer):
    write(transfer.theirs, 0, 100)
    stopped_at_a_checkpoint(transfer)
    for seed, words in enumerate((["flushall"], ["swapdb", 0, 1], ["flushdb"], ["function", "load", LIBRARY])):
        run(transfer.theirs, [words])
        write(transfer.theirs, seed, 100)
    finish(transfer)
    transfer.compare("fcall", "hello", 0)


def test_a_flush_of_the_source_spares_keys_that_the_target_had(transfer):
    run(transfer.ours, [["set", "mine", 1]])
    run(transfer.theirs, [["set", "theirs", 1]])
    stopped_at_a_checkpoint(transfer)
    run(transfer.theirs, [["flushall"]])
    with pytest.raises(ServerError, match="the source has run FLUSHALL"):
        transfer.from_server()
    assert transfer.ours.ask("exists", "mine") == b":1\r\n"


def test_starting_over_needs_flush(transfer):
    run(transfer.theirs, [["set", "deleted", 1]])
    stopped_at_a_checkpoint(transfer)
    # The backlog loses the importer's offset.
    run(transfer.theirs, [["del", "deleted"], ["config", "set", "repl-backlog-size", "16kb"]])
    try:
        run(transfer.theirs, itertools.repeat(["set", "filler", "x" * 30_000], 20))
        with pytest.raises(ConfigError, match="cannot be resumed"):
            transfer.from_server()
    finally:
        run(transfer.theirs, [["config", "set", "repl-backlog-size", "16mb"]])
    assert not transfer.from_server(flush=True).resumed
    assert decode(transfer.ours.ask("keys", "*")) == [b"filler"]


def test_an_interrupted_first_copy_does_not_flush_the_target_by_itself(transfer, monkeypatch):
    def die(*_):
        raise Killed

    run(transfer.theirs, [["set", "theirs", 1]])
    with monkeypatch.context() as patch:
        patch.setattr("everwrite.server.tools.transfer.imports.importing._load_files", die)
        # While the target is empty, the same command starts over.
        for _ in range(2):
            with pytest.raises(Killed):
                transfer.from_server(follow=True)
    run(transfer.ours, [["set", "mine", 1]])
    with pytest.raises(ConfigError, match="cannot be resumed"):
        transfer.from_server()
    assert transfer.ours.ask("exists", "mine") == b":1\r\n"


def test_the_checkpoint_of_another_import_is_reported_and_does_not_survive_a_flush(transfer):
    run(transfer.theirs, [["set", "theirs", 1]])
    run(transfer.ours, [["set", "everwrite:import:other:6379", "{}"]])
    [warning] = transfer.from_server().warnings
    assert "everwrite:import:other:6379" in warning
    assert transfer.from_server(flush=True).warnings == []
    assert decode(transfer.ours.ask("keys", "*")) == [b"theirs"]


def test_a_second_importer_ends_the_first(transfer):
    def overtake():
        with transfer.following():
            transfer.from_server()
            run(transfer.theirs, [["incr", "late"]])
            eventually(transfer.running.done)

    with pytest.raises(ServerError, match="another import has taken over"):
        overtake()
    assert transfer.ours.ask("dbsize") == b":0\r\n"


@pytest.mark.parametrize(
    ("command", "keys", "sent"),
    [
        ("SET k v NX PX 500", "k", "SET k v PXAT 1500"),
        ("SET k v ifeq ex keepttl", "k", "SET k v KEEPTTL"),
        ("SETEX k 2 v", "k", "SET k v PXAT 3000"),
        ("EXPIRE k 2", "k", "PEXPIREAT k 3000 XX"),
        ("HSETEX k fnx PXAT 7 fields 1 f v", "k", "HSET k f v / HPEXPIREAT k 7 FIELDS 1 f"),
        ("HSETEX k KEEPTTL FIELDS 1 f v", "k", ""),
        ("MSETEX 1 k v NX PX 7", "k", ""),
        ("XDELEX k ACKED IDS 1 1-1", "k", "XDELEX k ACKED IDS 1 1-1"),
        ("HGETDEL k FIELDS 2 f g", "k", "HDEL k f g"),
        ("BITOP diff k a b", "k", ""),
        ("JSON.SET k $ 1", "k", "JSON.SET k $ 1"),
        ("JSON.SET k $ [0.1] fpha fp16", "k", ""),
    ],
)
def test_commands_of_other_versions_are_translated(command, keys, sent):
    expected = [tuple(each.encode().split()) for each in sent.split(" / ") if each]
    step = step_of(tuple(command.encode().split()), 4, 1000, lambda words: words[1:2])
    assert step == Step([(4, keys.encode())], expected)
