"""The operations of a JSON document."""

import json
from collections.abc import Callable
from typing import Any

from everwrite.api.declarations import accessor, read, write
from everwrite.api.views import View
from everwrite.bindings.postponed_writes import await_room
from everwrite.documents import operations
from everwrite.documents.paths import compile_path
from everwrite.errors import JsonError, ReadOnlyError
from everwrite.types.json.coding import (
    Condition,
    Index,
    Number,
    Path,
    Text,
    Value,
    each_match,
    matches,
    names,
    path_text,
    set_options,
)
from everwrite.types.json.json_access import Documents
from everwrite.util.integers import array_index

OTHER_COMMANDS = {"read": "json.mget... json.strlen json.objlen", "once": "json.clear"}


@accessor("json", "The JSON document at `key`; `set('$', value)` creates it.", lazy=True)
class Document(View):
    """A JSON document of dict, list, str, int, float, bool and None. Concurrent edits of different paths merge.

    A `path` is a JSONPath such as `$.items[0]`, and the `$.` may be left out. It can match several values, so most
    methods return a list with one result for each match, which is None if the match has another type than the method
    needs. Each method is atomic, and keeps the key's TTL.

    Every method raises `JsonError` for an invalid path, `TooLargeError` beyond the limits of a document, and
    `WrongTypeError` if the key holds another type. Only `get`, `find`, `types`, `set`, `merge`, `delete` and `clear`
    accept a key that does not exist; the others raise `JsonError`.

    >>> import tempfile, everwrite
    >>> db = everwrite.open(tempfile.mkdtemp(), "os")
    >>> user = db.json(b"user:1")
    >>> user.set("$", {"name": "Ada", "visits": 0, "tags": []})
    True
    >>> user.increment("$.visits"), user.append("$.tags", "admin", "beta")
    ([1], [2])
    >>> user.get("$.name"), user.find("$.tags[*]")
    ('Ada', ['admin', 'beta'])
    >>> db.close()
    """

    @read("JSON.GET path", reply=lambda reply, default: next(iter(matches(reply)), default))
    def get(self, path: Path = "$", default: Any = None) -> Any:
        """The value of the first match; `default` if there is none."""
        with Documents(self._store) as documents:
            document = documents.open(self.key)
            nodes = compile_path(path_text(path)).query.find(document)
            return document.value(nodes[0]) if nodes else default

    @read("JSON.GET path", reply=matches)
    def find(self, path: Path) -> list[Any]:
        """The values of all matches."""
        return self._run(operations.get, path, required=False)

    @read("JSON.TYPE path", reply=lambda reply: names(reply[0]))
    def types(self, path: Path = "$") -> list[str]:
        """The types of the matches: "object", "array", "string", "integer", "number", "boolean" or "null"."""
        return self._run(operations.types, path, required=False)

    @read("JSON.OBJKEYS path", reply=lambda reply: each_match(names, reply))
    def keys(self, path: Path = "$") -> list[list[str] | None]:
        """The member names of objects, in the order in which they were added."""
        return self._run(operations.object_keys, path)

    @read("JSON.ARRLEN path")
    def length(self, path: Path = "$") -> list[int | None]:
        """The lengths of arrays."""
        return self._run(operations.array_lengths, path)

    @read("JSON.ARRINDEX path value")
    def index(self, path: Path, value: Value) -> list[int | None]:
        """The first index of a value in arrays; -1 where there is none."""
        return self._run(operations.index_of, path, value)

    @write("JSON.SET path value *condition")
    def set(self, path: Path, value: Value, *, condition: Condition = None) -> bool:
        """Replace the matches, or create the document or a member of an existing object. Returns whether it wrote.

        `condition`: only if the path is "absent" or "present". Raises `TypeError` for a value that JSON does not have,
        and `JsonError` for NaN, an infinity, or a path that cannot be created.
        """
        options = set_options(condition)
        return self._run(
            operations.put, path, value, writes=True, required=False, nx="NX" in options, xx="XX" in options
        )

    @write("JSON.MERGE path patch")
    def merge(self, path: Path, patch: Value) -> bool:
        """Apply a merge patch (RFC 7396), whose members with None are removed. Returns and raises as `set`."""
        return self._run(operations.merge, path, patch, writes=True, required=False)

    @write("JSON.DEL path")
    def delete(self, path: Path) -> int:
        """Remove the matches, and return their number. Removing `$` or its last child deletes the key."""
        return self._run(operations.delete, path, writes=True, required=False)

    @write("JSON.NUMINCRBY path amount")
    def increment(self, path: Path, amount: Number = 1) -> list[float | None]:
        """Add to numbers, and return the results. Concurrent increments add up. Raises `OverflowError`."""
        return self._run(operations.increment, path, amount, writes=True)

    @write("JSON.NUMMULTBY path factor")
    def multiply(self, path: Path, factor: Number) -> list[float | None]:
        """Multiply numbers, and return the results. Raises `OverflowError`."""
        return self._run(operations.multiply, path, factor, writes=True)

    @write("JSON.TOGGLE path", reply=lambda reply: each_match(bool, reply))
    def toggle(self, path: Path) -> list[bool | None]:
        """Negate booleans, and return the results."""
        return self._run(operations.toggle, path, writes=True)

    @write("JSON.STRAPPEND path text")
    def append_text(self, path: Path, text: Text) -> list[int | None]:
        """Append to strings, and return their lengths in UTF-8 bytes."""
        return self._run(operations.append_text, path, text, writes=True)

    @write("JSON.ARRAPPEND path *values", empty="JSON.ARRLEN path")
    def append(self, path: Path, *values: Value) -> list[int | None]:
        """Append values to arrays, and return their lengths. Raises as `set`."""
        return self._run(operations.append, path, values, writes=True)

    @write("JSON.ARRINSERT path index *values", empty="JSON.ARRLEN path")
    def insert(self, path: Path, index: Index, *values: Value) -> list[int | None]:
        """Insert values into arrays before `index`, and return their lengths. Raises `JsonError` out of bounds."""
        return self._run(operations.insert, path, array_index(index), values, writes=True)

    @write("JSON.ARRPOP path index", reply=lambda reply: [json.loads(each) for each in reply if each])
    def pop(self, path: Path, index: Index = -1) -> list[Any]:
        """Remove the item nearest to `index` from arrays, and return the items. Other matches add nothing."""
        return [each[0] for each in self._run(operations.pop, path, array_index(index), writes=True) if each]

    @write("JSON.ARRTRIM path start stop")
    def trim(self, path: Path, start: Index, stop: Index) -> list[int | None]:
        """Keep the items of arrays from `start` to `stop`, both included, and return their lengths."""
        return self._run(operations.trim, path, array_index(start), array_index(stop), writes=True)

    def _run[T](
        self,
        operation: Callable[..., T],
        path: str,
        *args: object,
        writes: bool = False,
        required: bool = True,
        **options: bool,
    ) -> T:
        parsed = compile_path(path_text(path))
        while True:
            try:
                with Documents(self._store, writable=writes) as documents:
                    document = documents.open(self.key)
                    if required and document.root is None:
                        raise JsonError("the key does not exist: create the document with set('$', ...)")
                    return operation(document, parsed, *args, **options)
            except ReadOnlyError:
                if not await_room(self._store):
                    raise
