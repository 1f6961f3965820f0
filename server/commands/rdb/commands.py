"""Divides the items of a write among Redis commands."""

from collections.abc import Sequence
from typing import Final

__all__ = ["Command", "in_parts", "with_items"]

Command = tuple[bytes | float, ...]

# A command holds the store's lock, and ElastiCache Serverless refuses one with 4,000 arguments.
_ITEMS_MAX: Final = 1024
_BYTES_MAX: Final = 1 << 20


def with_items(head: Command, items: Sequence[bytes]) -> list[Command]:
    """Commands that begin with `head`, and share out `items`; none without items."""
    return [(*head, *items[at : at + _ITEMS_MAX]) for at in range(0, len(items), _ITEMS_MAX)]


def in_parts(name: bytes, key: bytes, labels: Sequence[bytes | float], items: list[bytes]) -> list[Command]:
    """One or more commands with `items`, each behind its field or score if there are `labels`."""
    if len(items) > _ITEMS_MAX:
        size = _ITEMS_MAX
    elif len(items) > 1 and sum(map(len, items)) > _BYTES_MAX:
        size = len(items) // 2
    elif labels:
        words: list[bytes | float] = [*labels, *items]
        words[::2], words[1::2] = labels, items
        return [(name, key, *words)]
    else:
        return [(name, key, *items)]
    parts = (slice(at, at + size) for at in range(0, len(items), size))
    return [each for part in parts for each in in_parts(name, key, labels[part], items[part])]
