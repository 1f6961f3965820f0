"""The kinds of plain writes that may fit no order of one Redis. docs/reference/ordering.md lists the same ones."""

from __future__ import annotations

from typing import NamedTuple

from tests.server.services.conflicts.interleavings.search import Case, is_ordered


class Race(NamedTuple):
    """A plain write in one region, and a command of either class in the other.

    Attributes:
        plain, other: Command names, separated by blanks. In `other`, "any" and "ordered" stand for all such commands.
        example: A domain, a setup, and each region's commands.
    """

    plain: str
    other: str
    example: tuple[str, str, str, str]


INCREMENTS = "incr incrby hincrby zincrby json.numincrby"
PUSHES = "rpush lpush json.arrappend"
UPDATES = f"{INCREMENTS} {PUSHES} sadd hset zadd setbit setrange xdel"
OVERWRITES = "set getset del getdel hset hsetnx hdel srem smove zadd zrem json.set json.del rename copy"
RACES = {
    "an update beside an overwrite": Race(UPDATES, OVERWRITES, ("counters", "", "[set k 10 / incrby k 1]", "set k 20")),
    "an update that a reply has missed": Race(
        f"{INCREMENTS} {PUSHES} sadd zadd", "ordered", ("queues", "", "[lpop k / rpush k 1]", "rpush k 2")
    ),
    "a value beside an ordered increment": Race(
        "hset zadd", INCREMENTS, ("hashes", "", "[hincrby k f 1 / hsetnx k f 11]", "hset k f 20")
    ),
    "a removal in a transaction": Race(
        "srem hdel zrem lrem", "any", ("scores", "zadd k 5 x", "zadd k xx 11 x", "[zadd k 2 x / zrem k x]")
    ),
    "a trim": Race(
        "ltrim xtrim zremrangebyscore zremrangebyrank", "any", ("queues", "rpush k x y", "lpop k", "ltrim k 1 -1")
    ),
    "a change of a TTL": Race(
        "pexpireat persist hpexpireat hpersist",
        "any",
        ("ttls", "set k 9", "[persist k / pexpireat k 9000000000001 nx]", "pexpireat k 9000000000002 nx"),
    ),
    "a stored result": Race(
        "copy sunionstore zunionstore",
        "any",
        ("set stores", "sadd j x", "srem j x / sunionstore k j", "sunionstore k j"),
    ),
    "another type": Race("sadd rpush incr", "sadd rpush incr", ("types", "", "incr k / sadd k 1", "sadd k 2")),
    "writes that cross": Race(
        "setbit", "setrange", ("bits", "set k A", "[setbit k 1 1 / setrange k 1 1]", "[setbit k 1 0 / setrange k 1 2]")
    ),
}


def has_known_race(case: Case) -> bool:
    """Whether one of `RACES` is among the commands, or a delete or SET meets one of the exceptions to its rule."""
    names = [{each.split()[0] for unit in side for each in unit.commands} for side in case.sides]
    plain = [
        {each.split()[0] for unit in side if not is_ordered(unit) for each in unit.commands} for side in case.sides
    ]
    has_ttl = "pexpire" in case.setup or any("pexpireat" in each for each in names)
    if has_ttl and any(each & {"set", "del"} for each in plain):
        return True
    # A write after the expiry keeps its own TTL, or none, beside a renewal.
    if case.expires_at >= 0 and any(
        own & {*UPDATES.split()} and "pexpireat" in others for own, others in zip(plain, reversed(names), strict=True)
    ):
        return True
    for side, found in zip(case.sides, names, strict=True):
        found |= {"any", "ordered"} if any(map(is_ordered, side)) else {"any"}
    return any(
        own & {*race.plain.split()} and others & {*race.other.split()}
        for race in RACES.values()
        for own, others in zip(plain, reversed(names), strict=True)
    )
