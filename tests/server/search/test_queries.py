"""Queries amid writes, under ACLs and residency rules, and at their limits."""

import itertools
import json
from types import SimpleNamespace

import pytest
import trio

from everwrite.bindings import access
from everwrite.crdt.key_filter import KeyFilter
from everwrite.errors import TooLargeError
from everwrite.server.commands.auth.rules import User, apply_rules
from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.search.aggregation import expressions
from everwrite.server.search.serving.scheduler import TIMED_OUT, Scheduler
from everwrite.server.search.steps import WAIT, Allowance
from tests.support.compiled import patch_compiled
from tests.support.documents import write_text
from tests.support.search import Searcher, finish, keys_in


@pytest.mark.parametrize("indexed", [False, True])
def test_a_write_between_any_two_steps_gives_the_answer_before_or_after_it(searcher, indexed):
    searcher.create("SCHEMA g TAG n NUMERIC")
    answers = set()
    for pause in itertools.count():
        for number, (key, tag) in enumerate(zip("abcde", "xxyxx", strict=True)):
            searcher.hset(key, g=tag, n=number)
        searcher.keys()
        query = searcher.steps("FT.SEARCH", "i", "@g:{x}|@g:{y}", "SORTBY", "n", "LIMIT", 0, 3)
        if len([*itertools.islice(query, pause)]) < pause:
            break
        access.delete(searcher.store, b"a")
        searcher.hset("b", g="other")
        searcher.hset("c", g="x")
        if indexed:
            searcher.settle()
        answers.add(" ".join(each["id"] + each["extra_attributes"]["g"] for each in finish(query)["results"]))
    assert answers == {"ax bx cy", "cx dx ex"}


@pytest.mark.parametrize(
    "command",
    [
        ("FT.SEARCH", "i", "@g:{x}", "LIMIT", 0, 150),
        ("FT.AGGREGATE", "i", "@g:{x}", "LOAD", 1, "g", "LIMIT", 0, 150),
        ("FT.SEARCH", "i", "@g:{x}=>[KNN 150 @v $q]", "LIMIT", 0, 150, "PARAMS", 2, "q", b"\0"),
    ],
)
def test_a_page_stays_full_when_its_documents_stop_matching(searcher, command):
    searcher.create("SCHEMA g TAG v VECTOR FLAT 6 TYPE UINT8 DIM 1 DISTANCE_METRIC L2")
    for number in range(250):
        searcher.hset(f"{number:03}", g="x", v=bytes([number]))
    searcher.keys()
    next(query := searcher.steps(*command))
    for number in range(0, 180, 2):
        searcher.hset(f"{number:03}", g="y")
    assert [each["extra_attributes"]["g"] for each in finish(query)["results"]] == ["x"] * 150


@pytest.mark.parametrize("steps", ["", "SORTBY 1 @g", "FILTER @g<2", "GROUPBY 2 @g @__key SORTBY 1 @g"])
def test_the_pages_of_an_aggregate_depend_on_neither_shards_nor_document_ids(searcher, steps):
    searcher.create("SCHEMA g NUMERIC")
    for number in range(40, 0, -1):
        searcher.hset(number, g=number % 2)
        searcher.keys()
    command = "FT.AGGREGATE", "i", "*", "LOAD", 1, "@__key", *steps.split(), "LIMIT"
    whole = searcher.run(*command, 0, 40)["results"]
    rebuilt = Searcher(searcher.store)
    assert len(whole) == 40
    assert whole == [row for at in range(0, 40, 8) for row in rebuilt.run(*command, at, 8, sharded=True)["results"]]


@pytest.mark.parametrize(
    ("words", "error"),
    [
        (["$p $p $p"], "with its parameters in place"),
        (["*", *[x for n in range(20) for x in ("APPLY", "$p", "AS", n)], "GROUPBY", 0], "needs more than"),
        (["*", *["LOAD", 1, "t"] * 2000], "1024 fields"),
        (["*", "LOAD", "*", "FILTER", "+".join(f"@f{n}" for n in range(2000))], "1024 fields"),
        (["*", "SORTBY", 33, *["@t"] * 33], "32 properties"),
        (["*", "GROUPBY", 33, *["@t"] * 33], "GROUPBY: '33'"),
        (["*", "FILTER", "+".join(["strlen($p)"] * 800)], "may use texts of"),
    ],
)
def test_a_query_cannot_multiply_its_size(searcher, words, error):
    searcher.create("SCHEMA t TEXT")
    for number in range(128):
        searcher.hset(number, t="x")
    with pytest.raises(CommandError, match=error):
        searcher.run("FT.AGGREGATE", "i", *words, "PARAMS", 2, "p", "x" * 100_000)


