"""Decides whether commands that a lost home may have run have left an effect behind."""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec

from everwrite.api.database import Database
from everwrite.crdt.stability import INCARNATION_BITS
from everwrite.errors import EverwriteError
from everwrite.replica.repair.exchange import contexts
from everwrite.replica.store import Store
from everwrite.server.commands.handlers.command_table import row_of
from everwrite.server.commands.resp.resp import RespParser

__all__ = ["left_no_effect", "log_start", "may_have_started"]

# The keys are read in one step.
KEYS_MAX: Final = 1000


def log_start(store: Database, on_write: Callable[[], object], region: str, stamp_ms: int) -> None:
    """Record that a region's attempt is about to run here. The entry precedes the attempt's writes in the log."""
    if not may_have_started(store, store.origin, region, stamp_ms):
        with suppress(EverwriteError):  # the store then refuses the attempt's writes too
            store.system_set(_entry_name(store.origin, region), msgspec.msgpack.encode(stamp_ms), wait=False)
            on_write()


def may_have_started(store: Database, origin: int, region: str, stamp_ms: int) -> bool:
    """Whether the part of a leader's log that the store has applied can include the writes of a region's attempt."""
    newest = store.system_get(_entry_name(origin, region))
    return stamp_ms <= (0 if newest is None else msgspec.msgpack.decode(newest, type=int))


def _entry_name(origin: int, region: str) -> bytes:
    return b"attempts/%012x/%s" % (origin >> INCARNATION_BITS, region.encode())


def left_no_effect(store: Store, commands: list[list[bytes]], keys: set[bytes], origin: int, since: int) -> bool:
    """Whether `commands`, which name `keys`, have made none of the store's writes of `origin` after `since`."""
    with suppress(EverwriteError):
        if len(keys) <= KEYS_MAX and not any(map(_acts_beyond_keys, commands)):
            return all(context.get(origin, 0) <= since for context in contexts(store, [*keys]))
    return False


def _acts_beyond_keys(words: list[bytes]) -> bool:
    """Whether a command can publish, or write keys that it does not name."""
    if (row := row_of(words)) is None:
        return False
    if row.commands_at:
        return any(map(_acts_beyond_keys, RespParser().feed(b"".join(words[row.commands_at :][:1]))))
    if "wraps" in row.flags:
        return _acts_beyond_keys(words[2:])
    return (
        "may_replicate" in row.flags or row.name == "copy" or (row.writes and ("routed" in row.flags or not row.keys))
    )
