"""The embedded view of a JSON document."""

from collections.abc import Callable
from typing import Any, ClassVar, Literal

from everwrite.api.views import View
from everwrite.bindings.postponed_writes import await_room
from everwrite.documents import operations
from everwrite.documents.paths import compile_path
from everwrite.errors import JsonError, ReadOnlyError
from everwrite.types.json.json_access import Documents
from everwrite.util.integers import array_index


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

    WRITES: ClassVar[tuple[str, ...]] = (
        "set", "merge", "delete", "increment", "multiply", "toggle", "append_text", "append", "insert", "pop", "trim",
        "clear",
    )  # fmt: skip

    def get(self, path: str = "$", default: Any = None) -> Any:
        """The value of the first match; `default` if there is none."""
        with Documents(self._store) as documents:
            document = documents.open(self.key)
            nodes = compile_path(_text(path)).query.find(document)
            return document.value(nodes[0]) if nodes else default

    def find(self, path: str) -> list[Any]:
        """The values of all matches."""
        return self._run(operations.get, path, required=False)

    def types(self, path: str = "$") -> list[str]:
        """The types of the matches: "object", "array", "string", "integer", "number", "boolean" or "null"."""
        return self._run(operations.types, path, required=False)

    def keys(self, path: str = "$") -> list[list[str] | None]:
        """The member names of objects, in the order in which they were added."""
        return self._run(operations.object_keys, path)

    def length(self, path: str = "$") -> list[int | None]:
        """The lengths of arrays."""
        return self._run(operations.array_lengths, path)

    def index(self, path: str, value: object) -> list[int | None]:
        """The first index of a value in arrays; -1 where there is none."""
        return self._run(operations.index_of, path, value)

    def set(self, path: str, value: object, *, condition: Literal["absent", "present"] | None = None) -> bool:
        """Replace the matches, or create the document or a member of an existing object. Returns whether it wrote.

        `condition`: only if the path is "absent" or "present". Raises `TypeError` for a value that JSON does not have,
        and `JsonError` for NaN, an infinity, or a path that cannot be created.
        """
        if condition not in (None, "absent", "present"):
            raise ValueError(f"condition={condition!r}: expected 'absent' or 'present'")
        nx, xx = condition == "absent", condition == "present"
        return self._run(operations.put, path, value, writes=True, required=False, nx=nx, xx=xx)

    def merge(self, path: str, patch: object) -> bool:
        """Apply a merge patch (RFC 7396), whose members with None are removed. Returns and raises as `set`."""
        return self._run(operations.merge, path, patch, writes=True, required=False)

    def delete(self, path: str) -> int:
        """Remove the matches, and return their number. Removing `$` or its last child deletes the key."""
        return self._run(operations.delete, path, writes=True, required=False)

    def increment(self, path: str, amount: float = 1) -> list[float | None]:
        """Add to numbers, and return the results. Concurrent increments add up. Raises `OverflowError`."""
        return self._run(operations.increment, path, amount, writes=True)

    def multiply(self, path: str, factor: float) -> list[float | None]:
        """Multiply numbers, and return the results. Raises `OverflowError`."""
        return self._run(operations.multiply, path, factor, writes=True)

    def toggle(self, path: str) -> list[bool | None]:
        """Negate booleans, and return the results."""
        return self._run(operations.toggle, path, writes=True)

    def append_text(self, path: str, text: str) -> list[int | None]:
        """Append to strings, and return their lengths in UTF-8 bytes."""
        return self._run(operations.append_text, path, text, writes=True)

    def append(self, path: str, *values: object) -> list[int | None]:
        """Append values to arrays, and return their lengths. Raises as `set`."""
        return self._run(operations.append, path, values, writes=True)

    def insert(self, path: str, index: int, *values: object) -> list[int | None]:
        """Insert values into arrays before `index`, and return their lengths. Raises `JsonError` out of bounds."""
        return self._run(operations.insert, path, array_index(index), values, writes=True)

    def pop(self, path: str, index: int = -1) -> list[Any]:
        """Remove the item nearest to `index` from arrays, and return the items. Other matches add nothing."""
        return [each[0] for each in self._run(operations.pop, path, array_index(index), writes=True) if each]

    def trim(self, path: str, start: int, stop: int) -> list[int | None]:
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
        parsed = compile_path(_text(path))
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


def _text(path: object) -> str:
    if not isinstance(path, str):
        raise TypeError(f"a JSON path is a str, not {type(path).__name__}")
    return path
