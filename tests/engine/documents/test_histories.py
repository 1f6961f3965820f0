"""Random histories of one document in three stores, against plain Python values and the reference model."""

from __future__ import annotations

from copy import deepcopy
from random import Random
from typing import Any

import pytest

from everwrite.api.database import Database
from everwrite.bindings.discarded import take_notes
from everwrite.documents import operations
from everwrite.documents.paths import compile_path
from everwrite.types.json.json_access import Documents, read_text
from everwrite.types.json.json_text import parse_json
from everwrite.types.json.json_view import location_of
from tests.reference import json_model
from tests.reference.json_model import ABSENT, Node, Replica
from tests.support.documents import KEY, WITHOUT_RUNS, run, shown
from tests.support.native import copy_key, keep_notes
from tests.support.sampling import seed_range, seeds
from tests.support.stores import (
    assert_join_laws,
    exchange,
    hide_ended_lifetimes,
    join_state,
    open_store,
    send_changes,
    stream_changes,
)

START_MS = 1_700_000_000_000
Steps = tuple[Any, ...]


def path_of(steps: Steps) -> str:
    return "$" + "".join(f"[{step!r}]" for step in steps)


class History:
    """Checks each edit against the same edit of a Python value, and each store against the model, if there is one."""

    def __init__(
        self, seed: int, *, modelled: bool, long_array: int = 0, runs: bool = True, causal: bool = False
    ) -> None:
        self.causal = causal
        self.random, self.now_ms, self.long_array = Random(seed), START_MS, long_array
        options = {} if runs else WITHOUT_RUNS
        self.notes: list[Any] = []
        self.stores = [open_store(number, now_ms=START_MS, **options) for number in (1, 2, 3)]
        self.models = [Replica() for _ in self.stores] if modelled else []
        for store in self.stores:
            keep_notes(store)
            store.enable_lifetime_records()

    def value(self, depth: int = 2) -> Any:
        draw, count = self.random.random(), self.random.randrange(4)
        if depth and self.long_array and self.random.random() < 0.15 * depth:
            return [*range(self.long_array)]
        if depth and draw < 0.4:
            return {name: self.value(depth - 1) for name in self.random.sample("abc", count)}
        if depth and draw < 0.7:
            return [self.value(depth - 1) for _ in range(count)]
        return self.random.choice((count, count, count + 0.25, f"text {count}", True, None))

    def edit(self, at: int) -> None:
        db, random = self.stores[at], self.random
        if db.kind(KEY) not in ("none", "json"):
            db.delete(KEY)
        # `holder[last]` is the chosen value within a copy of the document.
        top = holder = [shown(db, absent=ABSENT)]
        last: Any = 0
        steps: Steps = ()
        while isinstance(holder[last], dict | list) and holder[last] and random.random() < (0.65 if steps else 0.9):
            holder = holder[last]
            last = random.choice([*holder] if isinstance(holder, dict) else range(len(holder)))
            if len(holder) > 50 and random.random() < 0.7:
                last = random.choice((0, 1, len(holder) - 3, len(holder) - 1))  # or edits would rarely meet
            steps += (last,)
        old, new, draw = holder[last], self.value(), random.random()
        node = self.models[at].root if self.models else None
        for step in steps if node else ():
            node = node.child(step)
        if type(old) in (int, float) and draw < 0.6:
            amount = random.choice((1, -1, 5, 0.5))
            holder[last] += amount
            assert run(db, operations.increment, path_of(steps), amount) == [holder[last]]
            if node:
                self.models[at].increment(self.dot(at), node.location, amount)
        elif isinstance(old, list) and draw < 0.7:
            index, values = random.randint(0, len(old)), [new, self.value(0)][: random.randint(1, 2)]
            old[index:index] = values
            assert run(db, operations.insert, path_of(steps), index, values) == [len(old)]
            self.record_items(at, node, steps, dict(enumerate(values, index)))
        elif isinstance(old, dict) and draw < 0.7 and (name := random.choice("abcd")) not in old:
            old[name] = new
            assert run(db, operations.put, path_of((*steps, name)), new)
            if node:
                self.models[at].write(self.dot(at), (*node.location, name), new)
        elif old is not ABSENT and random.random() < (0.4 if steps else 0.1):
            del holder[last]
            assert run(db, operations.delete, path_of(steps)) == 1
            if len(steps) == 1 and not holder:
                top, node = [], node and self.models[at].root
            if node:
                self.models[at].remove(node.location)
        else:
            holder[last] = new
            assert run(db, operations.put, path_of(steps), new)
            if self.models:
                self.models[at].write(self.dot(at), node.location if node else (), new)
        assert shown(db, absent=ABSENT) == (top[0] if top else ABSENT)

    def dot(self, at: int) -> tuple[int, int]:
        return self.stores[at].last_timestamp, self.stores[at].origin

    def record_items(self, at: int, array: Node | None, steps: Steps, values: dict[int, Any]) -> None:
        """The model takes the positions from the engine; tests/engine/crdt/test_positions.py checks those."""
        for index, value in values.items() if array else ():
            with Documents(self.stores[at]) as documents:
                (item,) = compile_path(path_of((*steps, index))).query.find(documents.open(KEY))
            position = bytes.fromhex(parse_json(location_of(item.name))[-1]["position"])
            self.models[at].write(self.dot(at), (*array.location, position), value)

    def deliver(self, sender: int, receiver: int) -> None:
        source, target, draw = self.stores[sender], self.stores[receiver], self.random.random()
        if draw < 0.4 and not self.causal:
            stream_changes(source, target)  # without the updates of the third store on which they depend
        elif draw < 0.7:
            join_state(source, target, KEY)
        if draw >= 0.7 or self.models or self.causal:
            send_changes(source, target)
        if self.models:
            self.models[receiver].join(self.models[sender])

    def collect(self, at: int) -> None:
        for sender in range(3):
            self.stores[sender].report()
            if sender != at:
                send_changes(self.stores[sender], self.stores[at])
                if self.models:
                    self.models[at].join(self.models[sender])
        self.stores[at].collect([store.store_id for store in self.stores])
        self.stores[at].compact(keep_log=True)

    def disturb(self, db: Database) -> None:
        """Do what the model does not have."""
        match self.random.randrange(6):
            case 0 | 1:
                db.expire(KEY, self.random.choice((0.02, 0.05, 1000)))
            case 2:
                db.reap_expired()
            case 3:
                db.run_repairs()
            case 4 if db.kind(KEY) == "none":
                db.map(KEY).increment(b"field")
            case _:
                run(db, operations.put, "$", self.value(), key=b"source")
                copy_key(db, b"source", KEY)

    def play(self, count: int) -> None:
        for _ in range(count):
            self.now_ms += self.random.choice((0, 5))
            for store in self.stores:
                store.set_time(self.now_ms)
                hide_ended_lifetimes(store)
            (at, other), draw = self.random.sample(range(3), 2), self.random.random()
            if draw < 0.55:
                self.edit(at)
            elif draw < 0.85:
                self.deliver(other, at)
            elif draw < 0.92:
                self.collect(at)
            elif draw < 0.95 or self.models:
                self.stores[at].free_deleted(self.random.choice((10, 5000)))
            else:
                self.disturb(self.stores[at])
            self.check(at)

    def check(self, at: int) -> None:
        db = self.stores[at]
        if self.models:
            assert shown(db, absent=ABSENT) == self.models[at].value
        if db.kind(KEY) == "json":
            # Walking the children, counting them and reading whole levels are three ways that must agree.
            everything = [shown(db), *run(db, operations.get, "$..*")]
            lengths = [*run(db, operations.array_lengths, "$"), *run(db, operations.array_lengths, "$..*")]
            assert lengths == [len(each) if isinstance(each, list) else None for each in everything]
        for note in take_notes(db)[0]:
            assert note.kind != "json" or note.content is not None
            self.notes.append((note.rule, note.content))

    def converge(self) -> None:
        for _ in range(3):
            exchange(*self.stores)
            for store in self.stores:
                store.run_repairs()
        for at, model in enumerate(self.models):
            for other in self.models:
                model.join(other)
            self.check(at)
        assert len({(store.kind(KEY), text_of(store)) for store in self.stores}) == 1
        for store in self.stores:
            assert store.verify().ok


