"""Blocking pops on one node, compared with Redis."""

from __future__ import annotations

import re

import pytest

from tests.support.differential import Both, commands_of
from tests.support.serving import request

LIST_POPS = [
    "blpop a b T",
    "brpop a b b T",
    "blmove b c left right T",
    "blmove b b right left T",
    "brpoplpush b c T",
    "blmpop T 2 a b left",
    "blmpop T 2 a b right count 2",
]
SORTED_POPS = ["bzpopmin a b T", "bzpopmax a b T", "bzmpop T 2 a b min", "bzmpop T 2 a b max count 5"]
POPS = [(pop, "rpush b x y z") for pop in LIST_POPS] + [(pop, "zadd b 1 x 2.5 y 3 z") for pop in SORTED_POPS]


def blocked(both: Both) -> list[int]:
    return [int(re.findall(rb"blocked_clients:(\d+)", info)[0]) for info in both.ask("info", "clients")]


def compare_values(both: Both) -> None:
    for key in "abc":
        both.run(f"lrange {key} 0 -1 / zrange {key} 0 -1 withscores")


def block(both: Both, command: str, other: Both | None = None) -> Both:
    """Connections that are blocked in a command at both servers."""
    other, before = other or both.another(), blocked(both)
    other.send(*command.split())
    both.redis.eventually(lambda: blocked(both) == [count + 1 for count in before])
    return other


def test_with_elements_or_in_a_transaction_nothing_blocks(both: Both) -> None:
    for pop, fill in POPS:
        pop = pop.replace("T", "0")
        both.run(f"del a b c / multi / {pop} / exec / {fill} / {pop} / multi / {pop} / exec")
        compare_values(both)
        both.run(f"set b text / {pop}")


def test_a_write_serves_a_blocked_client_before_the_next_command(both: Both) -> None:
    other = both.another()
    for pop, fill in POPS:
        both.run("del a b c")
        block(both, pop.replace("T", "0"), other)
        both.run(fill)
        compare_values(both)
        other.compare_next(pop)


def test_timeouts(both: Both) -> None:
    clients = [both.another() for _ in POPS]
    for client, (pop, _) in zip(clients, POPS, strict=True):
        client.send(*pop.replace("T", "0.0001").split())
        client.send("ping")
    for client in clients:
        client.compare_next()
        client.compare_next()


def test_bad_arguments(both: Both) -> None:
    both.run("rpush b x")
    for timeout in ("x", "-1", "-0.5", "nan", "inf", "1e300", "9223372036854775", '""'):
        for pop, _ in POPS:
            both.run(pop.replace("T", timeout))
    both.run(
        """
        blmove b c up left 0 / blmove b c left down 0 / blmpop 0 0 b left / blmpop 0 x b left / blmpop 0 2 b left
        blmpop 0 1 b up / blmpop 0 1 b left count 0 / bzmpop 0 1 z up / bzmpop 0 1 z min count -1 / bzmpop 0 0 z min
        blpop b / brpop b / blmove b / brpoplpush b c / blmpop 0 1 b / bzpopmin z / bzpopmax z / bzmpop 0 1 z
        client unblock x / client unblock 1 later / client unblock 999999999 / client unblock 1 error x
        """
    )


def test_waiters_are_served_in_order_and_chains_at_once(both: Both) -> None:
    clients = [block(both, pop) for pop in ("blpop a 0", "blmove a b left left 0", "brpop b a 0", "blpop a 0")]
    both.run("rpush a 1 2 / exists a b")
    for client in clients[:3]:
        client.compare_next()
    both.run("rpush a 3 4 / lrange a 0 -1")
    clients[3].compare_next()


@pytest.mark.parametrize(
    "writes",
    [
        "multi / rpush a 1 / del a / exec",
        "set a text / del a",
        "zadd a 1 m / del a",
        "rpush b 1",
    ],
)
def test_a_client_stays_blocked_unless_there_is_an_element(both: Both, writes: str) -> None:
    other = block(both, "blpop a 0")
    both.run(f"{writes} / multi / lpush a 1 / lpush a 2 / exec")
    other.compare_next()


def test_a_destination_of_another_type_fails_that_client_only(both: Both) -> None:
    first, second = block(both, "brpoplpush a b 0"), block(both, "brpoplpush a c 0")
    both.run("set b text / rpush a 1")
    first.compare_next()
    second.compare_next()
    compare_values(both)


def test_a_pipeline_goes_on_behind_a_blocked_command(both: Both) -> None:
    other = both.another()
    commands = list(commands_of("incr n / blpop a 0 / incr n / blpop a 0 / incr n"))
    for peer in (other.ours, other.theirs):
        peer.send(b"".join(request(*command) for command in commands))
    other.compare_next()
    both.redis.eventually(lambda: blocked(both) == [1, 1])
    both.run("get n / rpush a 1 2")
    for _ in commands[1:]:
        other.compare_next()


