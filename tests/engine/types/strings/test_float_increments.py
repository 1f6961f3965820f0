"""Float increments as a CRDT: they add up exactly, in any order, and mix with integer increments and resets."""

import random
from fractions import Fraction

import pytest

import everwrite
from everwrite.errors import NotAnIntegerError, ProtocolError
from tests.support import native
from tests.support.sampling import seeds
from tests.support.stores import assert_join_laws, exchange, join_state, open_store, send_changes

KEY = b"k"
NOW_MS = 1_800_000_000_000


class Number:
    """A string, or a field of a map, in one store."""

    def __init__(self, db, field):
        self.db = db
        self.field = field

    def add(self, amount):
        return native.increment_float(self.db, KEY, self.field, str(amount).encode()).decode()

    def count(self, amount):
        if self.field is None:
            return self.db.counter(KEY).increment(amount)
        return self.db.map(KEY).increment(self.field, amount)

    def set(self, text):
        if self.field is None:
            self.db[KEY] = text.encode()
        else:
            self.db.map(KEY)[self.field] = text.encode()

    def delete(self):
        if self.field is None:
            self.db.delete(KEY)
        else:
            self.db.map(KEY).pop(self.field, None)

    @property
    def text(self):
        value = self.db.get(KEY) if self.field is None else self.db.map(KEY).get(self.field)
        return value and value.decode()


@pytest.fixture(params=[None, b"f"], ids=["string", "field"])
def numbers(request):
    return [Number(open_store(number, now_ms=NOW_MS), request.param) for number in (1, 2, 3)]


def merged(numbers):
    """The text that all replicas show after an exchange."""
    exchange(*(each.db for each in numbers))
    assert len({each.db.digest() for each in numbers}) == 1
    (text,) = {each.text for each in numbers}
    return text


@pytest.mark.parametrize(
    ("base", "amounts", "total"),
    [
        (None, ["0.1", "0.2", "0.3"], "0.6"),
        ("10.5", ["0.1", "0.1", "-0.2"], "10.5"),
        ("5.0e3", ["2.5e2", "0.25", "-0.25"], "5250"),
        ("0.25", ["-0.25", "-0.25", "-0.25"], "-0.5"),
        ("7", ["1e-17", "1e-17", "-7"], "0.00000000000000002"),
        ("0", ["9e18", "9e18", "0.5"], "9223372036854775807"),
        ("0", ["-9e18", "-9e18", "-0.5"], "-9223372036854775808"),
    ],
)
def test_concurrent_increments_add_up(numbers, base, amounts, total):
    if base is not None:
        numbers[0].set(base)
        merged(numbers)
    for each, amount in zip(numbers, amounts, strict=True):
        each.add(amount)
    assert merged(numbers) == total


def test_integer_and_float_increments_mix(numbers):
    a, b, _ = numbers
    a.add("0.5")
    b.count(2)
    assert merged(numbers) == "2.5"
    with pytest.raises(NotAnIntegerError):
        b.count(1)
    assert b.add("0.5") == "3"
    merged(numbers)
    assert (a.count(1), b.count(1)) == (4, 4)
    assert merged(numbers) == "5"


def test_a_write_resets_the_increments_that_it_has_seen(numbers):
    a, b, _ = numbers
    a.add("1.75")
    merged(numbers)
    b.set("100.5")
    a.add("0.5")
    assert merged(numbers) == "101"
    assert a.add("0.75") == "101.75"
    b.delete()
    assert merged(numbers) == "0.75"


def test_text_and_concurrent_increments_show_the_newer(numbers):
    a, b, _ = numbers
    a.add("1.5")
    b.db.set_time(NOW_MS + 1)
    b.set("text")
    assert merged(numbers) == "text"


def test_a_value_beyond_64_bits_is_written_and_counts_again_within_them(numbers):
    a, b, _ = numbers
    assert a.add(2**70) == str(2**70) == merged(numbers)
    assert b.add(-(2**70)) == "0" == merged(numbers)
    a.add("0.5")
    b.add("0.25")
    assert merged(numbers) == "0.75"


