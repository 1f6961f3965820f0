"""The JSON commands: RedisJSON's arguments and replies around `everwrite.documents.operations`.

With a JSONPath a command replies with one result for each match. With a legacy path it replies with a single one: a
read with the first, and a write with the last.
"""

from collections.abc import Callable, Sequence
from functools import wraps
from typing import TYPE_CHECKING, Any, Final

from everwrite import errors
from everwrite.documents import operations
from everwrite.documents.paths import Path, compile_path
from everwrite.server.commands.resp.arguments import OK, SYNTAX, CommandError, integer, word, wrong_arity
from everwrite.server.commands.types.json.json_replies import Layout, as_number, as_resp, expanded, stored_bytes
from everwrite.types.json.json_access import Documents
from everwrite.types.json.json_text import dump_json, parse_json, parse_json_items

if TYPE_CHECKING:
    from everwrite.server.commands.handlers.store_calls import StoreCall
    from everwrite.types.json.json_edits import JsonDocument

_ROOT: Final = compile_path(".")
_NO_KEY: Final = "ERR could not perform this operation on a key that doesn't exist"
_FLOAT_TYPES: Final = frozenset({"fp16", "bf16", "fp32", "fp64"})
# Before any other word, FORMAT is a legacy path.
_FORMS: Final = frozenset({"string", "expand1", "expand"})
_LAYOUT_BYTES_MAX: Final = 1024


class Request:
    """A JSON command that is running."""

    __slots__ = ("_call", "_documents", "args", "protocol")

    def __init__(self, call: StoreCall, documents: Documents) -> None:
        self._call = call
        self._documents = documents
        self.args = call.args
        self.protocol = call.protocol

    def document(self, at: int = 1) -> JsonDocument:
        """The document of the key at a position, which need not exist."""
        return self._documents.open(self._call.stored(self.args[at]))

    def existing(self) -> JsonDocument:
        """The document of the first key. Raises `CommandError` if there is none."""
        document = self.document()
        if document.root is None:
            raise CommandError(_NO_KEY)
        return document

    def path(self, at: int = 2) -> Path:
        """The path at a position; the legacy root if the command ends before it."""
        try:
            return compile_path(self.args[at].decode()) if at < len(self.args) else _ROOT
        except UnicodeDecodeError:
            raise CommandError("ERR invalid JSON path: it is not UTF-8") from None

    def integers(self, start: int) -> list[int]:
        """The arguments from a position on, as integers."""
        return [integer(each) for each in self.args[start:]]


def _handler(
    *, writes: bool = False, words_max: int = 0
) -> Callable[[Callable[[Request], object]], Callable[[StoreCall], object]]:
    """Make a command's handler. An error undoes the command's own edits, and does not abort a transaction."""

    def decorate(run: Callable[[Request], object]) -> Callable[[StoreCall], object]:
        @wraps(run)
        def handle(call: StoreCall) -> object:
            if 0 < words_max < len(call.args):
                raise wrong_arity(word(call.args[0]))
            try:
                with Documents(call.store, writable=writes) as documents:
                    return run(Request(call, documents))
            except (errors.JsonError, errors.TooLargeError, errors.OverflowError) as error:
                raise CommandError(f"ERR {error}") from None

        return handle

    return decorate


def _missing(path: Path, expected: str = "") -> CommandError:
    return CommandError(f"ERR Path '{path.text[:128]}' does not exist" + (f" or not {expected}" if expected else ""))


def _first(path: Path, results: Sequence[Any], expected: str = "") -> Any:
    """The reply of a read. If a type is `expected`, None is the result for another type."""
    if not path.legacy:
        return results
    if not results or (expected and results[0] is None):
        raise _missing(path, expected)
    return results[0]


def _last(path: Path, results: Sequence[Any], expected: str) -> Any:
    """The reply of a write."""
    return _first(path, [each for each in results if each is not None][-1:], expected) if path.legacy else results


# ---- values of any type ----


@_handler(writes=True)
def put(request: Request) -> object:
    """JSON.SET key path value [NX | XX] [FPHA type]."""
    condition, options = "", map(word, request.args[4:])
    for option in options:
        if option in ("nx", "xx") and not condition:
            condition = option
        elif option != "fpha" or next(options, "") not in _FLOAT_TYPES:
            raise CommandError(SYNTAX)
    path, value = request.path(), parse_json(request.args[3])
    return OK if operations.put(request.document(), path, value, nx=condition == "nx", xx=condition == "xx") else None


