"""A sample value of every type. A type without one fails tests/engine/types/test_table.py."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from everwrite.api.database import Database
from everwrite.documents import operations
from everwrite.types.streams import stream_access
from tests.support import native
from tests.support.documents import run, shown


class Sample(NamedTuple):
    """`write` adds to a key in a way that depends on a number; `read` gives the value without the content's help."""

    write: Callable[[Database, bytes, int], object]
    read: Callable[[Database, bytes], Any]


def _write_map(db: Database, key: bytes, number: int) -> None:
    db.map(key).set({b"shared": b"%d" % number, b"own %d" % number: b"\xff"})
    db.map(key).increment(b"count", number)


def _write_sorted_set(db: Database, key: bytes, number: int) -> None:
    db.sorted_set(key).update({b"own %d" % number: -0.1 * number})
    db.sorted_set(key).increment(b"shared", 0.5)


def _write_document(db: Database, key: bytes, number: int) -> None:
    run(db, operations.put, "$", {"count": 0, "items": [], "run": [0.5] * 64}, key=key, nx=True)
    run(db, operations.increment, "$.count", number, key=key)
    run(db, operations.increment, "$.run[1]", number, key=key)
    run(db, operations.append, "$.items", [{"own": number}], key=key)


SAMPLES = {
    "string": Sample(lambda db, key, n: db.counter(key).increment(n), lambda db, key: db.get(key)),
    "set": Sample(lambda db, key, n: db.set(key).add(b"", b"%d" % n), lambda db, key: set(db.set(key))),
    "map": Sample(_write_map, lambda db, key: dict(db.map(key))),
    "multi": Sample(lambda db, key, n: db.multi(key).set(b"%d" % n), lambda db, key: set(db.multi(key).values)),
    "flag": Sample(lambda db, key, _: db.flag(key).enable(), lambda db, key: db.flag(key).enabled),
    "max": Sample(lambda db, key, n: db.max(key).update(n), lambda db, key: db.max(key).value),
    "min": Sample(lambda db, key, n: db.min(key).update(-n), lambda db, key: db.min(key).value),
    "hyperloglog": Sample(
        lambda db, key, n: db.hyperloglog(key).add(*(b"%d/%d" % (n, i) for i in range(300))),
        lambda db, key: db.hyperloglog(key).count(),
    ),
    "bloom": Sample(
        lambda db, key, n: db.bloom(key).add(*(b"%d/%d" % (n, i) for i in range(300))),
        lambda db, key: (db.bloom(key).count(), db.bloom(key).contains(*(b"%d/7" % n for n in range(20)))),
    ),
    "bounded counter": Sample(
        lambda db, key, n: db.bounded_counter(key, -5).increment(n),
        lambda db, key: (db.bounded_counter(key).value, db.bounded_counter(key).minimum),
    ),
    "sorted set": Sample(_write_sorted_set, lambda db, key: db.sorted_set(key).range()),
    "sequence": Sample(
        lambda db, key, n: db.sequence(key).extend([b"%d" % n] * 2), lambda db, key: [*db.sequence(key)]
    ),
    "stream": Sample(
        lambda db, key, n: native.stream_add(db, key, [b"field", b"%d" % n]),
        lambda db, key: [*stream_access.entries(db, key)],
    ),
    "json": Sample(_write_document, shown),
}
