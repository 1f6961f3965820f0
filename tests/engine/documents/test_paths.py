"""What paths select, and which are refused."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from everwrite.api.database import Database
from everwrite.documents.operations import array_lengths, get, insert, merge, pop, put, trim, types
from everwrite.documents.paths import compile_path
from everwrite.errors import JsonError, TooLargeError
from everwrite.types.json.json_access import Documents
from everwrite.types.json.json_text import parse_json
from tests.support.documents import KEY, WITHOUT_RUNS, run, shown
from tests.support.sampling import FIRST_SEED, sized
from tests.support.stores import open_store

BOOKS = [
    {"title": "Dune", "price": 9.5, "tags": ["sand"]},
    {"title": "Emma", "price": 12, "sold": True},
    {"title": "dracula", "price": 12.0, "sold": 1},
]
SHOP = {"books": BOOKS, "limit": 10, "a b": {"c.d": 1, "": 2, "it's": 3, "\u00e9\U0001f600": 4}, "7": "seven"}


@pytest.fixture(scope="module")
def shop() -> Database:
    db = open_store(1)
    run(db, put, "$", SHOP)
    return db


@pytest.mark.parametrize(
    ("path", "values"),
    [
        *[(path, [SHOP]) for path in ("$", ".")],
        *[(path, [10]) for path in ("$.limit", ".limit", "limit", "$['limit']", '["limit"]', '$.["limit"]')],
        ("$.7", ["seven"]),
        ("$['a b']['c.d','','it\\'s',\"\\u00e9\\ud83d\\ude00\"]", [1, 2, 3, 4]),
        ("$['a b'].*", [1, 2, 3, 4]),
        ("books[-1].title", ["dracula"]),
        ("$.books[2, 0, 2].title", ["dracula", "Dune", "dracula"]),
        ("$.books[1:].title", ["Emma", "dracula"]),
        ("$.books[::2].title", ["Dune", "dracula"]),
        ("$.books[-9:-2].title", ["Dune"]),
        *[(path, []) for path in ("$.books[3]", "$[-1]", "$.books.title", "$[0]", "$.limit.*", "$.limit[0:]")],
        ("$.books[-4].title", ["Dune"]),
        ("$.books[?(@.sold > false)].title", ["Emma"]),
        ("$.books[?(@.tags == @.tags)].title", ["Dune"]),
        ("$.books[?(@.tags <= @.tags || @ >= @)]", []),
        ("$..price", [9.5, 12, 12.0]),
        ("$..[0]", [BOOKS[0], "sand"]),
        ("$.books[?(@.price < $.limit)].title", ["Dune"]),
        ("$.books[?@.price == 12].title", ["Emma", "dracula"]),
        ("$.books[?(@.sold == true)].title", ["Emma"]),
        ("$.books[?(@.sold)].title", ["Emma", "dracula"]),
        ("$.books[?(!@.sold)].title", ["Dune"]),
        ("$.books[?(@.title > 'E' && @.title != 'dracula' || @.tags[*] == \"sand\")].title", ["Dune", "Emma"]),
        ("$.books[?(@.title >= 1)]", []),
        ('$.books[?(@.title =~ "(?i)^d\\w+")].title', ["Dune", "dracula"]),
        ("$['a b'][?(@ <= 2)]", [1, 2]),
    ],
)
def test_matches(shop: Database, path: str, values: list[Any]) -> None:
    assert run(shop, get, path) == values


@pytest.mark.parametrize(
    "path", ["", "$.", "$..", "$[", "$[1", "$['a]", "$[a]", "$[::0]", "$.a b", "$[?(@.a ==)]", "$[?(1)]", "$[?@=~'(']"]
)
def test_invalid_paths(path: str) -> None:
    with pytest.raises(JsonError, match=r"invalid JSON path .* at offset \d+"):
        compile_path(path)


@pytest.mark.parametrize("path", ["$" + ".a" * 40_000, "$[?" + "(" * 5000, "$" + "[?@" * 5000], ids=len)
def test_paths_beyond_the_limits(path: str) -> None:
    with pytest.raises(TooLargeError):
        compile_path(path)


@pytest.mark.sample(default=1)
@pytest.mark.parametrize(
    ("value", "operation"),
    [
        pytest.param(parse_json(b"[" * 40 + b"]" * 40), (get, "$" + "[0,0]" * 39), id="exponentially many matches"),
        pytest.param({"n" * 60_000: [0] * 100}, (types, "$[?" + "@[*] && " * 200 + "@]"), id="long names"),
        pytest.param([{}] * 1000, (merge, "$[*]", dict.fromkeys(map(str, range(10_000)))), id="a patch for each match"),
        pytest.param([[0] * 200], (get, "$[?($[{0}]==$[{0}])]".format("0," * 99 + "0")), id="comparisons"),
    ],
)
def test_the_work_of_an_operation_is_bounded(value: Any, operation: Any) -> None:
    db = open_store(1)
    run(db, put, "$", value)
    with pytest.raises(TooLargeError, match="narrow it"):
        run(db, *operation)


def test_the_documents_of_one_command_share_a_budget() -> None:
    db, path = open_store(1), compile_path("$.*")
    run(db, put, "$", {"n" * 60_000: 0})
    with Documents(db) as documents, pytest.raises(TooLargeError, match="narrow it"):
        [get(documents.open(KEY), path) for _ in range(10_000)]


def test_any_text_is_a_path_or_a_clear_error(shop: Database) -> None:
    random = Random(FIRST_SEED + 1)
    pieces = [*"$@.[]()*?:,'\"\\!<-10 ", "..", "books", "==", "=~", "&&", "[?(", ")]", "\\ud800", "1e999", "null"]
    valid = 0
    for _ in range(sized(3000, 300_000)):
        try:
            run(shop, get, "$" + "".join(random.choices(pieces, k=random.randrange(1, 7))))
            valid += 1
        except JsonError as error:
            assert str(error).startswith("invalid JSON")
    assert valid > 100


@pytest.mark.parametrize("options", [{}, WITHOUT_RUNS])
def test_the_items_of_a_long_array_are_found_by_rank(options: dict[str, int]) -> None:
    db, random, items = open_store(1, **options), Random(FIRST_SEED + 1), [*range(600)]
    run(db, put, "$", {"a": [0] * 100, "items": items, "z": [0] * 100})
    for step in range(60):
        at = random.randrange(-len(items), len(items))
        assert run(db, get, f"$.items[{at}]") == [items[at]]
        if step % 2:
            assert run(db, pop, "$.items", at) == [[items.pop(at)]]
        else:
            items[at:at] = [-step, [step]]
            assert run(db, insert, "$.items", at, [-step, [step]]) == [len(items)]
    assert run(db, get, f"$.items[{len(items)},{-len(items) - 1}]") == items[:1]
    for bounds in ("300:320", "-5:", "550:40:-7", "::250"):
        assert run(db, get, f"$.items[{bounds}]") == eval(f"items[{bounds}]")
    assert run(db, trim, "$.items", 5, -200) == [len(items) - 204]
    assert run(db, array_lengths, "$.*") == [100, len(items) - 204, 100]
    assert shown(db)["items"] == items[5:-199]
    assert db.verify().ok