def test_a_client_that_has_left_takes_nothing(both: Both) -> None:
    with Both(both.host, both.redis, both.protocol) as other:
        block(both, "blpop a 0", other)
        other.send("ping")
    both.redis.eventually(lambda: blocked(both) == [0, 0])
    both.run("rpush a 1 / llen a")


@pytest.mark.parametrize("how", [(), ("timeout",), ("ERROR",)])
def test_client_unblock(both: Both, how: tuple[str, ...]) -> None:
    other = both.another()
    numbers = other.ask("client", "id")
    block(both, "blmove a b left left 0", other)
    for expected in (b":1\r\n", b":0\r\n"):
        for peer, number in zip((both.ours, both.theirs), numbers, strict=True):
            with both.redis.varying():
                assert peer.ask("client", "unblock", number, *how) == expected
    other.compare_next()
    other.run("rpush a 1 / llen a")


def test_stream_readers_all_get_a_new_entry_and_consumers_one_each(both: Both) -> None:
    both.run("xadd s 1-1 f old / xgroup create s g $")
    readers = [block(both, f"xread block 0 streams other s 0 {after}") for after in ("$", "1-1")]
    later = block(both, "xread block 0 streams s 5-0")
    consumers = [block(both, f"xreadgroup group g {name} block 0 streams s >") for name in "ab"]
    both.run("xack s g 1-1 / xadd s 2-1 f new / xpending s g")
    for client in (*readers, consumers[0]):
        client.compare_next()
    both.run("xadd s 6-1 f newer / xpending s g")
    for client in (later, consumers[1]):
        client.compare_next()


def test_an_entry_goes_to_the_first_consumer_of_each_group(both: Both) -> None:
    both.run("xgroup create s g $ mkstream / xgroup create s h $ / xgroup create t g $ mkstream")
    reads = [
        "group g a block 0 streams t s > >",
        "count 1 group h a block 0 streams s >",
        "noack block 0 group g b streams s >",
        "group g b group h b block 0 streams s >",
        "group g c block 0 streams s >",
    ]
    consumers = [block(both, f"xreadgroup {read}") for read in reads]
    for write, served in (("xadd s 1-1 f v", (0, 1)), ("xadd s 2-1 f v", (2, 3)), ("xadd s 3-1 f v", (4,))):
        both.run(f"{write} / xpending s g / xpending s h")
        for number in served:
            consumers[number].compare_next(write)
    assert blocked(both) == [0, 0]


def test_a_reader_that_stays_blocked_does_not_hold_up_the_next(both: Both) -> None:
    ahead = block(both, "xread block 0 streams s 9-0")
    stuck = both.another().ours
    stuck.send(request("xread", "block", 0, "streams", "other", "s", 0, 0))
    both.redis.eventually(lambda: sorted(blocked(both)) == [1, 2])
    reader = both.another()
    reader.send("xread", "block", 0, "streams", "s", 0)
    both.redis.eventually(lambda: sorted(blocked(both)) == [2, 3])
    both.run("set other text / xadd s 1-1 f v")
    reader.compare_next()
    both.run("xadd s 9-1 f v")
    ahead.compare_next()


def test_stream_timeouts_and_deleted_streams(both: Both) -> None:
    both.run("xgroup create s g $ mkstream / xread block 1 streams s $ / xreadgroup group g a block 1 streams s >")
    both.run("multi / xread block 0 streams s $ / xreadgroup group g a block 0 streams s > / exec")
    reader = block(both, "xread block 0 streams s $")
    for removal in ("xgroup destroy s g", "del s", "set s text"):
        both.run("del s / xgroup create s g $ mkstream")
        consumer = block(both, "xreadgroup group g a block 0 streams s >")
        both.run(removal)
        consumer.compare_next(removal)
    both.run("del s / xadd s 1-1 f v")
    reader.compare_next()


def test_a_waiter_belongs_to_its_database(both: Both) -> None:
    other = both.another()
    other.run("select 3")
    block(both, "blpop a 0", other)
    both.run("rpush a 0 / select 3 / rpush b 3 / rename b a / exists a / select 0 / llen a")
    other.compare_next()


def test_a_script_wakes_the_waiters_of_a_key_that_it_does_not_declare(both: Both) -> None:
    other = block(both, "blpop a 0")
    both.run(""" eval "return redis.call('rpush', 'a', 1)" 0 """)
    other.compare_next()


def test_a_read_with_a_staleness_bound_cannot_block(both: Both) -> None:
    assert b"must not block" in both.ours.ask("ew.fresh", 100, "xread", "BLOCK", 0, "streams", "s", "$")