def rows_of(searcher, steps, query="*", **how):
    reply = searcher.run("FT.AGGREGATE", "i", query, *steps.split(), **how)
    return [each["extra_attributes"] for each in reply["results"]]


def test_the_work_on_one_row_is_bounded(searcher, monkeypatch):
    monkeypatch.setattr(expressions, "WORK_BYTES_MAX", 1 << 20)
    searcher.create("SCHEMA g TAG")
    searcher.hset("k", g="b" * (2 << 20))
    assert rows_of(searcher, "APPLY strlen(@g) AS g") == [{"g": "2097152"}]
    assert searcher.keys("@g:{*bb}") == ["k"]
    with pytest.raises(CommandError, match="may use texts of"):
        rows_of(searcher, "FILTER strlen(@g)" + "+1" * 10)
    with pytest.raises(TooLargeError, match="wildcard pattern"):
        searcher.keys(f"@g:{{*{'b' * 200}c}}")
    counts = " ".join(f"REDUCE COUNT_DISTINCT 1 @l AS {n}" for n in range(100))
    with pytest.raises(CommandError, match="needs more than"):
        rows_of(searcher, f"GROUPBY 0 REDUCE TOLIST 1 @g AS l GROUPBY 0 {counts}")


def test_json_paths_are_bounded_and_searching_ones_take_a_step_for_each_document(searcher):
    searcher.create("ON JSON SCHEMA $.n AS n NUMERIC")
    for number in range(50):
        write_text(searcher.store, b"%d" % number, b"{}")
    searcher.keys()
    static, searching = (
        len([*searcher.steps("FT.SEARCH", "i", "*", "RETURN", 1, path, "LIMIT", 0, 50)]) for path in ("$.x", "$..x")
    )
    assert searching == static + 49
    with pytest.raises(CommandError, match="JSON paths of a query"):
        rows_of(searcher, f"LOAD 2 $.{'a' * 40_000} $.{'b' * 40_000}")


@pytest.mark.parametrize(
    ("steps", "numbers"),
    [
        ("SORTBY 1 @n APPLY @n*2 AS m LIMIT 11 2", [11, 12]),
        ("SORTBY 1 @n FILTER @n>8 LIMIT 0 12", [9, 10, 11]),
        ("LIMIT 0 12 SORTBY 2 @n DESC", range(19, 7, -1)),
        ("LIMIT 1 12 SORTBY 1 @n MAX 3", [1, 2, 3]),
        ("SORTBY 1 @n LIMIT 0 15 FILTER @n>11 LIMIT 0 2", [12, 13]),
        ("SORTBY 1 @n MAX 3 SORTBY 2 @n DESC", [2, 1, 0]),
        ("SORTBY 1 @n MAX 3 GROUPBY 0 REDUCE SUM 1 @n AS n LIMIT 0 9", [3]),
    ],
)
def test_sortby_and_limit_form_one_step(searcher, steps, numbers):
    searcher.create("SCHEMA n NUMERIC")
    for number in range(20):
        searcher.hset(number, n=number)
    for sharded in (False, True):
        assert [int(row["n"]) for row in rows_of(searcher, steps, sharded=sharded)] == [*numbers]


@pytest.mark.parametrize("dialect", [2, 3])
def test_a_pipeline_computes_with_the_json_values_in_every_dialect(searcher, dialect):
    searcher.create("ON JSON SCHEMA $.g AS g TAG $.n AS n NUMERIC")
    for number in (9, 10, 11):
        write_text(searcher.store, b"%d" % number, json.dumps({"g": "A", "n": number, "x": number}).encode())
    for steps, rows in {
        "GROUPBY 1 @g REDUCE SUM 1 @n AS s": [{"g": "A", "s": "30"}],
        "LOAD 3 $.x AS x SORTBY 2 @x DESC MAX 2": [{"x": "11"}, {"x": "10"}],
        "LOAD 1 $.x FILTER @g=='A'&&@n==9": [{"$.x": "9" if dialect == 2 else "[9]", "g": "A", "n": "9"}],
    }.items():
        assert rows_of(searcher, f"{steps} DIALECT {dialect}") == rows


