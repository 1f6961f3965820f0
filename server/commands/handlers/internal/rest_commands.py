"""Internal commands behind the HTTP routes that no Redis command expresses."""

import importlib
from collections.abc import Sequence
from contextlib import nullcontext
from typing import TYPE_CHECKING, Annotated, Final

import msgpack
import msgspec

from everwrite.bindings import contents, explain
from everwrite.errors import ProtocolError
from everwrite.server.commands.handlers.replacing import Replacing
from everwrite.server.commands.resp.arguments import SYNTAX, CommandError
from everwrite.server.commands.resp.decoding import error_text
from everwrite.server.commands.resp.resp import Raw
from everwrite.types.content import KeyContent
from everwrite.types.table import types_with

if TYPE_CHECKING:
    from everwrite.server.commands.handlers.store_calls import StoreCall

__all__ = ["batch", "batch_failure", "batch_keys", "explanation", "reinstate"]

# Commands that enclose others, wait, or use keys that they do not name.
_EXCLUDED_FLAGS: Final = frozenset({"routed", "internal", "blocking", "admin"})


def batch_keys(words: Sequence[bytes]) -> list[bytes]:
    """The keys of a command in a batch. Raises ValueError if it cannot be part of one."""
    table = importlib.import_module("everwrite.server.commands.handlers.command_table")  # which imports this module
    row, name = table.row_of(words), words[0][:40].decode(errors="replace")
    if row is None:
        raise ValueError(f"unknown command {name!r}")
    if not row.accepts(len(words)):
        raise ValueError(f"wrong number of arguments for {name!r}")
    keys = [words[position] for position in table.key_positions(words)]
    if not keys or row.run is None or row.encloses or _EXCLUDED_FLAGS.intersection(row.flags):
        raise ValueError(f"{name!r} cannot be part of a batch, which takes non-blocking commands on named keys")
    # With a repeated option such as STORE, the handler may write another key than the ones that are authorized.
    for spec in row.keys:
        if spec.keyword and sum(each.upper() == spec.keyword.encode() for each in words[spec.start :]) > 1:
            raise ValueError(f"{name!r} has the word {spec.keyword} more than once")
    return keys


def batch(call: StoreCall) -> object:
    """EW.BATCH key commands [key ...]: the replies of `commands` (in MessagePack), which use only these keys.

    Unlike in a transaction, the first error rolls all of them back.
    """
    try:
        commands = msgspec.msgpack.decode(call.args[2], type=list[Annotated[list[bytes], msgspec.Meta(min_length=1)]])
        if not {key for words in commands for key in batch_keys(words)} <= {call.args[1], *call.args[3:]}:
            raise ValueError("a key is not declared")
    except (ValueError, msgspec.DecodeError) as error:
        raise CommandError(f"ERR EW.BATCH: {error}") from None
    replies: list[bytes] = []
    used = 0
    for words in commands:
        reply = call.run_raw(words, call.protocol, internal=False)
        if reply.startswith(b"-"):
            call.abort()
            raise CommandError(batch_failure(len(replies), error_text(reply)))
        replies.append(reply)
        used += len(reply)
        if not call.has_room(used, len(replies), commands):
            call.abort()
            raise CommandError("ERR the reply is too large: ask for less at a time")
    return Raw(b"*%d\r\n%s" % (len(replies), b"".join(replies)))


def batch_failure(index: int, error: str) -> str:
    """The error of a batch whose command number `index` (from 0) was answered with `error`."""
    return f"EXECABORT command {index} failed, and nothing was applied: {error}"


def reinstate(call: StoreCall) -> object:
    """EW.REINSTATE key type content [REPLACE]: `Database.reinstate`, with `content` in MessagePack. 1 or 0.

    With REPLACE, the content also replaces the key's elements of that type, unless it is empty. Only then can it be
    that of a bounded counter, because the old rights end.
    """
    if call.args[4:] not in ([], [b"REPLACE"]):
        raise CommandError(SYNTAX)
    try:
        content = msgspec.msgpack.decode(call.args[3], type=list[tuple[bytes, bytes]])
        if call.args[4:] and not content:
            return 0
        with Replacing(call, call.args[1]) if call.args[4:] else nullcontext():
            key, kind = call.stored(call.args[1]), call.args[2].decode()
            if call.args[4:] and kind in types_with("rights"):
                return int(contents.add_content(call.store, key, KeyContent(kind, content)))
            return int(contents.reinstate(call.store, key, kind, content))
    except (ProtocolError, ValueError, msgspec.DecodeError) as error:
        call.abort()
        raise CommandError(f"ERR {error}") from None


def last_writes(call: StoreCall) -> object:
    """EW.WRITTEN key [key ...]: see `explain.last_writes`."""
    return explain.last_writes(call.store, [*map(call.stored, call.args[1:])])


def explanation(call: StoreCall) -> object:
    """EW.EXPLAIN key: `Database.why` in MessagePack. Unlike EW.WHY, it is routed to a node that holds the key."""
    # The parts of a counter may exceed 64 bits.
    return msgpack.packb(explain.why(call.store, call.stored(call.args[1])), default=str)
