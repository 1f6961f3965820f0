"""The handlers of SCRIPT and FUNCTION."""

from typing import TYPE_CHECKING, Final

from everwrite.server.commands.rdb import payloads
from everwrite.server.commands.rdb.values import RdbError
from everwrite.server.commands.resp import glob
from everwrite.server.commands.resp.arguments import OK, CommandError, shown, word
from everwrite.server.commands.resp.resp import Raw, Simple, encode
from everwrite.server.commands.scripting.catalog import Library
from everwrite.server.commands.scripting.headers import parse_library
from everwrite.server.commands.scripting.interpreter import interpreter_of
from everwrite.server.commands.scripting.redis_library import FLAG_NAMES

if TYPE_CHECKING:
    from collections.abc import Callable

    from everwrite.server.commands.handlers.store_calls import StoreCall
    from everwrite.server.commands.scripting.catalog import Catalog, Function

__all__ = [
    "function_delete",
    "function_dump",
    "function_flush",
    "function_list",
    "function_load",
    "function_restore",
    "function_stats",
    "script_debug",
    "script_exists",
    "script_flush",
    "script_load",
    "script_show",
]

# How long a cluster client may take from one primary to the next.
REPEAT_MS: Final = 10_000
RESTORED_BYTES_MAX: Final = 64 << 20


def _syntax_error(call: StoreCall) -> CommandError:
    container = word(call.args[0]).upper()
    return CommandError(
        f"ERR unknown subcommand or wrong number of arguments for '{shown(call.args[1])}'. Try {container} HELP."
    )


def _is_flush_mode(options: list[bytes]) -> bool:
    return [option.lower() for option in options] in ([], [b"sync"], [b"async"])


def script_debug(call: StoreCall) -> object:
    """SCRIPT DEBUG YES | SYNC | NO."""
    mode = word(call.args[2])
    if mode in ("yes", "sync"):
        raise CommandError("ERR the Lua debugger is not supported: a paused script would stop the node")
    if mode != "no":
        raise CommandError("ERR Use SCRIPT DEBUG YES/SYNC/NO")
    return OK


def script_load(call: StoreCall) -> object:
    """SCRIPT LOAD script."""
    interpreter = interpreter_of(call)
    interpreter.check_script(call.args[2])
    return interpreter.catalog.load_script(call.args[2])


def script_exists(call: StoreCall) -> object:
    """SCRIPT EXISTS sha [sha ...]."""
    catalog = interpreter_of(call).catalog
    return [int(catalog.script(sha.lower()) is not None) for sha in call.args[2:]]


def script_show(call: StoreCall) -> object:
    """SCRIPT SHOW sha."""
    if (body := interpreter_of(call).catalog.script(call.args[2].lower())) is None:
        raise CommandError("NOSCRIPT No matching script.")
    return body


def script_flush(call: StoreCall) -> object:
    """SCRIPT FLUSH [ASYNC | SYNC]."""
    if not _is_flush_mode(call.args[2:]):
        raise CommandError("ERR SCRIPT FLUSH only support SYNC|ASYNC option")
    interpreter_of(call).catalog.flush_scripts()
    return OK


def _may_repeat(call: StoreCall, name: bytes) -> bool:
    """Whether the last change of a library may come again, as a cluster client sends it to every primary."""
    several_primaries = call.sharded and call.store.placement.slots
    return several_primaries and interpreter_of(call).catalog.changed_within(name, REPEAT_MS)


def _is_repeated(call: StoreCall, name: bytes, code: bytes) -> bool:
    """Whether a library was just stored through another primary."""
    present = interpreter_of(call).catalog.library(name)
    return present is not None and present.code == code and _may_repeat(call, name)


def _compile(call: StoreCall, code: bytes, is_taken: Callable[[bytes], object]) -> Library:
    """Make a library of its code, unless its name `is_taken`."""
    name, source = parse_library(code)
    if is_taken(name):
        raise CommandError(f"ERR Library '{shown(name)}' already exists")
    library = Library(name, code, interpreter_of(call).functions_of(source))
    if not library.functions:
        raise CommandError("ERR No functions registered")
    return library


def _check_functions(new: dict[bytes, Library], present: Catalog | None) -> None:
    """Refuse `new` libraries if they repeat a function, or have one of a library that they do not replace."""
    taken = set[bytes]()
    for function in (each for library in new.values() for each in library.functions):
        if (name := function.name.lower()) in taken or (present and present.owners_of(name) - new.keys()):
            raise CommandError(f"ERR Function {shown(function.name)} already exists")
        taken.add(name)


