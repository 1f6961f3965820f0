"""SWAPDB."""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from everwrite.bindings import access
from everwrite.crdt.database_keys import DATABASES
from everwrite.server.commands.resp.arguments import OK, CommandError, integer

if TYPE_CHECKING:
    from everwrite.server.commands.handlers.store_calls import StoreCall

__all__ = ["swapdb"]

SWAPPED_KEYS_MAX: Final = 10_000
SPARE_STEM_BYTES: Final = 65_000  # leaves room for a suffix


@contextmanager
def _selected(call: StoreCall, database: int) -> Iterator[None]:
    before, call.database = call.database, database
    try:
        yield
    finally:
        call.database = before


def _exchange(call: StoreCall, names: list[bytes], first: int, second: int) -> None:
    """Swap the keys that both databases have."""
    suffix = b"\0ew.swap\0" + random.randbytes(16)
    first_id, second_id = call.database_id(first), call.database_id(second)
    first_word, second_word = b"%d" % first, b"%d" % second
    with _selected(call, second_id):
        for name in names:
            # In the key's own bucket, because the copy is logged and a residency rule must cover it.
            spare = name[:SPARE_STEM_BYTES] + suffix
            call.run(b"copy", name, spare)
            call.run(b"del", name)
            call.database = first_id
            call.run(b"move", name, second_word)
            call.database = second_id
            call.run(b"copy", spare, name, b"db", first_word)
            call.run(b"del", spare)


def _database_number(arg: bytes, which: str) -> int:
    error = f"ERR invalid {which} DB index"
    if not -(1 << 31) <= (number := integer(arg, error)) < 1 << 31:
        raise CommandError(error)
    return number


def swapdb(call: StoreCall) -> object:
    """SWAPDB index1 index2. The database is part of a stored key, so every key has to be moved."""
    pair = first, second = _database_number(call.args[1], "first"), _database_number(call.args[2], "second")
    if not all(0 <= number < DATABASES for number in pair):
        raise CommandError("ERR DB index is out of range")
    if first == second:
        return OK
    counts = access.database_key_counts(call.store)
    if call.sharded or counts[first] + counts[second] > SWAPPED_KEYS_MAX:
        raise CommandError(
            f"ERR SWAPDB moves every key in one atomic step, so it needs a region with one replica set and at most "
            f"{SWAPPED_KEYS_MAX} keys in the two databases; nothing was done"
        )
    names: dict[int, set[bytes]] = {}
    for number in pair:
        with _selected(call, call.database_id(number)):
            names[number] = set(call.run("keys", "*"))
    written = []
    for number in pair:
        with _selected(call, call.database_id(number)):
            written += [call.stored(name) for name in names[first] | names[second]]
    if written and call.host is not None and (home := call.host.home_table.home_of_all(written)) is not None:
        raise CommandError(f"CROSSSLOT SWAPDB would write keys whose home is {home}; nothing was done: run it there")
    try:
        # COPY and MOVE do nothing if the source is missing, or has expired since it was listed.
        for source, target in pair, pair[::-1]:
            with _selected(call, call.database_id(source)):
                for name in sorted(names[source] - names[target]):
                    call.run(b"move", name, b"%d" % target)
        _exchange(call, sorted(names[first] & names[second]), first, second)
    except CommandError:
        call.abort()
        raise
    return OK