@pytest.mark.parametrize("storage", ["HASH", "JSON"])
def test_groups_have_the_stored_values_whether_or_not_the_index_has_them(searcher, storage):
    path = "$." * (storage == "JSON")
    searcher.create(f"ON {storage} SCHEMA {path}g AS g TAG {path}n AS n NUMERIC")
    values = [{"g": each, "n": 1.5} for each in ("a", "a", "A", "a,b", " a", "", "1")] + [{"g": "a"}, {"n": 2}]
    if path:
        values += [{"g": ["a"], "n": [4]}, {"g": True, "n": 3}, {"g": None, "n": None}, {"g": [], "n": 7}]
    steps = "GROUPBY 2 @g @n REDUCE COUNT 0 AS c REDUCE MAX 1 @__key AS k SORTBY 1 @k MAX 99"
    for shift in range(3):
        for key, value in enumerate(values[shift:] + values[:shift]):
            access.delete(searcher.store, b"%d" % key)
            write_text(searcher.store, b"%d" % key, json.dumps(value).encode()) if path else searcher.hset(key, **value)
        # A field outside the schema makes it read the store.
        assert (rows := rows_of(searcher, steps)) == rows_of(searcher, f"LOAD 1 {path}other {steps}")
        assert len(rows) == len(values) - 1


def test_a_group_of_plain_values_reads_no_document(searcher, monkeypatch):
    searcher.create("SCHEMA g TAG n NUMERIC")
    for number in range(4):
        searcher.hset(number, g="a", n=number)
    monkeypatch.delattr("everwrite.server.search.indexing.source.load_hashes")
    assert rows_of(searcher, "GROUPBY 1 @g REDUCE AVG 1 @n AS n") == [{"g": "a", "n": "1.5"}]


def test_an_operand_that_cannot_matter_is_not_evaluated(searcher):
    searcher.create("SCHEMA t TEXT")
    searcher.hset("k", t="word")
    for expression, result in {"0&&@t+1&&@t+1": "0", "2||@t+1": "1", "0||1&&3": "1", "case(0,@t+1,7)": "7"}.items():
        assert rows_of(searcher, f"APPLY {expression} AS t") == [{"t": result}]


@pytest.mark.parametrize(
    ("query", "keys"),
    [
        ("w'caf?'", "ab"),
        ("w'caf??'", "c"),
        ("w'*??'", "abc"),
        ("w'?'", "d"),
        ("w'c*f*?*'", "abc"),
        (r"@g:{w'?\?[*'}", "a"),
        ('@t:"the" caf*', ""),
        ('-"the"', "abcd"),
    ],
)
def test_wildcards_match_characters_and_a_phrase_of_stop_words_nothing(searcher, query, keys):
    searcher.create("SCHEMA t TEXT g TAG")
    for key, text, tag in zip("abcd", ("cafe", "caf\xe9", "cafes", "\u6771"), ("x?[", "xy[", "x?", "x"), strict=True):
        searcher.hset(key, t=text, g=tag)
    assert "".join(sorted(searcher.keys(query))) == keys


def test_a_query_fails_if_its_index_is_dropped(searcher):
    searcher.create("SCHEMA g TAG")
    searcher.hset("k", g=1)
    searcher.keys()
    next(query := searcher.steps("FT.SEARCH", "i", "@g:{1}"))
    searcher.indexes.follow({})
    searcher.settle()
    with pytest.raises(CommandError, match="dropped"):
        finish(query)


def test_a_cached_query_follows_its_parameters_and_options(searcher):
    searcher.create("SCHEMA g TAG t TEXT u TEXT")
    searcher.hset("a", g=1, t="dogs")
    searcher.hset("b", g=2, u="dog")
    assert [searcher.keys("@g:{$g}", "PARAMS", 2, "g", each) for each in (1, 2)] == [["a"], ["b"]]
    options = [(), ("VERBATIM",), ("INFIELDS", 1, "t"), ("INKEYS", 2, "b", "c"), ()]
    assert ["".join(searcher.keys("dog", *each)) for each in options] == ["ab", "b", "a", "b", "ab"]