def function_load(call: StoreCall) -> object:
    """FUNCTION LOAD [REPLACE] code."""
    *options, code = call.args[2:]
    for option in options:
        if option.lower() != b"replace":
            raise CommandError(f"ERR Unknown option given: {shown(option)}")
    catalog = interpreter_of(call).catalog
    library = _compile(call, code, lambda x: not options and catalog.library(x) and not _is_repeated(call, x, code))
    _check_functions({library.name: library}, catalog)
    catalog.put_library(library)
    return library.name


def function_delete(call: StoreCall) -> object:
    """FUNCTION DELETE library."""
    catalog = interpreter_of(call).catalog
    if not catalog.library(call.args[2]) and not _may_repeat(call, call.args[2]):
        raise CommandError("ERR Library not found")
    catalog.remove_library(call.args[2])
    return OK


def function_flush(call: StoreCall) -> object:
    """FUNCTION FLUSH [ASYNC | SYNC]."""
    if len(call.args) > 3:
        raise _syntax_error(call)
    if not _is_flush_mode(call.args[2:]):
        raise CommandError("ERR FUNCTION FLUSH only supports SYNC|ASYNC option")
    catalog = interpreter_of(call).catalog
    for name in catalog.libraries():
        catalog.remove_library(name)
    return OK


def function_dump(call: StoreCall) -> object:
    """FUNCTION DUMP."""
    return payloads.dump_libraries(library.code for library in interpreter_of(call).catalog.libraries().values())


def function_restore(call: StoreCall) -> object:
    """FUNCTION RESTORE payload [FLUSH | APPEND | REPLACE]."""
    if len(call.args) > 4:
        raise _syntax_error(call)
    policy = word(call.args[3]) if len(call.args) == 4 else "append"
    if policy not in ("flush", "append", "replace"):
        raise CommandError("ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.")
    try:
        codes = payloads.load_libraries(call.args[2], RESTORED_BYTES_MAX)
    except payloads.BadFooter:
        raise CommandError("ERR DUMP payload version or checksum are wrong") from None
    except RdbError as error:
        raise CommandError(f"ERR {error}") from None
    restored: dict[bytes, Library] = {}
    for code in codes:
        library = _compile(call, code, restored.get)
        restored[library.name] = library
    catalog = interpreter_of(call).catalog
    for name, library in sorted(restored.items()) if policy == "append" else ():
        if catalog.library(name) and not _is_repeated(call, name, library.code):
            raise CommandError(f"ERR Library {shown(name)} already exists")
    _check_functions(restored, None if policy == "flush" else catalog)
    for name in catalog.libraries().keys() - restored.keys() if policy == "flush" else ():
        catalog.remove_library(name)
    for library in restored.values():
        catalog.put_library(library)
    return OK


def _describe(function: Function, protocol: int) -> dict[str, object]:
    flags = encode([Simple(name) for bit, name in enumerate(FLAG_NAMES) if function.flags >> bit & 1])
    # A set in RESP3, in a fixed order.
    ordered = Raw(b"~" + flags[1:] if protocol == 3 else flags)
    return {"name": function.name, "description": function.description, "flags": ordered}


def function_list(call: StoreCall) -> object:
    """FUNCTION LIST [LIBRARYNAME pattern] [WITHCODE]."""
    pattern, with_code = None, False
    options = iter(call.args[2:])
    for option in options:
        if option.lower() == b"withcode" and not with_code:
            with_code = True
        elif option.lower() == b"libraryname" and pattern is None:
            pattern = next(options, None)
            if pattern is None:
                raise CommandError("ERR library name argument was not given")
        else:
            raise CommandError(f"ERR Unknown argument {shown(option)}")
    return [
        {
            "library_name": library.name,
            "engine": "LUA",
            "functions": [_describe(function, call.protocol) for function in library.functions],
            **({"library_code": library.code} if with_code else {}),
        }
        for library in interpreter_of(call).catalog.libraries().values()
        if pattern is None or glob.matches(pattern.lower(), library.name.lower())
    ]


def function_stats(call: StoreCall) -> object:
    """FUNCTION STATS."""
    libraries = interpreter_of(call).catalog.libraries().values()
    counts = {"libraries_count": len(libraries), "functions_count": sum(len(each.functions) for each in libraries)}
    return {"running_script": None, "engines": {"LUA": counts}}
