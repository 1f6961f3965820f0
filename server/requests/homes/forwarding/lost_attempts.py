"""Decides whether commands that a lost home may have run have left an effect behind."""

from contextlib import suppress
from typing import Final

from everwrite.errors import EverwriteError
from everwrite.replica.repair.exchange import contexts
from everwrite.replica.store import Store
from everwrite.server.commands.handlers.command_table import row_of
from everwrite.server.commands.resp.resp import RespParser

__all__ = ["left_no_effect"]

# The keys are read in one step.
KEYS_MAX: Final = 1000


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
