"""MULTI, EXEC, DISCARD and WATCH on one node, compared with Redis."""

from __future__ import annotations

from pathlib import Path

import pytest

from everwrite.api.database import open_database
from tests.support.differential import Both, commands_of, decode, random_commands
from tests.support.serving import request, served

SCRIPTS = {
    "results": "multi / set a 1 / incr a / sadd a m / get a / mget a b / exec / get a",
    "empty": "multi / exec / multi / ping / echo x / exec",
    "discard": "multi / set a 1 / discard / get a / discard / exec",
    "nested": "multi / set a 1 / multi / watch a / exec / get a",
    "unknown": "multi / set a 1 / nosuch x / set b 1 / exec / mget a b / multi / get a / exec",
    "unknown subcommand": "multi / set a 1 / command nosuch / exec / get a",
    "save": "multi / set a 1 / save / exec / get a",
    "shutdown": "multi / set a 1 / shutdown / shutdown nosave / exec / get a",
    "sync": "multi / set a 1 / sync / psync ? -1 / exec / get a",
    "arity": "multi / set a 1 / get / exec / get a / multi x / discard x / watch / unwatch x",
    "arity of exec": "multi / set a 1 / exec x / get a / exec x / multi / multi x / exec",
    "control": "multi / set a 1 / client setname n / get a / client getname / unwatch / select 99 / incr a / exec",
    "only control": "multi / client setname m / client getname / exec / ping",
    "own write": "watch a / set a 1 / multi / client setname x / incr a / exec / get a / multi / incr a / exec",
    "unwatch": "watch a b / set a 1 / unwatch / multi / get a / exec",
    "discard unwatches": "watch a / set a 1 / multi / discard / multi / get a / exec",
    "abort before conflict": "watch a / set a 1 / multi / nosuch / exec / multi / get a / exec",
    "twice watched": "watch a / set a 1 / watch a b / multi / exec",
    "reset": "watch a / set a 1 / multi / set b 1 / reset / exec / multi / get b / exec",
}


@pytest.mark.parametrize("pipelined", [False, True])
def test_scripts_match_redis(both: Both, pipelined: bool) -> None:
    for name, script in SCRIPTS.items():
        both.clear()
        commands = list(commands_of(script))
        if not pipelined:
            both.run(commands)
            continue
        for peer in (both.ours, both.theirs):
            peer.send(b"".join(request(*command) for command in commands))
        for command in commands:
            both.compare_next((name, command))


def test_watch_sees_the_changes_that_redis_sees(both: Both) -> None:
    other = both.another()
    for before, change in [
        ("set k 1", "set k 1"),
        ("set k 1", "get k / set other 1"),
        ("set k 1", "del k / set k 1"),
        ("set k 1", "incr k / decr k"),
        ("set k 1", "expire k 1000"),
        ("set k 1", "set k 2 nx"),
        ("del k", "del k"),
        ("del k", "set k 1 / del k"),
        ("sadd k a", "sadd k b / srem k b"),
        ("sadd k a", "srem k b"),
        ("sadd k a", "sadd from a / smove from k a"),
        ("sadd k a", "sadd from b / smove from k b"),
        ("sadd k a b", "sadd to a / smove k to a"),
        ("hset k f 1", "hincrby k f 1"),
        ("sadd k a b", "sadd k a / sadd k b a"),
        ("sadd k a", "sadd k a b"),
        ("sadd k a", "sadd k b / sadd k a"),
        ("sadd k a", "sadd k a / srem k a / sadd k a / sadd k a"),
        ("sadd k a", "expire k 1000 / persist k / sadd k a"),
        ("sadd k a", "sadd k a / expire k 1000 / persist k / sadd k a"),
        ("sadd k a", "sadd k a / expire k 1000 / persist k"),
        ("sadd k a / sadd k a", "sadd k a"),
        ("del k", "sadd k a / sadd k a"),
        ("zadd k 1 a", "zadd k 1 a / zincrby k 0 a / zadd k nx 2 a / zadd k 1 a 1 a"),
        ("zadd k 1 a", "zadd k 2 a 1 a"),
        ("zadd k 1 a", "zincrby k 0 b"),
        ("zadd k 1 a", "zadd k 2 a / zadd k 2 a"),
    ]:
        both.run(f"del k / {before} / watch k")
        other.run(change)
        both.run("multi / set done 1")
        both.send("exec")
        both.compare_next((before, change))


