"""A document of any size is rewritten in parts."""

import json
import random

import pytest

from everwrite.bindings.contents import add_content, read_content
from everwrite.errors import ProtocolError, TooLargeError
from everwrite.server.commands.handlers.internal import loading
from everwrite.types.content import KeyContent
from everwrite.types.json.json_text import VALUES_MAX
from tests.support.native import copy_key
from tests.support.sampling import seeds
from tests.support.stores import exchange, open_store

KEY = b"k"


def random_value(draw, depth):
    count = draw.randrange(6)
    match draw.randrange(2 if depth == 4 else 0, 4 if depth else 2):
        case 2:
            return [random_value(draw, depth - 1) for _ in range(count)]
        case 3:
            return {name: random_value(draw, depth - 1) for name in draw.sample(["append", *"zyx\xe90"], count)}
        case _:
            return draw.choice([None, True, -1, 0.5, "text" * draw.randrange(50)])


def parts_of(value, children_max, bytes_max):
    with open_store(2) as db, pytest.MonkeyPatch.context() as patch:
        patch.setattr(loading, "PAYLOAD_ELEMENTS", children_max)
        patch.setattr(loading, "PAYLOAD_BYTES", bytes_max)
        add_content(db, KEY, KeyContent("json", [(b"[]", json.dumps(value).encode())], expiry_ms=5 * 10**12))
        return list(loading.content_pages(db, KEY))


@pytest.mark.slow
def test_containers_of_many_pages_keep_their_order():
    value = {str(-number): number for number in range(2500)} | {"a": [*range(20_480)], "b": ["x" * 900_000] * 4}
    with open_store(1) as db:
        for part in parts_of(value, 500, 5000):
            add_content(db, KEY, part)
        assert [*db.json(KEY).get().items()] == [*value.items()]


@pytest.mark.parametrize("seed", seeds(500, 20))
def test_parts_give_the_document_in_its_order_also_when_repeated(seed):
    draw = random.Random(seed)
    value = random_value(draw, 4)
    parts = parts_of(value, draw.randint(1, 4), draw.choice((1, 150, 600)))
    with open_store(1) as db:
        for index, part in enumerate(parts):
            add_content(db, KEY, part)
            if index:
                add_content(db, KEY, parts[draw.randint(1, index)])
        assert json.dumps(db.json(KEY).get()) == json.dumps(value)
        assert read_content(db, KEY).expiry_ms == 5 * 10**12


@pytest.mark.parametrize("value", [list(range(9)), dict.fromkeys("abcdefghi", 0)])
def test_a_part_without_its_predecessor_is_refused(value):
    first, second, third, *_ = parts_of(value, 1, 20)
    with open_store(1) as db:
        with pytest.raises(ProtocolError):
            add_content(db, KEY, second)
        add_content(db, KEY, first)
        with pytest.raises(ProtocolError):
            add_content(db, KEY, third)
        assert db.json(KEY).get() == type(value)()


def test_a_part_with_too_many_values_is_refused():
    with open_store(1) as db, pytest.raises(TooLargeError):
        add_content(db, KEY, KeyContent("json", [(b"[]", b"[" + b"{}," * VALUES_MAX + b"never parsed")]))


def rewritten(db):
    other = open_store(3)
    for part in loading.content_pages(db, KEY):
        assert len(part.elements[0][1]) < 33 << 20
        add_content(other, KEY, part)
    return other


@pytest.mark.soak
def test_a_document_beyond_one_write_is_rewritten_but_not_copied():
    with open_store(1) as db:
        db.json(KEY).set("$", [])
        for letter in "abcde":
            db.json(KEY).append("$", letter * (30 << 20))
        db[b"target"] = b"kept"
        with pytest.raises(TooLargeError):
            copy_key(db, KEY, b"target")
        assert db[b"target"] == b"kept"
        with rewritten(db) as other:
            assert read_content(other, KEY) == read_content(db, KEY)


@pytest.mark.soak
def test_a_merge_beyond_the_limit_of_values_is_rewritten():
    with open_store(1) as one, open_store(2) as two:
        one.json(KEY).set("$", [])
        exchange(one, two)
        for number, db in enumerate((one, two)):
            db.json(KEY).append("$", [number] * (VALUES_MAX * 6 // 10))
        exchange(one, two)
        with rewritten(one) as other:
            assert read_content(other, KEY) == read_content(one, KEY)
