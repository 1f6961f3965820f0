"""DUMP and RESTORE: keys to and from the values of `everwrite.server.commands.rdb`."""

from typing import TYPE_CHECKING, Final

from everwrite.bindings import access
from everwrite.server.commands.handlers.replacing import Replacing
from everwrite.server.commands.rdb import payloads
from everwrite.server.commands.rdb.values import RdbError, TooLarge, Value
from everwrite.server.commands.resp.arguments import OK, SYNTAX, CommandError, integer, word
from everwrite.server.commands.types.form_table import BY_KIND, commands_of
from everwrite.server.commands.types.hyperloglog.form import restore_sketch

if TYPE_CHECKING:
    from everwrite.server.commands.handlers.store_calls import StoreCall

__all__ = ["dump", "restore"]

# The reader counts 64 bytes more for each element.
RESTORED_BYTES_MAX: Final = 128 << 20


def dump(call: StoreCall) -> object:
    """DUMP key."""
    value = _read_value(call, call.args[1])
    return None if value is None else payloads.dump(value)


def restore(call: StoreCall) -> object:
    """RESTORE key ttl payload [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]."""
    key, options = call.args[1], _options(call.args[4:])
    if "replace" not in options and call.run("exists", key):
        raise CommandError("BUSYKEY Target key name already exists.")
    ttl_ms = integer(call.args[2])
    if ttl_ms < 0:
        raise CommandError("ERR Invalid TTL value, must be >= 0")
    try:
        value = payloads.load(call.args[3], RESTORED_BYTES_MAX)
    except payloads.BadFooter:
        raise CommandError("ERR DUMP payload version or checksum are wrong") from None
    except TooLarge as error:
        raise CommandError(f"ERR {error}; nothing was done") from None
    except RdbError:
        raise CommandError("ERR Bad data format") from None
    with Replacing(call, key):
        for words in () if restore_sketch(call, key, value) else commands_of(key, value):
            call.run(*words)
        if ttl_ms:
            call.run("pexpireat" if "absttl" in options else "pexpire", key, ttl_ms)
    return OK


def _options(args: list[bytes]) -> set[str]:
    """The names of the options. IDLETIME and FREQ are checked and have no effect."""
    found: set[str] = set()
    words = iter(args)
    for name in map(word, words):
        if name in ("idletime", "freq") and not found & ({"idletime", "freq"} - {name}):
            argument = next(words, None)
            if argument is None:
                raise CommandError(SYNTAX)
            if name == "idletime" and integer(argument) < 0:
                raise CommandError("ERR Invalid IDLETIME value, must be >= 0")
            if name == "freq" and not 0 <= integer(argument) <= 255:
                raise CommandError("ERR Invalid FREQ value, must be >= 0 and <= 255")
        elif name not in ("replace", "absttl"):
            raise CommandError(SYNTAX)
        found.add(name)
    return found


def _read_value(call: StoreCall, key: bytes) -> Value | None:
    kind = access.kind(call.store, call.stored(key))
    if kind == "none":
        return None
    if kind not in BY_KIND:
        raise CommandError(f"ERR Redis has no format for a {kind}: use COPY, or a backup")
    try:
        value: Value | None = BY_KIND[kind].dump(call, key)
    except RdbError as error:
        raise CommandError(f"ERR {error}") from None
    return value