@pytest.mark.parametrize(
    ("rules", "allowed"),
    [
        ("+@search ~d*", True),
        ("+@read %R~d:* ~d2:*", True),
        ("+@search ~[a-e]?*", True),
        ("(+@search ~* db=0)", True),
        ("+@search ~d:*", False),
        ("+@search ~d: ~d2:", False),
        ("+@search ~d:1* ~d2:*", False),
        ("+@search ~*:", False),
        ("+@search %W~*", False),
        ("+@search (+get ~*)", False),
        ("+@search (+@search ~* db=1)", False),
        ("+@search ~d2:* ~d[:*", False),
    ],
)
def test_a_user_needs_all_keys_of_an_index(searcher, rules, allowed):
    searcher.create("PREFIX 2 d: d2: SCHEMA g TAG")
    searcher.users[b"u"] = apply_rules(User(b""), rules.encode().split())
    for command in ("FT.SEARCH i *", "FT.AGGREGATE i *", "FT.INFO i"):
        if allowed:
            assert searcher.run(*command.split(), user=b"u")
        else:
            with pytest.raises(CommandError, match="NOPERM User u"):
                searcher.run(*command.split(), user=b"u")


def test_barred_keys_are_never_found(searcher):
    searcher.create("PREFIX 1 d: SCHEMA g TAG")
    searcher.hset("d:eu:1", g=1)
    searcher.hset("d:us:1", g=1)

    def bar(prefix):
        searcher.gate.barred = KeyFilter([prefix], [], lambda _number, _tag, each: each == prefix)
        reply = searcher.run("FT.SEARCH", "i", "*")
        return keys_in(reply), searcher.run("FT.INFO", "i")["num_docs"], len(reply["warning"])

    next(running := searcher.steps("FT.SEARCH", "i", "*"))
    assert bar(b"d:eu:") == (["d:us:1"], 1, 1)
    # These replies have no place for the warning.
    for command, protocol in (("FT.SEARCH i *", 2), ("FT.AGGREGATE i *", 2), ("FT.TAGVALS i g", 3)):
        for sharded in (False, True):
            with pytest.raises(CommandError, match="RESIDENCY residency rules keep some"):
                searcher.run(*command.split(), protocol=protocol, sharded=sharded)
    with pytest.raises(CommandError, match="rules have changed"):
        finish(running)
    assert bar(b"e") == (["d:eu:1", "d:us:1"], 2, 0)
    with pytest.raises(CommandError, match="RESIDENCY"):
        bar(b"d")
    searcher.gate.explain = lambda *_: "LOADING still copying"
    with pytest.raises(CommandError, match="LOADING"):
        bar(b"d:eu:")


@pytest.mark.parametrize(
    ("words", "error"),
    [
        (("(" * 65 + "x" + ")" * 65,), "nested 64 levels"),
        (("-" * 65 + "x",), "nested 64 levels"),
        (("x " * 5000,), "4096 terms"),
        (("@g:{" + "x|" * 5000 + "x}",), "4096 terms"),
        (("x" * 300_000,), "262144 bytes"),
        (("@gg:{x}",), "Unknown field 'gg'"),
        (("@g:[1 2]",), "'g' is TAG"),
        (("@g:{x",), "offset 5"),
        (("@t:*",), "offset 3.*ismissing"),
        (("*", "EXPANDER"), "'EXPANDER'"),
        (("*", "LANGUAGE", "chinese"), "chinese needs an index"),
        (("*", "LIMIT", 0, "x"), "LIMIT: 'x'"),
        (("*", "LIMIT", 0), "LIMIT: one is"),
        (("*", "LIMIT", 1, 2), "may rank or return"),
        (("@g:{$p}",), "No such parameter 'p'"),
    ],
)
def test_an_error_names_its_cause(searcher, monkeypatch, words, error):
    patch_compiled(monkeypatch, "everwrite.server.search.querying.execution.RESULTS_MAX", 2)
    searcher.create("SCHEMA g TAG t TEXT")
    for key in "abc":
        searcher.hset(key, g=1)
    with pytest.raises(CommandError, match=error):
        searcher.run("FT.SEARCH", "i", *words)


def test_only_large_queries_pay_for_a_full_pool():
    pool = Allowance(most=4 << 20)
    Allowance(pool).add(4 << 20)
    Allowance(pool).add(1000)
    with pytest.raises(CommandError, match="OVERLOADED"):
        Allowance(pool).add(1 << 20)
    with pytest.raises(CommandError, match="more than 4 MiB"):
        Allowance(pool).add(5 << 20)


