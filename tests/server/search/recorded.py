"""The commands of test_recorded.py. Run as a module, it records the replies of RediSearch 2.10 to them."""

from __future__ import annotations

import argparse
import json
import random
import struct
import tempfile
import zlib
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import Any

from tests.support.differential import Word, redis_server
from tests.support.recordings import Recording, save
from tests.support.serving import Peer, request

Command = list[Word]

FILE = Path(__file__).with_name("recorded.msgpack.zst")
VARIANTS = list(product(("HASH", "JSON"), (2, 3)))
DOCUMENTS = 40
# RediSearch 2.10 mixes up the stems of different fields and matches patterns against them, so one field has all forms.
WORDS = ["dog", "dot", "frog", "cat", "cap", "rat", "run", "rug", "big", "small", "red", "fox"]
FORMS = ["house", "houses", "housing", "jump", "jumped", "jumping", "study", "studies", "studied", "quick", "quickly"]
TAGS = ["red", "Green", "dark blue", "a-b", "grey", "42", "x@y.z"]
NON_ASCII = ["caf\u00e9", "\u6771\u4eac"]
ODD_TEXTS = [
    "version 3.14 of pi", "minus -5 degrees", "well-known e-mail", r"well\-known user\.one", "snake_case it's",
    " ".join(NON_ASCII), "covid-19 in 2020", "1e3 10kg", "a/b c+d x=y", "Hello, World!",
]  # fmt: skip
SCHEMA = {
    "title": "TEXT WEIGHT 2", "body": "TEXT", "story": "TEXT",
    "odd": "TEXT NOSTEM", "tags": "TAG", "kind": "TAG SORTABLE",
    "code": "TAG SEPARATOR ; CASESENSITIVE", "name": "TEXT SORTABLE", "note": "TAG INDEXEMPTY INDEXMISSING",
    "n": "NUMERIC SORTABLE", "price": "NUMERIC INDEXMISSING", "place": "GEO",
    "v": "VECTOR FLAT 6 TYPE FLOAT32 DIM 4 DISTANCE_METRIC COSINE",
    "w": "VECTOR HNSW 6 TYPE FLOAT32 DIM 4 DISTANCE_METRIC L2",
    "u": "VECTOR FLAT 6 TYPE FLOAT32 DIM 4 DISTANCE_METRIC IP",
}  # fmt: skip
PARAMETERS: Command = ["PARAMS", 8, "q", struct.pack("<4f", 0.3, -0.7, 0.2, 0.9), "word", "fox", "tag", "a-b", "k", 5]
ALL_KEYS: Command = ["NOCONTENT", "SORTBY", "n", "LIMIT", 0, DOCUMENTS]


def section(name: str) -> list[str]:
    """The lines of a section of recorded.txt."""
    text = Path(__file__).with_name("recorded.txt").read_text(encoding="utf-8")
    return text.partition(f"# {name}\n")[2].partition("\n\n")[0].splitlines()


def split(line: str) -> Command:
    """Backticks enclose an argument with blanks."""
    words = [word for at, part in enumerate(line.split("`")) for word in ([part] if at % 2 else part.split())]
    return [each for word in words for each in ([*PARAMETERS, "DIALECT", 2] if word == "..." else [word])]


def documents() -> Iterator[dict[str, Any]]:
    rng = random.Random(1)
    for number in range(DOCUMENTS):
        optional = {"price": rng.randrange(-5, 20) + rng.choice([0, 0.25, 0.5]), "note": rng.choice(["", "new"])}
        yield {
            # The last word keeps RediSearch from matching a phrase across two fields.
            "title": " ".join([*rng.choices(WORDS, k=3), "vol"]).title(),
            "story": " ".join(rng.sample(FORMS, 2)),
            "body": ", ".join(rng.choices(WORDS, k=5)),
            "odd": ODD_TEXTS[number % len(ODD_TEXTS)],
            "tags": rng.sample(TAGS, 2),
            "kind": rng.choice(["book", "film", "game"]),
            "code": rng.choice(["Ab", "ab", "Ab;c,d"]),
            "name": f"{rng.choice('aBcD')}{number * 7 % DOCUMENTS}",
            "n": number,
            "place": f"{rng.uniform(2, 3):.3f},{rng.uniform(48, 49):.3f}",
            "extra": f"e{number}",
            **{name: [rng.randrange(-64, 64) / 64 for _ in range(4)] for name in "vwu"},
            **(optional if number % 5 else {}),
        }