def test_watch_sees_expiry_but_not_the_removal_of_an_expired_key(both: Both) -> None:
    other = both.another()
    both.run("set k 1 px 50 / watch k")
    watched_in_time = other.ask("exists", "k")[0]
    both.redis.eventually(lambda: other.ask("exists", "k") == (0, 0))
    both.run("multi / ping")
    assert both.ask("exec")[0] is None or not watched_in_time
    both.run("watch k")
    both.host.store.reap_expired()
    both.run("multi / ping / exec")


def test_random_transactions_match_redis(both: Both) -> None:
    templates = "multi / multi / exec / exec / discard / watch KEY / unwatch / set KEY N / incr KEY / del KEY / get KEY"
    templates += " / hset KEY f N / client getname / ping"
    both.run(random_commands(3, templates, {"KEY": ["a", "b", "c"], "N": [1, 2]}, 600))
    both.run("! discard")
    both.compare_keys("a", "b", "c")


def test_a_transaction_is_one_group_in_the_log(tmp_path: Path) -> None:
    with served(tmp_path / "one") as host, host.connect() as peer, open_database(tmp_path / "other") as other:
        for command in commands_of("multi / set a 1 / time / mset b 2 c 3 / del a"):
            peer.ask(*command)
        assert len(host.store) == 0
        assert [type(reply) for reply in decode(peer.ask("exec"))] == [bytes, list, bytes, int]
        stream = host.store.open_stream({})
        other.apply(stream.next_batch(1))
        stream.close()
        assert dict(other) == {b"b": b"2", b"c": b"3"}


@pytest.mark.parametrize("command", ["ew.cas a 1 2", "ew.once 0123456789abcdef incr a", "ew.group x a", "ew.fresh 1"])
def test_commands_with_a_protocol_of_their_own_abort_a_transaction(both: Both, command: str) -> None:
    replies = [both.ours.ask(*words) for words in commands_of(f"multi / set a 1 / {command} / exec / exists a")]
    assert replies[2] == b"-ERR Command not allowed inside a transaction\r\n"
    assert replies[3].startswith(b"-EXECABORT")
    assert replies[4] == b":0\r\n"


def test_the_internal_form_checks_its_arguments(both: Both) -> None:
    write = request("set", "a", 1)
    for words, error in [
        (("ew.exec", 1 << 24, write, "", "a"), b"DB index is out of range"),
        (("ew.exec", 0, write, ""), b"'a' is not declared"),
        (("ew.exec_ro", 0, write, "", "a"), b"'set' cannot be part of a group"),
        (("ew.exec", 0, write, b"\x03abc", "a"), b"the versions are not"),
        (("ew.exec", 0, write, (b"\x10" + bytes(16)) * 2, "a"), b"the versions are not"),
        (("ew.versions", "x", "a"), b"syntax error"),
    ]:
        assert error in both.ours.ask(*words)
    assert both.ours.ask("exists", "a") == b":0\r\n"


@pytest.mark.slow
def test_a_transaction_has_a_size_limit(tmp_path: Path) -> None:
    with served(tmp_path) as host, host.connect() as peer:
        peer.ask("multi")
        assert peer.ask("set", "a", bytes(33 << 20)) == b"+QUEUED\r\n"
        assert b"the transaction is too large" in peer.ask("set", "b", bytes(33 << 20))
        assert peer.ask("exec").startswith(b"-EXECABORT")
        assert len(host.store) == 0


def test_select_applies_to_the_commands_behind_it(both: Both) -> None:
    other = both.another()
    both.run("set a 0 / multi / select 1 / set a 1 / select 2 / rpush a 2 / blpop a 0 / select 1 / exec / get a")
    both.run("multi / select 0 / discard / get a / watch a / select 0 / set a 3 / multi / get a / exec")
    both.run("select 1 / watch a / select 0")
    other.run("select 1 / incr a")
    both.run("multi / get a / exec / select 1 / multi / get a / select 0 / get a / exec")


def test_commands_without_keys_run_in_their_place(both: Both) -> None:
    both.run(
        """
        multi / set a 1 / dbsize / flushdb / set b 2 / keys * / randomkey / flushall / dbsize / set c 3 / exec / dbsize
        multi / eval "return redis.call('incr', 'c')" 0 / get c / eval "error('x')" 1 c / incr c / ! exec / get c
        multi / script load "return 7" / evalsha 59b6ab2fbe0ee4b25733de0f62e6cda4899ef8e9 0 / exec
        """
    )


def test_a_publish_is_delivered_with_its_transaction_or_not_at_all(both: Both) -> None:
    subscriber = both.another()
    subscriber.run("subscribe news")
    both.run("multi / publish news discarded / discard / watch a / set a 1 / multi / publish news aborted / exec")
    both.run("multi / set a 2 / publish news done / exec")
    assert b"done" in subscriber.compare_next()