@pytest.mark.trio
async def test_an_endless_query_lets_others_pass_and_ends_with_its_client_or_time(nursery):
    scheduler, gone, ended = Scheduler(1 << 20), trio.Event(), trio.Event()
    nursery.start_soon(scheduler.run)

    def endless(memory):
        memory.add(100)
        yield from itertools.repeat(None)

    def short(_memory):
        yield WAIT
        return b"+OK\r\n"

    assert scheduler.submit(endless, 600, lambda _: ended.set(), gone.is_set) is None
    assert await scheduler.result(short, 600) == b"+OK\r\n"
    assert await scheduler.result(endless, 0.01) == TIMED_OUT
    assert scheduler.memory.used == 100
    gone.set()
    await ended.wait()
    assert scheduler.memory.used == 0


@pytest.mark.trio
async def test_a_query_gets_its_share_of_a_loop_with_long_turns(nursery, monkeypatch):
    clock, scheduler = SimpleNamespace(now=0.0), Scheduler(1 << 20)
    monkeypatch.setattr("everwrite.server.search.serving.scheduler.time", SimpleNamespace(monotonic=lambda: clock.now))

    def query(_memory):
        for _ in range(100):
            clock.now += 0.001
            yield None
        return b"+OK\r\n"

    async def apply_backlog():
        while True:
            clock.now += 0.2
            await trio.lowlevel.checkpoint()

    nursery.start_soon(scheduler.run)
    nursery.start_soon(apply_backlog)
    assert await scheduler.result(query, 5.0) == b"+OK\r\n"


def test_cached_commands_keep_their_own_text_and_parameters(searcher):
    searcher.create("SCHEMA g TAG n NUMERIC")
    searcher.hset("a", g="x", n=1, PARAMS="p", x="1", y="2")
    searcher.hset("b", g="y", n=2)

    def rows(*words):
        return [each["extra_attributes"] for each in searcher.run(words[0], "i", *words[1:])["results"]]

    for _ in range(2):
        for spelling, (tag, n) in itertools.product(["PARAMS", "params", "Params"], ["x1", "y2"]):
            parameters = spelling, 2, "p", tag
            assert rows("FT.SEARCH", "@g:{$p}", *parameters, "RETURN", 1, "n") == [{"n": n}]
            assert rows("FT.SEARCH", f"@g:{{{tag}}}", "RETURN", 1, "n") == [{"n": n}]
            assert rows("FT.AGGREGATE", "@n:[1 1]", "APPLY", "$p", "AS", "q", *parameters) == [{"q": tag}]
            # Here the word is the name of a field.
            assert rows("FT.SEARCH", "@g:{x}", "RETURN", 4, "PARAMS", 2, "g", tag) == [
                {"PARAMS": "p", "g": "x", tag: n}
            ]
    searcher.create("SCHEMA n AS g NUMERIC")
    with pytest.raises(CommandError, match="is NUMERIC"):
        rows("FT.SEARCH", "@g:{x}", "RETURN", 1, "n")


def test_a_cached_plan_keeps_the_name_of_its_distance(searcher):
    searcher.create("SCHEMA v VECTOR FLAT 6 TYPE UINT8 DIM 1 DISTANCE_METRIC L2")
    searcher.hset("k", v=b"\1")
    for name, probe, distance in ("d", b"\3", "4"), ("e", b"\4", "9"), ("d", b"\5", "16"):
        [hit] = searcher.run("FT.SEARCH", "i", f"*=>[KNN 1 @v $q AS {name}]", "PARAMS", 2, "q", probe)["results"]
        assert hit["extra_attributes"] == {name: distance, "v": "\1"}


@pytest.mark.parametrize(
    ("query", "score"),
    [
        ("x", 4),
        ("x y", 7),
        ("x|y", 4),
        ("(y z)|x", 5),
        ("z (x|y|none)", 6),
        ("(x|(y z)) ~y=>{$weight: 2}", 11),
        ("*", 0),
    ],
)
def test_dismax_adds_frequencies_and_takes_the_best_of_a_union(searcher, query, score):
    searcher.create("SCHEMA t TEXT u TEXT WEIGHT 2")
    searcher.hset("k", t="x x y", u="x y z")
    [hit] = searcher.run("FT.SEARCH", "i", query, "SCORER", "DISMAX", "WITHSCORES", "DIALECT", 2)["results"]
    assert hit["score"] == score
