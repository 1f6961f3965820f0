"""Random queries amid random changes, against a model that looks at every document."""

import fnmatch
import json
import math
import statistics
import struct
from random import Random

import pytest

from everwrite.bindings import access
from everwrite.server.search.indexing.checkpoints import Checkpoints
from tests.support import native
from tests.support.documents import write_text
from tests.support.sampling import seeds, sized
from tests.support.search import Searcher, keys_in, save_checkpoint
from tests.support.stores import exchange, open_store

STEMS = {
    "run": "run",
    "runs": "run",
    "running": "run",
    "dog": "dog",
    "dogs": "dog",
    "dig": "dig",
    "\xe9t\xe9": "summer",
    "x_1": "x",
}
ONE_EDIT = {"dog": {"dog", "dogs", "dig"}, "rums": {"runs"}, "et\xe9": {"\xe9t\xe9"}}
TAGS = ["red", "dark red", "re-d", "b*", "blue"]
SCHEMA = {"t": "TEXT WEIGHT 2", "u": "TEXT NOSTEM", "g": "TAG", "s": "TAG SORTABLE", "n": "NUMERIC", "p": "GEO",
          "v": "VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2"}  # fmt: skip
KM_PER_DEGREE = 111.2
PROBE = "PARAMS", 2, "q", struct.pack("<2f", 1, 2), "DIALECT", 2


def document(random):
    fields = {
        "t": random.choices([*STEMS], k=random.randint(1, 6)),
        "u": random.choices([*STEMS], k=random.randint(1, 3)),
        "g": random.sample(TAGS, random.randint(1, 3)),
        "s": random.choice(["a", "ab", "b", "c"]),
        "n": random.randint(-4, 4) / 2,
        "p": random.randint(-3, 3),
        "v": [random.randint(-4, 4), random.randint(-4, 4)],
    }
    return {name: value for name, value in fields.items() if random.random() < 0.85}


def write(store, key, fields, on_json):
    spelled = {"t": lambda v: ", the ".join(v).upper(), "u": " ".join, "p": lambda v: f"10,{v}"}
    if not on_json:
        spelled |= {"g": " , ".join, "n": str, "v": lambda v: struct.pack("<2f", *v)}
    values = {name: spelled.get(name, lambda v: v)(value) for name, value in fields.items()} | {"other": "x"}
    access.delete(store, key)
    if on_json:
        write_text(store, key, json.dumps(values).encode())
    else:
        access.map_set(store, key, [x if isinstance(x, bytes) else x.encode() for pair in values.items() for x in pair])


def distance(d):
    return (d["v"][0] - 1) ** 2 + (d["v"][1] - 2) ** 2


def frequency(d, word):
    return 2 * [STEMS[each] for each in d.get("t", ())].count(STEMS[word]) + d.get("u", []).count(word)


def query(random, depth):
    """The text, and the predicate that it stands for."""
    if depth and random.random() < 0.7:
        (a, one), (b, other) = query(random, depth - 1), query(random, depth - 1)
        return random.choice([
            (f"({a} {b})", lambda d: one(d) and other(d)), (f"({a} | {b})", lambda d: one(d) or other(d)),
            (f"-{a}", lambda d: not one(d)), (f"({a} ~{b})", one),
        ])  # fmt: skip
    word, second = random.choices([*STEMS], k=2)
    tags, (low, high) = random.sample(TAGS, 2), sorted(random.randint(-5, 5) / 2 for _ in "ab")
    glob, fuzzy, name = (random.choice([*each]) for each in (["ru*", "*g", "*un*"], ONE_EDIT, SCHEMA))
    escaped = "|".join("".join(c if c.isalpha() else "\\" + c for c in tag.title()) for tag in tags)
    return random.choice([
        (word, lambda d: frequency(d, word)),
        (f"@u:{word}", lambda d: word in d.get("u", ())),
        (f'@t:"{word} {second}"', lambda d: f" {word} {second} " in f" {' '.join(d.get('t', ()))} "),
        (f"@t:{glob}", lambda d: fnmatch.filter(d.get("t", ()), glob)),
        (f"@u:%{fuzzy}%", lambda d: ONE_EDIT[fuzzy] & {*d.get("u", ())}),
        (f"@g:{{{escaped}}}", lambda d: {*tags} & {*d.get("g", ())}),
        ("@g:{re*}", lambda d: {"red", "re-d"} & {*d.get("g", ())}),
        (f"@n:[({low} {high}]", lambda d: low < d.get("n", math.nan) <= high),
        (f"@n<{high}", lambda d: d.get("n", math.nan) < high),
        (f"@p:[10 {low} {1.25 * KM_PER_DEGREE} km]", lambda d: abs(d.get("p", math.nan) - low) < 1.25),
        ("@v:[VECTOR_RANGE 13 $q]", lambda d: "v" in d and distance(d) <= 13),
        (f"ismissing(@{name})", lambda d: name not in d),
    ])  # fmt: skip


def bm25(model, words):
    lengths = {key: 2 * len(d.get("t", ())) + len(d.get("u", ())) for key, d in model.items()}
    scores = {}
    for word in words:
        counts = {key: frequency(d, word) for key, d in model.items() if frequency(d, word)}
        idf = math.log(1 + (len(model) - len(counts) + 0.5) / (len(counts) + 0.5))
        for key, count in counts.items():
            norm = 1.2 * (0.25 + 0.75 * lengths[key] / statistics.mean(lengths.values()))
            scores[key] = scores.get(key, 0) + idf * count * 2.2 / (count + norm)
    return scores