def test_increments_end_with_the_lifetime_of_the_key(numbers):
    a, b, c = numbers
    a.add("1.25")
    a.db.expire(KEY, 10)
    merged(numbers)
    b.add("0.5")
    for each in numbers:
        each.db.set_time(NOW_MS + 20_000)
    assert a.add("0.125") == "0.125"
    everwrite.sync(a.db, b.db)
    assert merged(numbers) == "0.125"
    assert c.db.ttl(KEY) is None


def test_an_extension_restores_the_fraction(numbers):
    a, b, _ = numbers
    a.add("1.25")
    a.db.expire(KEY, 10)
    merged(numbers)
    a.db.expire(KEY, 1000)
    for each in numbers:
        each.db.set_time(NOW_MS + 20_000)
    b.add("0.5")
    everwrite.sync(a.db, b.db)
    assert merged(numbers) == "1.75"


def test_a_bucket_with_siblings_counts_from_its_one_value():
    stores = [open_store(number) for number in (1, 2)]
    for db in stores:
        db.set_policies({b"": "siblings"})
    numbers = [Number(db, None) for db in stores]
    numbers[0].set("1.5")
    assert numbers[0].add("0.25") == "1.75" == merged(numbers)
    for each in numbers:
        each.add("0.5")
    assert merged(numbers) == "2.75"


@pytest.mark.parametrize("seed", seeds(200, 4))
def test_random_histories_show_the_increments_that_no_delete_has_seen(numbers, seed):
    draw = random.Random(seed)
    stores = [each.db for each in numbers]
    amounts = []
    seen = [set() for _ in numbers]
    deleted = [set() for _ in numbers]
    for step in range(80):
        one, other = draw.sample(range(3), 2)
        number = numbers[one]
        action = draw.choice(["add"] * 4 + ["count", "delete", "changes", "changes", "state", "collect"])
        if action == "add" or (action == "count" and "." not in (number.text or "")):
            # Multiples of 1/8 are exact in binary, so the oracle needs no rounding.
            amount = draw.randint(-40, 40) / 8 if action == "add" else draw.randint(-5, 5)
            getattr(number, action)(amount)
            seen[one].add(len(amounts))
            amounts.append(Fraction(amount))
        elif action == "delete":
            number.delete()
            deleted[one] |= seen[one]
        elif action in ("changes", "state"):
            send_changes(stores[other], stores[one])
            seen[one] |= seen[other]
            deleted[one] |= deleted[other]
            if action == "state":
                join_state(stores[other], stores[one], KEY)
        elif action == "collect":
            stores[one].report()
            stores[one].collect([1, 2, 3])
            stores[one].compact(keep_log=True)
        live = seen[one] - deleted[one]
        assert (number.text and Fraction(number.text)) == (sum(amounts[i] for i in live) if live else None), step
    assert_join_laws(stores, KEY, lambda db: Number(db, numbers[0].field).text)
    live = set().union(*seen) - set().union(*deleted)
    assert Fraction(merged(numbers) or 0) == sum(amounts[i] for i in live)
    assert all(db.verify().ok for db in stores)


@pytest.mark.parametrize("seed", seeds(200, 3))
def test_states_with_writes_and_inexact_amounts_obey_the_join_laws(numbers, seed):
    draw = random.Random(seed)
    for _ in range(30):
        one, other = draw.sample(numbers, 2)
        action = draw.randrange(6)
        if action == 0:
            one.set(draw.choice(["3", "2.5", "1e2", "1e30"]))
        elif action == 1:
            join_state(other.db, one.db, KEY)
        else:
            assert one.add(draw.uniform(-1000, 1000)) == one.text
    joined = assert_join_laws([each.db for each in numbers], KEY, lambda db: Number(db, numbers[0].field).text)
    assert merged(numbers) == joined


def test_a_fraction_of_one_or_more_is_malformed(numbers):
    a, b, _ = numbers
    a.add("0.5")
    state = a.db.key_state(b"\x02" + KEY)
    half = (5 * 10**16).to_bytes(8, "little")
    assert state.count(half) == 1
    with pytest.raises(ProtocolError):
        b.db.join_states([state.replace(half, (10**17).to_bytes(8, "little"))])
    assert b.text is None
    b.db.join_states([state])
    assert b.text == "0.5"