@_handler(writes=True)
def put_many(request: Request) -> object:
    """JSON.MSET key path value [key path value ...]."""
    if len(request.args) % 3 != 1:
        raise wrong_arity("json.mset")
    paths = {at: request.path(at + 1) for at in range(1, len(request.args), 3)}
    first = {request.args[at]: at for at in reversed(paths)}
    # Every path is matched against the document as it was before the command.
    earlier = {at: operations.locate(request.document(at), paths[at]) for at in paths if first[request.args[at]] < at}
    for at, path in paths.items():
        document, value = request.document(at), parse_json(request.args[at + 2])
        if not (operations.put_at(document, earlier.get(at, ()), value) or operations.put(document, path, value)):
            raise CommandError(f"ERR Path '{path.text[:128]}' cannot be created: its parent is no object")
    return OK


@_handler(writes=True)
def merge(request: Request) -> object:
    """JSON.MERGE key path patch."""
    return OK if operations.merge(request.document(), request.path(), parse_json(request.args[3])) else None


@_handler()
def get(request: Request) -> object:
    """JSON.GET key [INDENT text] [NEWLINE text] [SPACE text] [NOESCAPE] [FORMAT form] [path ...]."""
    options: dict[str, bytes] = {}
    form = "string"
    paths: list[Path] = []
    positions = iter(range(2, len(request.args)))
    for at in positions:
        option = word(request.args[at][:9])
        if option in Layout._fields:
            if not next(positions, 0):
                raise CommandError(SYNTAX)
            if len(request.args[at + 1]) > _LAYOUT_BYTES_MAX:
                raise CommandError(f"ERR {option.upper()} may have {_LAYOUT_BYTES_MAX} bytes")
            options[option] = request.args[at + 1]
        elif option == "format" and at + 1 < len(request.args) and word(request.args[at + 1][:9]) in _FORMS:
            if request.protocol == 2 and not paths:
                raise CommandError("ERR FORMAT argument is not supported on RESP2")
            form = word(request.args[next(positions)])
        elif option != "noescape":
            paths.append(request.path(at))
    document = request.document()
    if document.root is None:
        return None
    paths = paths or [_ROOT]
    if form != "string" and request.protocol == 3:
        matches = [operations.get(document, path) for path in paths]
        return expanded(matches) if form == "expand" else Layout(**options).scalars_or_texts(matches)
    legacy = all(path.legacy for path in paths)
    found = {path.text: _value(document, path) if legacy else operations.get(document, path) for path in paths}
    return Layout(**options).text(found if len(paths) > 1 else found[paths[0].text])


def _value(document: JsonDocument, path: Path) -> Any:
    """The value of a legacy path."""
    return document.value(_first(path, path.query.find(document)))


@_handler()
def get_many(request: Request) -> object:
    """JSON.MGET key [key ...] path."""
    path = request.path(len(request.args) - 1)

    def text(at: int) -> bytes | None:
        try:
            document = request.document(at)
        except errors.WrongTypeError:
            return None
        values = operations.get(document, path)
        if document.root is None or (path.legacy and not values):
            return None
        return dump_json(_first(path, values))

    return [text(at) for at in range(1, len(request.args) - 1)]


@_handler(writes=True, words_max=3)
def delete(request: Request) -> object:
    """JSON.DEL key [path]."""
    return operations.delete(request.document(), request.path())


@_handler(writes=True, words_max=3)
def clear(request: Request) -> object:
    """JSON.CLEAR key [path]."""
    return operations.clear(request.existing(), request.path())


@_handler(words_max=3)
def type_of(request: Request) -> object:
    """JSON.TYPE key [path]."""
    document, path = request.document(), request.path()
    types = operations.types(document, path)
    reply = None if document.root is None or (path.legacy and not types) else _first(path, types)
    return [reply] if request.protocol == 3 else reply


@_handler(words_max=3)
def resp(request: Request) -> object:
    """JSON.RESP key [path]."""
    document, path = request.document(), request.path()
    return None if document.root is None else _first(path, [*map(as_resp, operations.get(document, path))])


