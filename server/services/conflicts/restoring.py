"""Writes the loser of a conflict again, as an ordinary write."""

from collections.abc import Awaitable, Callable
from typing import Any, Final

import msgspec

from everwrite.bindings.discarded import VOID_RULES
from everwrite.errors import ConfigError
from everwrite.server.services.conflicts.journal import Conflict
from everwrite.types.table import types_with

__all__ = ["restore"]

_ABSENT: Final = -2  # in reply to PEXPIRETIME


async def restore(conflict: Conflict, run: Callable[..., Awaitable[Any]], now_ms: int) -> bool:
    """Returns False, and writes nothing, if the loser has expired. Raises `ConfigError` if it was not kept.

    `run(WORD...)` runs a command on stored keys, and returns its reply.
    """
    key, replaces = conflict.key, conflict.rule in ("replace", *VOID_RULES)
    not_kept = ConfigError(f"the value of {conflict.id} was too large to be kept")
    is_path = conflict.kind in types_with("nested") and conflict.rule == "lww"
    # A collection that another type hides may still be in the key.
    if conflict.left_out and (replaces or is_path or conflict.kind == "string"):
        raise not_kept
    expiry_ms = _restored_expiry(conflict, await run(b"PEXPIRETIME", key))
    if 0 < expiry_ms <= now_ms:
        return False
    if conflict.kind != "string":
        content = msgspec.msgpack.encode(conflict.content or ())
        if not await run(b"EW.REINSTATE", key, conflict.kind.encode(), content, *[b"REPLACE"] * replaces):
            raise not_kept
        if expiry_ms:
            await run(b"PEXPIREAT", key, b"%d" % expiry_ms)
        for field, at_ms in conflict.field_expiries_ms:
            await run(b"HPEXPIREAT", key, b"%d" % at_ms, b"FIELDS", b"1", field)
    elif conflict.loser_value is None:
        await run(b"DEL", key)
    else:
        await run(b"SET", key, conflict.loser_value, *((b"PXAT", b"%d" % expiry_ms) if expiry_ms else ()))
    return True


def _restored_expiry(conflict: Conflict, current_ms: int) -> int:
    """The key's expiry time after a restore, or 0. `current_ms` is the reply to PEXPIRETIME."""
    own_ms = conflict.expiry_ms or 0
    if conflict.rule in VOID_RULES or current_ms == _ABSENT:
        return own_ms
    is_whole = conflict.kind == "string" or conflict.rule in ("replace", "type")
    # A loser that has no TTL may have got one by a later command, which the journal does not see.
    return own_ms if is_whole and own_ms else max(current_ms, 0)