def compare(searcher, model, random):
    text, holds = query(random, 3)
    matches = sorted(key for key, d in model.items() if holds(d))

    def run(command, text, *options):
        return searcher.run(command, "i", text, *PROBE, *options, sharded=random.random() < 0.5)

    assert sorted(keys_in(run("FT.SEARCH", text, "LIMIT", 0, 1000))) == matches, text

    by, descending, offset = random.choice("nsu"), random.random() < 0.5, random.randrange(5)
    ordered = sorted((key for key in matches if by in model[key]), key=lambda key: model[key][by], reverse=descending)
    ordered += [key for key in matches if by not in model[key]]
    page = run("FT.SEARCH", text, "SORTBY", by, "DESC" if descending else "ASC", "LIMIT", offset, 6)
    assert (page["total_results"], keys_in(page)) == (len(matches), ordered[offset : offset + 6]), text

    nearest = sorted((distance(model[key]), key) for key in matches if "v" in model[key])[:5]
    found = run("FT.SEARCH", f"({text})=>[KNN 5 @v $q AS d]", "SORTBY", "d", "RETURN", 1, "d", "LIMIT", 1, 9)
    assert [(float(each["extra_attributes"]["d"]), each["id"]) for each in found["results"]] == nearest[1:], text
    found = run("FT.AGGREGATE", f"({text})=>[KNN 5 @v $q AS d]", "SORTBY", 1, "@d")
    assert [float(each["extra_attributes"]["d"]) for each in found["results"]] == [d for d, _ in nearest], text

    groups = {}
    for key in matches:
        if model[key].get("n", -9) > -2:
            groups.setdefault(model[key].get("s"), []).append(2 * model[key]["n"] + 1)
    reducers = {"SUM": sum, "MIN": min, "MAX": max, "AVG": statistics.mean, "COUNT_DISTINCT": lambda v: len({*v}),
                "STDDEV": lambda v: statistics.stdev(v) if v[1:] else 0}  # fmt: skip
    steps = "APPLY 1+@n*2 AS m FILTER @m>-3 GROUPBY 1 @s " + " ".join(f"REDUCE {f} 1 @m AS {f}" for f in reducers)
    rows = [each["extra_attributes"] for each in run("FT.AGGREGATE", text, *steps.split())["results"]]
    assert {(row["s"], f): float(row[f]) for row in rows for f in reducers} == pytest.approx(
        {(name, f): reduce(values) for name, values in groups.items() for f, reduce in reducers.items()}
    ), text

    words = random.sample([*STEMS], 2)
    ranked = run("FT.SEARCH", "|".join(words), "WITHSCORES", "LIMIT", 0, 1000)["results"]
    scores = {each["id"]: each["score"] for each in ranked}
    assert scores == pytest.approx(bm25(model, words))
    assert [*scores.values()] == sorted(scores.values(), reverse=True)


@pytest.mark.sample(slow=2)
@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(40, 4))
def test_queries_agree_with_the_model(searcher, seed, tmp_path):
    random, on_json, store = Random(seed), seed % 2, searcher.store
    schema = " ".join(f"{'$.' * on_json}{name} AS {name} {kind}" for name, kind in SCHEMA.items())
    searcher.create(f"ON {'JSON' if on_json else 'HASH'} PREFIX 2 d: d:1 SCHEMA {schema}")
    model, expiries, suspended, now = {}, {}, [], store.wall_ms()
    with open_store(2, now_ms=now) as remote:
        for turn in range(sized(60, 300)):
            for _ in range(8 if turn else 60):
                key, writer, chance = f"d:{random.randrange(50)}", random.choice([store, remote]), random.random()
                expiries.pop(key, None)
                if chance < 0.7:
                    model[key] = document(random)
                    write(writer, key.encode(), model[key], on_json)
                elif chance < 0.8:
                    model.pop(key, None)
                    write(writer, key.encode(), document(random), not on_json)
                elif chance < 0.9:
                    model.pop(key, None)
                    access.delete(writer, key.encode())
                    write(writer, b"e:outside", document(random), on_json)
                else:
                    expiries[key] = now + random.randint(1, 30)
                    native.expire_at(writer, key.encode(), expiries[key])
                exchange(store, remote)
            now += 10
            store.set_time(now)
            remote.set_time(now)
            model = {key: d for key, d in model.items() if expiries.get(key, math.inf) > now}
            if turn and random.random() < 0.1:
                searcher.indexes.find(0, b"i").indexer.rescan()
            elif turn and random.random() < 0.1:
                # A restart, from a checkpoint of some turns ago.
                searcher, suspended = Searcher(store, checkpoints=Checkpoints(tmp_path)), []
            elif random.random() < 0.3:
                searcher.settle()
            searcher.indexes.foreign_stores = frozenset({2})
            compare(searcher, model, random)
            if random.random() < 0.2:
                save_checkpoint(searcher, Checkpoints(tmp_path))
            # An open snapshot makes updates take new ids.
            index = searcher.indexes.find(0, b"i").indexer.index
            if random.random() < 0.3:
                suspended.append(index.open_snapshot()[0])
            elif suspended:
                index.close_snapshot(suspended.pop(random.randrange(len(suspended))))
    for snapshot in suspended:
        index.close_snapshot(snapshot)
    for key in model:
        access.delete(store, key.encode())
    searcher.settle()
    assert not any(index.keys)
    assert {(len(each.terms), each.terms.size_bytes) for each in index.terms.values()} == {(0, 0)}
