"""Compares replies with those recorded from RediSearch, apart from the differences in docs/reference/search.md."""

import pytest

from tests.cluster.processes import running_node
from tests.server.search import recorded
from tests.support.differential import Error, decode
from tests.support.recordings import load
from tests.support.serving import Peer

DISTANCES = (b"distance", b"__v_score", b"__w_score")
# The rest of FT.INFO describes the implementation.
INFO = b"index_name index_options index_definition attributes num_docs hash_indexing_failures stopwords_list".split()
# Libraries look for these texts.
ERRORS = (b"unknown index name", b"no such index", b"index already exists", b"duplicate field in schema")


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node")) as node:
        yield node


def as_map(pairs):
    return pairs if isinstance(pairs, dict) else dict(zip(pairs[::2], pairs[1::2], strict=True))


def fields_of(pairs, number):
    """Fields and the items of TOLIST are in no defined order."""
    return {
        name: number(float(value)) if name in DISTANCES else sorted(value) if isinstance(value, list) else value
        for name, value in as_map(pairs).items()
    }


def normalized(command, encoded, number=float):
    name, reply = command[0].upper(), decode(encoded)
    if isinstance(reply, Error):
        return "error", [text for text in ERRORS if text in reply.lower()]
    if name == "FT.INFO":
        return type(reply), [pair for pair in as_map(reply).items() if pair[0] in INFO]
    if name == "FT.TAGVALS":
        return type(reply), sorted(reply)
    if name not in ("FT.SEARCH", "FT.AGGREGATE"):
        return reply
    if name == "FT.AGGREGATE":
        total = b"total_results" if isinstance(reply, dict) else 0
        reply[total] = type(reply[total])
    if isinstance(reply, list):
        return [fields_of(each, number) if isinstance(each, list) else each for each in reply]
    for result in reply[b"results"]:
        if b"extra_attributes" in result:
            result[b"extra_attributes"] = fields_of(result[b"extra_attributes"], number)
    return reply


@pytest.mark.sample(default=1)
@pytest.mark.parametrize(("storage", "protocol"), recorded.VARIANTS)
def test_replies_are_those_of_redisearch(node, storage, protocol):
    checksum, replies = load(recorded.FILE)[f"{storage}{protocol}"]
    assert checksum == recorded.checksum(storage, protocol), "record again: see docs/internals/contributing.md"
    with Peer(node.redis_port) as peer:
        recorded.load(peer, storage, protocol)
        for command, reply in zip(recorded.commands(storage, protocol), replies, strict=True):
            expected = normalized(command, reply, lambda distance: pytest.approx(distance, abs=1e-5))
            assert normalized(command, peer.ask(*command)) == expected, command


@pytest.fixture
def ask(node):
    with Peer(node.redis_port) as peer:
        recorded.load(peer, "HASH", 2)
        yield lambda *command: decode(peer.ask(*command))


def test_documented_differences_of_queries(ask):
    for dialect, query, equivalent in [
        (2, "-houses", '-("house" | "houses" | "housing")'),
        (2, "@title:d*", "@title:(dog | dot)"),
        (2, "covid-19 | 3.14", "covid | pi"),
        (2, "@title:dog ca*", "(@title:dog) (ca*)"),
        (2, "-dog ca*", "(-dog) (ca*)"),
        (1, "@title:dog | @body:cat", "(@title:dog) | (@body:cat)"),
        (1, "@tags:{red} | fox", "(@tags:{red}) | (fox)"),
        (1, "@tags:{x@y.z}", r"@tags:{x\@y\.z}"),
    ]:
        found, expected = (
            ask("FT.SEARCH", "i", each, *recorded.ALL_KEYS, "DIALECT", dialect) for each in (query, equivalent)
        )
        assert isinstance(found, list), found
        assert found == expected != [0], query


def test_documented_differences_of_values(ask):
    results = {
        "2.5 % 2": b"0.5",
        "2 ^ 3 ^ 2": b"512",
        "1 || 0 && 0": b"1",
        "strlen('\u00e9')": b"1",
        "contains('aaa', 'aa')": b"1",
    }
    for expression, result in results.items():
        assert ask("FT.AGGREGATE", "i", "@n:[1 1]", "APPLY", expression, "AS", "r") == [1, [b"r", result]]
    ask("HSET", "d:01", "price", "3.0")
    assert ask("FT.SEARCH", "i", "@n:[1 1]", "RETURN", 1, "price") == [1, b"d:01", [b"price", b"3.0"]]
    assert ask(*recorded.split("FT.AGGREGATE i `@n:[0 1]` GROUPBY 0 REDUCE AVG 1 price AS r")) == [1, [b"r", b"3"]]
