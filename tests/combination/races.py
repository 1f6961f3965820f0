"""Writes the same keys on both sides of a short partition, and checks what the merge and a restore leave."""

import json
from contextlib import suppress
from functools import partial

from tests.combination.cluster import FIRST_REGION
from tests.combination.connection import Connection, Refused, Rejected
from tests.combination.findings import until

DATABASE = 14  # no lane has it
OLD = [f"old{number}" for number in range(2000)]
KEYS = "visitors", "mailed", "stock", "profile", "login", "{top}", "{top}:base", "created", "edited"
ITEMS = 600  # stored in blocks


def is_possible(shape):
    """In a sharded region, only some nodes would journal the conflict."""
    return shape.regions > 1 and shape.direct and not (shape.mixed or shape.was_sharded)


def race(run, rng, fault):
    cluster = run.cluster
    other = rng.choice([region for region in cluster.regions if region != FIRST_REGION])
    here, there = (partial(cluster.command, region, DATABASE) for region in (FIRST_REGION, other))

    def check(region):
        ask = partial(cluster.command, region, DATABASE)
        found = ask("EXISTS", "visitors", "mailed"), ask("GET", "stock"), json.loads(ask("JSON.GET", "profile") or "0")
        if (*found, ask("ZRANGE", "{top}", 0, -1)) != (0, b"100", {"a": 1, "b": 2}, [b"base", other.encode()]):
            raise Refused(f"{region}: {found}")
        created, edited = (json.loads(ask("JSON.GET", key)) for key in ("created", "edited"))
        found = created, edited["n"], edited["log"], edited["items"], ask("JSON.ARRLEN", "edited", "$.items")
        if found != ({"n": 2}, 3, [FIRST_REGION, other], [-2, *range(1, ITEMS - 1), -1], [ITEMS]):
            raise Refused(f"{region}: {found}")
        return True

    def merge(region, patch):
        with Connection(cluster.first_up(region), DATABASE, "ONE") as connection:  # at other levels it is ordered
            return connection.call("JSON.MERGE", "profile", "$", patch)

    def edit(region, amount, *items):
        commands = [("JSON.SET", "edited", f"$.items[{index}]", -amount) for index in items]
        commands += [("JSON.NUMINCRBY", "edited", "$.n", amount), ("JSON.ARRAPPEND", "edited", "$.log", f'"{region}"')]
        with Connection(cluster.first_up(region), DATABASE, "ONE") as connection:
            creation = ("JSON.SET", "created", "$", '{"n":0}'), ("JSON.NUMINCRBY", "created", "$.n", amount)
            connection.pipeline([*commands, ("MULTI",), *creation, ("EXEC",)])

    def has_document(node):
        with Connection(node, DATABASE, "ONE") as connection:
            return connection.call("EXISTS", "edited")

    def rebuild(region):
        writes = ("ZUNIONSTORE", "{top}", 1, "{top}:base"), ("ZINCRBY", "{top}", 2, region)
        with Connection(cluster.first_up(region), DATABASE) as connection:
            return connection.pipeline([("MULTI",), *writes, ("EXEC",)])

    def is_refused(node):
        with Connection(node, DATABASE) as connection, suppress(Rejected):
            return not connection.call("AUTH", "contractor", "leaked")
        return True

    here("ACL", "SETUSER", "contractor", "reset", "on", ">leaked", "+ping")
    until(lambda: not any(map(is_refused, cluster.up())), "the user replicates")
    here("PFADD", "visitors", *OLD)
    here("BF.MADD", "mailed", *OLD)
    here("ZADD", "{top}:base", 1, "base")
    until(lambda: there("EXISTS", "visitors", "mailed", "{top}:base") == 3, "the keys replicate")
    here("JSON.SET", "edited", "$", json.dumps({"n": 0, "log": [], "items": [*range(ITEMS)]}))
    until(lambda: all(map(has_document, cluster.up())), "the document replicates")
    near, far = ([node for node in cluster.nodes if (node.region == other) == side] for side in (False, True))
    cluster.network.block({pair for a in near for b in far for pair in ((a.name, b.name), (b.name, a.name))})
    here("DEL", "visitors", "mailed")
    here("ACL", "DELUSER", "contractor")
    here("EW.BCOUNTER", "stock", "MIN", 0, "ADD", 100)
    until(partial(merge, FIRST_REGION, '{"a":1}'), "a patch is merged")
    edit(FIRST_REGION, 1, 0, ITEMS - 1)
    here("SET", "login", "lost", "EX", 86400)
    until(partial(rebuild, FIRST_REGION), "a ranking is rebuilt")
    there("PFADD", "visitors", *(f"new{number}" for number in range(200)))
    there("BF.ADD", "mailed", "new")
    there("ACL", "SETUSER", "contractor", "~report:*")
    there("DECRBY", "stock", 3)
    until(partial(merge, other, '{"b":2}'), "a patch is merged")
    edit(other, 2, 0)
    there("SET", "login", "won")
    until(partial(rebuild, other), "a ranking is rebuilt")
    cluster.network.heal(reset=False)
    until(lambda: all(map(check, cluster.regions)), "the races merge")
    until(lambda: all(map(is_refused, cluster.up())), "the revocation wins")
    here("ACL", "DELUSER", "contractor")
    listing = "conflicts", "list", "--rule=lww", "--limit=10000", "--output=json"
    lost = until(
        lambda: [
            each["id"]
            for each in json.loads(cluster.must(*listing, at=FIRST_REGION))
            if each["loser"]["value"] == {"text": "lost"} and each["key"].get("text", "").endswith("login")
        ],
        "the journal has the login",
    )
    cluster.must("conflicts", "restore", lost[0], at=FIRST_REGION)
    if (found := (here("GET", "login"), here("TTL", "login") > 0)) != (b"lost", True):
        run.report("a restored conflict keeps its TTL", FIRST_REGION, repr(found))
    here("DEL", *KEYS)
    until(lambda: not any(cluster.command(each, DATABASE, "EXISTS", *KEYS) for each in cluster.regions), "they go")
    with fault:
        run.load.advance()
