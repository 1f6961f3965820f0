"""Decides whether commands that a lost home may have run have left a write behind."""

import re
from typing import Final

from everwrite.replica.repair.exchange import contexts
from everwrite.replica.store import Store
from everwrite.server.commands.handlers.command_table import TABLE

__all__ = ["left_no_write"]

# Commands that can write keys which they do not name. A transaction's commands are searched as part of its text.
_NAMES: Final = [
    row.name.encode() for row in TABLE if row.writes and not row.commands_at and ("routed" in row.flags or not row.keys)
]
_WRITES_FURTHER_KEYS: Final = re.compile(rb"(?i)\r\n(%s)\r\n" % b"|".join(map(re.escape, [*_NAMES, b"copy"])))


def left_no_write(store: Store, requests: bytes, keys: list[bytes], origin: int, since: int) -> bool:
    """Whether `requests`, which name `keys`, have made none of the store's writes of `origin` after `since`."""
    if _WRITES_FURTHER_KEYS.search(requests):
        return False
    return all(context.get(origin, 0) <= since for context in contexts(store, keys))