def load(peer: Peer, storage: str, protocol: int) -> None:
    """Replace a server's data by the index `i` and its documents."""
    schema = []
    for name, kind in SCHEMA.items():
        path = "$.tags[*]" if name == "tags" else f"$.{name}"
        schema += [*([path, "AS"] if storage == "JSON" else []), name, *kind.split()]
    setup: list[Command] = [["HELLO", protocol], ["FLUSHALL"]]
    setup.append(["FT.CREATE", "i", "ON", storage, "PREFIX", 1, "d:", "SCHEMA", *schema])
    for each in documents():
        key = f"d:{each['n']:02}"
        if storage == "JSON":
            setup.append(["JSON.SET", key, "$", json.dumps(each | {"inner": {"flag": True, "none": None}})])
        else:
            fields = (
                each | {"tags": ", ".join(each["tags"])} | {name: struct.pack("<4f", *each[name]) for name in "vwu"}
            )
            setup.append(["HSET", key, *[word for pair in fields.items() for word in pair]])
    for command in setup:
        assert not (reply := peer.ask(*command)).startswith(b"-"), reply


def random_term(rng: random.Random) -> str:
    word, other = rng.sample(WORDS, 2)
    return rng.choice([word, word, word.upper(), f"{word[:2]}*", f"*{word[-2:]}", f"%{word}%", f'"{word} {other}"'])


def random_filter(rng: random.Random) -> str:
    """Texts and tags have brackets, since their extent differs in RediSearch. Fixed queries cover the rest."""
    tags = ["".join(each if each.isalnum() else "\\" + each for each in tag) for tag in rng.sample(TAGS, 2)]
    low, field = rng.randrange(-5, 20), rng.choice(["title", "body", "title|body"])
    return rng.choice([
        f"({random_term(rng)})",
        f"(@{field}:{random_term(rng)})",
        f"(@{field}:({random_term(rng)}{rng.choice(' |')}{random_term(rng)}))",
        f"(@tags:{{{' | '.join(tags[: rng.randint(1, 2)])}}})",
        f"@{rng.choice(['n', 'price'])}:[{rng.choice(['', '('])}{low} {rng.choice(['+inf', low + 9, f'({low + 20}'])}]",
        f"@place:[2.5 48.5 {rng.randrange(15, 45)} {rng.choice(['km', 'mi'])}]",
    ])  # fmt: skip


def random_query(rng: random.Random, depth: int) -> str:
    """Only some operands have brackets, so that precedence matters."""
    if not depth:
        return random_filter(rng)
    operands = [rng.choice(["{}", "{}", "({})", "-({})"]).format(random_query(rng, rng.randrange(depth))) for _ in "ab"]
    if rng.random() < 0.5:
        return " ".join(operands)
    # RediSearch 2.10 cannot parse `word | word | @field:...`.
    return " | ".join(f"({each})" if " | " in each else each for each in operands)


def commands(storage: str, protocol: int) -> Iterator[Command]:
    """The commands to send after `load`."""
    rng = random.Random(f"{storage}{protocol}")
    for dialect in (1, 2):
        queries = [random_query(rng, number % 4) for number in range(150)]
        queries += [form.format(word) for word in FORMS for form in ("{}", "@story:{}", '"{}"')]
        for query in section("queries") + section(f"queries of dialect {dialect}") + NON_ASCII + queries:
            yield ["FT.SEARCH", "i", query, *ALL_KEYS, *(PARAMETERS if "$" in query else []), "DIALECT", dialect]
    for _ in range(20):
        query = random_query(rng, 1)
        nearest = f"({query})=>[KNN {rng.randint(1, 6)} @{rng.choice('vwu')} $q AS distance]"
        yield split(f"FT.SEARCH i `{nearest}` SORTBY distance RETURN 2 distance n ...")
        reducer = rng.choice(["SUM", "MIN", "MAX", "AVG", "STDDEV", "COUNT_DISTINCT"])
        yield split(f"FT.AGGREGATE i `{query}` GROUPBY 1 @kind REDUCE {reducer} 1 @n AS r SORTBY 1 @kind DIALECT 2")
    for expression in section("expressions"):
        yield split(f"FT.AGGREGATE i `@n:[1 4]` LOAD 4 n price title kind APPLY `{expression}` AS r SORTBY 1 @n")
    yield from map(split, section("commands") + section(f"commands on {storage}") + section("errors"))


def checksum(storage: str, protocol: int) -> int:
    """Of everything that the recorded replies depend on."""
    requests = b"".join(request(*each) for each in commands(storage, protocol))
    return zlib.crc32(json.dumps([SCHEMA, *documents()]).encode() + requests)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("server", help="a redis-server")
    parser.add_argument("modules", nargs="*", type=Path, help="the files of RediSearch and RedisJSON")
    arguments, recordings = parser.parse_args(), {}
    options = [word for module in arguments.modules for word in ("--loadmodule", str(module.resolve()))]
    with (
        tempfile.TemporaryDirectory() as folder,
        redis_server(Path(folder), *options, program=arguments.server) as real,
    ):
        for storage, protocol in VARIANTS:
            with real.connect() as peer:
                load(peer, storage, protocol)
                replies = [peer.ask(*each) for each in commands(storage, protocol)]
            recordings[f"{storage}{protocol}"] = Recording(checksum(storage, protocol), replies)
    save(FILE, recordings)


if __name__ == "__main__":
    main()
