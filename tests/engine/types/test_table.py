"""Every type of the table has the operations that its traits call for. test_contents.py covers its content."""

import pytest

from everwrite.types.table import EVENT_NAMES, KIND_NUMBERS, KINDS, TYPE_NAMES, types_with
from tests.support.kinds import SAMPLES
from tests.support.stores import assert_join_laws, exchange, open_store, replayed

KEY = b"key"
pytestmark = pytest.mark.parametrize("kind", TYPE_NAMES)


@pytest.mark.sample(default=3)
def test_concurrent_states_obey_the_laws_of_join(kind):
    stores = [open_store(number) for number in (1, 2, 3)]
    SAMPLES[kind].write(stores[0], KEY, 1)
    exchange(*stores)
    stores[2].delete(KEY)
    for number, db in enumerate(stores, 2):
        SAMPLES[kind].write(db, KEY, number)
    joined = assert_join_laws(stores, KEY, lambda db: SAMPLES[kind].read(db, KEY))
    exchange(*stores)
    assert [SAMPLES[kind].read(db, KEY) for db in stores] == [joined] * 3


def test_a_delete_replicates_and_replays(kind):
    one, two = open_store(1), open_store(2)
    SAMPLES[kind].write(one, KEY, 1)
    exchange(one, two)
    two.delete(KEY)
    exchange(one, two)
    assert [db.kind(KEY) for db in (one, two, replayed(one))] == ["none"] * 3


def test_why_explains_it(kind):
    db = open_store(1)
    SAMPLES[kind].write(db, KEY, 1)
    why = db.why(KEY)
    assert why["type"] == kind
    assert why["rule"]
    assert kind == "string" or why["rule"] == KINDS[KIND_NUMBERS[kind]].rule
    assert ("value" in why) == (kind not in types_with("listed") | types_with("nested"))


def test_the_feed_has_its_value_or_its_elements(kind):
    db = open_store(1)
    feed = db.watch()
    SAMPLES[kind].write(db, KEY, 1)
    last = feed.poll(0)[-1]
    assert (last.key, last.type) == (KEY, EVENT_NAMES[KIND_NUMBERS[kind]])
    assert last.elements or last.value is not None


def test_its_writes_count_in_the_digest(kind):
    one, two = open_store(1), open_store(2)
    for db in one, two:
        SAMPLES[kind].write(db, KEY, 1)
    assert one.digest() != two.digest()
    exchange(one, two)
    assert one.digest() == two.digest()
