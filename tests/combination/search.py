"""Indexes of all hashes and JSON documents of a database, and what their queries must find."""

import json
import struct
from functools import partial
from itertools import chain

from tests.combination.connection import Connection, Rejected
from tests.combination.contents import Value
from tests.combination.findings import until

# By type, which also names the index. The numeric fields are those that the cases of `commands.py` change.
SCHEMAS = {
    "hash": "ON HASH SCHEMA f AS n NUMERIC t TEXT v VECTOR HNSW 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2",
    "json": "ON JSON SCHEMA $.n AS n NUMERIC $.word AS t TEXT "
    "$.point AS v VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC IP",
}
VECTOR = struct.pack("<2f", 1, 2)
QUERIES = {
    "*": lambda number: True,
    "@n:[-inf (2]": lambda number: number is not None and number < 2,
    "@n:[2 2]": lambda number: number == 2,
    "@n:[(2 +inf]": lambda number: number is not None and number > 2,
}


def _change(cluster, region, database, words, repeated):
    """`repeated` is the error of an attempt after one that took effect."""

    def attempt():
        with Connection(cluster.first_up(region), database) as connection:
            try:
                return connection.call(*words)
            except Rejected as error:
                if str(error) != repeated:
                    raise
                return True

    until(attempt, f"{words[0]} succeeds in {region}")


def listed(node, database):
    with Connection(node, database, "ONE") as connection:
        return {name.decode() for name in connection.call("FT._LIST")}


def _await_listed(cluster, database, names):
    for node in cluster.nodes:
        until(partial(lambda at: listed(at, database) == names, node), f"{node.name} has the indexes {names}")


def create(run, rng, databases, fault=None):
    """Index these databases. From then on, clients and checkpoints query them."""
    cluster = run.cluster
    with fault or run.no_fault:
        for database in sorted(databases):
            for name, schema in SCHEMAS.items():
                words = "FT.CREATE", name, *schema.split()
                _change(cluster, rng.choice(cluster.regions), database, words, "Index already exists")
    for database in databases:
        _await_listed(cluster, database, {*SCHEMAS})
    run.indexed |= databases


def _alter_through_alias(cluster, region, database, name):
    change = partial(_change, cluster, region, database)
    # A region that lags would still have a shared alias, for the index before.
    first, second = f"first-{name}", f"second-{name}"
    change(("FT.ALIASADD", first, name), "Alias already exists")
    change(("FT.ALTER", first, "SCHEMA", "ADD", "$.added", "AS", "added", "TAG"), "Duplicate field in schema - added")
    change(("FT.ALIASUPDATE", second, name), None)
    change(("FT.ALIASDEL", first), "Alias does not exist")
    change(("FT.SEARCH", second, "@added:{none}"), None)


def drop_and_create(run, rng, fault):
    """Build a database's indexes again while its keys change."""
    cluster, database = run.cluster, rng.choice(run.plan.lanes).database
    faults = rng.sample([fault, run.no_fault], 2)
    run.indexed.remove(database)
    run.load.resume()
    with faults[0]:
        for name in SCHEMAS:
            region = rng.choice(cluster.regions)
            if run.plan.release != "mixed":
                _alter_through_alias(cluster, region, database, name)
            _change(cluster, region, database, ("FT.DROPINDEX", name), "Unknown Index name")
    _await_listed(cluster, database, set())
    create(run, rng, {database}, faults[1])


def document(kind, key, word, number):
    """The command that writes a document, and its value."""
    if kind == "json":
        content = {"n": number, "word": word, "point": [1, 2]}
        return ("JSON.SET", key, "$", json.dumps(content)), Value(kind, content)
    content = {b"f": b"%d" % number, b"t": word.encode(), b"v": VECTOR}
    return ("HSET", key, *chain(*content.items())), Value(kind, content)


def find(connection, kind, query):
    """The sorted keys that match. Without their content, only the index decides that."""
    options = "NOCONTENT", "LIMIT", 0, 100_000, "PARAMS", 2, "vector", VECTOR, "DIALECT", 2, "TIMEOUT", 20_000
    # Only RESP3 has the answer of a region that lacks some of the keys.
    _, reply, _ = connection.pipeline([("HELLO", 3), ("FT.SEARCH", kind, query, *options), ("HELLO", 2)])
    total, keys = reply[b"total_results"], [each[b"id"] for each in reply[b"results"]]
    if not total == len(keys) == len({*keys}):
        raise Rejected(f"{query} counts {total} documents, and returns {len(keys)}, {len({*keys})} of them distinct")
    return sorted(keys)


def _number(value):
    number = value.content.get("n" if value.type == "json" else b"f") if isinstance(value.content, dict) else None
    return None if number is None else float(number)


def _is_indexed(connection, name):
    info = connection.call("FT.INFO", name)
    return not info[info.index(b"indexing") + 1]


def differences(node, place, values, level="ONE"):
    """How the results of a node's queries differ from the `values` that a scan of the place has read."""
    if (names := listed(node, place.database)) != {*SCHEMAS}:
        yield f"it has the indexes {sorted(names)}"
        return
    with Connection(node, place.database, level) as connection:
        for kind in SCHEMAS:
            until(partial(_is_indexed, connection, kind), f"{node.name} has indexed the backlog of other regions")
            for query, matches in QUERIES.items():
                found = place.share(dict.fromkeys(find(connection, kind, query))).keys()
                wanted = {key for key, value in values.items() if value.type == kind and matches(_number(value))}
                for key in sorted(found ^ wanted):
                    yield f"{kind} {query} at {level} {'misses' if key in wanted else 'invents'} {key[:80]!r}"