@_handler(words_max=4)
def memory(request: Request) -> object:
    """JSON.DEBUG MEMORY key [path]."""
    document, path = request.document(2), request.path(3)
    if path.legacy and document.root is None:
        return 0
    return _first(path, [*map(stored_bytes, operations.get(document, path))])


# ---- scalars ----


def _numbers(request: Request, operation: Callable[[JsonDocument, Path, float], list[float | None]]) -> object:
    path = request.path()
    results = operation(request.existing(), path, parse_json(request.args[3]))
    return [*map(as_number, results)] if request.protocol == 3 else dump_json(_last(path, results, "a number"))


@_handler(writes=True)
def increment(request: Request) -> object:
    """JSON.NUMINCRBY key path number."""
    return _numbers(request, operations.increment)


@_handler(writes=True)
def multiply(request: Request) -> object:
    """JSON.NUMMULTBY key path number."""
    return _numbers(request, operations.multiply)


@_handler(writes=True, words_max=3)
def toggle(request: Request) -> object:
    """JSON.TOGGLE key [path]."""
    path = request.path()
    results = operations.toggle(request.existing(), path)
    if path.legacy:
        return dump_json(_last(path, results, "a bool"))
    return [None if each is None else int(each) for each in results]


@_handler(writes=True, words_max=4)
def append_text(request: Request) -> object:
    """JSON.STRAPPEND key [path] string."""
    path = request.path() if len(request.args) == 4 else _ROOT
    return _last(path, operations.append_text(request.existing(), path, parse_json(request.args[-1])), "a string")


# ---- lengths and names ----


def _inspect(
    request: Request, operation: Callable[[JsonDocument, Path], Sequence[object]], expected: str, *, optional: bool
) -> object:
    """With a legacy path, the reply is null for a missing key and, if the path is `optional`, for a missing path."""
    path = request.path()
    document = request.document() if path.legacy else request.existing()
    results = operation(document, path)
    if path.legacy and not results and (optional or document.root is None):
        return None
    return _first(path, results, expected)


@_handler(words_max=3)
def text_length(request: Request) -> object:
    """JSON.STRLEN key [path]."""
    return _inspect(request, operations.text_lengths, "a string", optional=False)


@_handler(words_max=3)
def array_length(request: Request) -> object:
    """JSON.ARRLEN key [path]."""
    return _inspect(request, operations.array_lengths, "an array", optional=False)


@_handler(words_max=3)
def object_length(request: Request) -> object:
    """JSON.OBJLEN key [path]."""
    return _inspect(request, operations.object_lengths, "an object", optional=True)


@_handler(words_max=3)
def object_keys(request: Request) -> object:
    """JSON.OBJKEYS key [path]."""
    return _inspect(request, operations.object_keys, "an object", optional=True)


# ---- arrays ----


@_handler(writes=True)
def append(request: Request) -> object:
    """JSON.ARRAPPEND key path value [value ...]."""
    path, values = request.path(), parse_json_items(request.args[3:])
    return _last(path, operations.append(request.existing(), path, values), "an array")


@_handler(writes=True)
def insert(request: Request) -> object:
    """JSON.ARRINSERT key path index value [value ...]."""
    path, index, values = request.path(), integer(request.args[3]), parse_json_items(request.args[4:])
    return _last(path, operations.insert(request.existing(), path, index, values), "an array")


@_handler(writes=True, words_max=4)
def pop(request: Request) -> object:
    """JSON.ARRPOP key [path [index]]."""
    path = request.path()
    results = operations.pop(request.existing(), path, *request.integers(3))
    popped = [_last(path, results, "an array")] if path.legacy else results
    texts = [dump_json(each[0]) if each else None for each in popped]
    return texts[0] if path.legacy else texts


@_handler(writes=True)
def trim(request: Request) -> object:
    """JSON.ARRTRIM key path start stop."""
    path = request.path()
    return _last(path, operations.trim(request.existing(), path, *request.integers(3)), "an array")


@_handler(words_max=6)
def index_of(request: Request) -> object:
    """JSON.ARRINDEX key path value [start [stop]]."""
    path, value = request.path(), parse_json(request.args[3])
    return _first(path, operations.index_of(request.existing(), path, value, *request.integers(4)), "an array")
