"""The table of the types' forms. A type without one is named and left out by DUMP and by exports."""

from typing import Any, Final

from everwrite.crdt.database_keys import database_prefix
from everwrite.server.commands.rdb import hyperloglog, payloads
from everwrite.server.commands.rdb.commands import Command
from everwrite.server.commands.rdb.foreign_sketches import FOREIGN
from everwrite.server.commands.rdb.values import Entry, Value
from everwrite.server.commands.types.folders import type_modules
from everwrite.server.commands.types.forms import Form
from everwrite.server.commands.types.hyperloglog.form import restore_command
from everwrite.server.commands.types.pages import View
from everwrite.types.table import EVENT_NAMES, KIND_NUMBERS, REDIS_NAMES, TYPE_NAMES

_VIEWS: Final = [
    each()
    for module in type_modules("form.py", "view.py")
    for each in vars(module).values()
    if isinstance(each, type) and issubclass(each, View) and each.__module__ == module.__name__
]
VIEWS: Final = {kind: view for view in _VIEWS for kind in view.kinds}
BY_KIND: Final[dict[str, Form[Any]]] = {kind: view for kind, view in VIEWS.items() if isinstance(view, Form)}
# One for each type of Redis. A form that inherits its name is a variant of another.
BY_NAME: Final = {form.name: form for form in BY_KIND.values() if "name" in vars(type(form))}
TYPES: Final = tuple(BY_NAME.values())
# By a type's name in the feed. An export reads a type without a form as the one that TYPE names, if that has one.
BY_EVENT: Final = {
    EVENT_NAMES[KIND_NUMBERS[kind]]: BY_KIND.get(kind) or BY_NAME.get(REDIS_NAMES[KIND_NUMBERS[kind]].encode())
    for kind in TYPE_NAMES
}
WITHOUT_FORMAT: Final = {REDIS_NAMES[EVENT_NAMES.index(name)].encode() for name, form in BY_EVENT.items() if not form}
_BY_HOLDER: Final = {each.holder: each for each in TYPES}
_EMPTY_STRING: Final = payloads.dump(b"")
_KEY_BYTES: Final = 48


def type_of(value: Value | None) -> Form[Any]:
    """The form of a value. A HyperLogLog is a string, as in Redis, and so is None."""
    return _BY_HOLDER[type(value or b"")]


def why_without_format(kind: str) -> str:
    """Why a key of a type without a form is left out. `kind` is any of the type's names."""
    sketch = FOREIGN.get((REDIS_NAMES[EVENT_NAMES.index(kind)] if kind in EVENT_NAMES else kind).encode())
    return sketch.reason if sketch else f"Redis has no format for a {kind}"


def event_name_of(form: Form[Any]) -> str:
    """The type's name in the feed."""
    return EVENT_NAMES[KIND_NUMBERS[form.kinds[0]]]


def footprint(entry: Entry) -> int:
    """The bytes of a key in database 0 to 15, as MEMORY USAGE will report them."""
    value_bytes = type_of(entry.value).footprint(entry.value or b"")
    return len(database_prefix(entry.database)) + len(entry.key) + _KEY_BYTES + value_bytes


def commands_of(key: bytes, value: Value, expiry_ms: int = 0, *, replace: bool = False) -> list[Command]:
    """The commands that write a value that expires at `expiry_ms` (0: never). `replace`: the key may exist."""
    expiry = b"%d" % expiry_ms
    if isinstance(value, bytes) and hyperloglog.registers_of(value) is not None:
        return [restore_command(key, value, expiry_ms)]
    written = [*type_of(value).write(key, value)]
    if isinstance(value, bytes):
        return [(*written[0], b"PXAT", expiry)] if expiry_ms else written
    # Restoring an expired value clears the key. DEL would count as a winning delete, and so undo a concurrent one.
    clear = (b"RESTORE", key, b"1", _EMPTY_STRING, b"REPLACE", b"ABSTTL")
    return [*[clear] * replace, *written, *[(b"PEXPIREAT", key, expiry)] * bool(expiry_ms)]