def text_of(db: Database) -> bytes | None:
    return read_text(db, KEY) if db.kind(KEY) == "json" else None


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("seed", seeds(600, 6))
def test_stores_show_what_the_model_shows(seed: int) -> None:
    history = History(seed, modelled=True)
    history.play(80)
    history.converge()


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("seed", seeds(600, 6))
def test_stores_converge_with_expiry_other_types_and_missing_dependencies(seed: int) -> None:
    history = History(seed, modelled=False)
    history.play(80)
    history.converge()


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(200, 2))
def test_runs_show_and_journal_what_single_items_do(seed: int) -> None:
    """Delivery is causal, since an increment that overtakes its run pulls the state, and so shows more for a time."""
    length = 258 if seed % 4 == 3 else 64
    twins = [History(seed, modelled=False, long_array=length, runs=runs, causal=True) for runs in (True, False)]
    for _ in range(60):
        for history in twins:
            history.play(1)
        assert [*map(text_of, twins[0].stores)] == [*map(text_of, twins[1].stores)]
        assert twins[0].notes == twins[1].notes
    for history in twins:
        history.converge()
    assert text_of(twins[0].stores[0]) == text_of(twins[1].stores[0])


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(150, 1))
@pytest.mark.parametrize("modelled", [True, False])
def test_documents_with_runs(seed: int, modelled: bool) -> None:
    history = History(seed, modelled=modelled, long_array=258 if seed % 4 == 3 else 64)
    history.play(60)
    history.converge()


@pytest.mark.soak
@pytest.mark.parametrize("seed", seed_range(20))
@pytest.mark.parametrize("modelled", [True, False])
def test_documents_with_a_rank_index_and_deferred_clears(seed: int, modelled: bool) -> None:
    history = History(seed, modelled=modelled, long_array=(150, 1100)[seed % 2], runs=seed % 4 > 1)
    history.play(50)
    history.converge()


@pytest.mark.parametrize("seed", seeds(200, 3))
@pytest.mark.parametrize("long_array", [0, 64])
def test_join_is_commutative_associative_and_idempotent(seed: int, long_array: int) -> None:
    history = History(seed, modelled=True, long_array=long_array)
    history.edit(0)
    for at in (1, 2):
        history.deliver(0, at)
    for _ in range(14):
        history.edit(at := history.random.randrange(3))
        if history.random.random() < 0.2:
            history.deliver(at, (at + 1) % 3)
    joined = deepcopy(history.models[0])
    for model in history.models:
        joined.join(model)
    text = assert_join_laws(history.stores, KEY, text_of)
    assert (ABSENT if text is None else parse_json(text)) == joined.value


def test_canary(monkeypatch: pytest.MonkeyPatch) -> None:
    """The histories reach conflicts: a model in which losers hide nothing disagrees."""
    monkeypatch.setattr(json_model, "frozenset", lambda _: frozenset(), raising=False)
    with pytest.raises(AssertionError):
        [History(seed, modelled=True).play(80) for seed in range(6)]
