"""The documents of one index in the store, under the keys that the clients of one database use."""

import time
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeVar

import msgspec

from everwrite.crdt.database_keys import client_key, database_of, database_prefix, reserved_range_end
from everwrite.documents.resumable_view import ResumableView
from everwrite.documents.walks import values_at
from everwrite.errors import JsonError, TooLargeError
from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.commands.resp.resp import format_float
from everwrite.server.search.indexing.documents import json_text, key_page, load_hashes, read_hash, stamp_of
from everwrite.server.search.indexing.index import INDEXED_BYTES_MAX, NO_STAMP, TOO_LARGE, Stamp, Values
from everwrite.server.search.schema.definitions import DEFINITION_BYTES_MAX, Definition, json_path
from everwrite.server.search.steps import Allowance, Steps
from everwrite.server.search.values import size_of
from everwrite.types.json.json_access import Documents
from everwrite.types.json.json_text import dump_json

if TYPE_CHECKING:
    from everwrite.crdt.key_map import KeyMap
    from everwrite.documents.paths import Path
    from everwrite.replica.store import Store

__all__ = ["Projection", "Source"]

_JSON_BYTES_PER_STEP: Final = 32 << 10
_JSON_BYTES_MAX: Final = 64 << 20
# The cost of evaluating a path.
_PATH_BYTES: Final = 256
_PATHS_SECONDS_PER_STEP: Final = 0.005
# The visits and bytes within which a query evaluates a document's paths in one step.
_ONE_STEP_BUDGET: Final = 5000, 1 << 20
# How often a query begins to read a large document in steps, if that changes meanwhile.
_LOAD_ATTEMPTS: Final = 3

T = TypeVar("T")
_Fields = dict[bytes, Any]
_Pause = Callable[[], Steps[None]]


class Projection:
    """The fields to load, from pairs of a source and the name in the result. Raises `CommandError` for a bad path.

    A source is a field of the schema, any field of a hash, or a JSON path. `whole`: also load the whole document.
    With `as_arrays` (dialect 3), a path gives the JSON array of all its matches. One that is named among the
    `operands` of a pipeline always gives its first match, and a number as a float.
    """

    def __init__(
        self,
        definition: Definition,
        pairs: Iterable[tuple[bytes, bytes]],
        *,
        whole: bool,
        as_arrays: bool = False,
        operands: Collection[bytes] = (),
    ) -> None:
        self.whole, self.as_arrays, self.operands, fields = whole, as_arrays, operands, definition.fields
        sources = {
            name: fields[source].identifier if source in fields else source
            for source, name in pairs
            if not definition.json or source in fields or source.startswith(b"$")
        }
        self.names, self.identifiers = list(sources), list(sources.values())
        self.paths: list[Path] = []
        if definition.json:
            if sum(map(len, self.identifiers)) > DEFINITION_BYTES_MAX:
                raise CommandError(f"ERR the JSON paths of a query may have {DEFINITION_BYTES_MAX} bytes")
            self.paths = [json_path(each) for each in self.identifiers]
        self.is_static = all(each.is_static for each in self.paths)


def _json_scalar(value: object) -> bytes | None:
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, int | float):
        return format_float(value) if isinstance(value, float) else b"%d" % value
    return None if value is None else dump_json(value)


class _LoadedBytes:
    """Limits the values that are loaded from one document, and charges them to the `allowance` of a query."""

    def __init__(self, allowance: Allowance | None = None) -> None:
        self._allowance, self.size, self._text_size = allowance, 0, 0

    def counted(self, value: object) -> object:
        self.size += (size := size_of(value))
        if self._allowance is not None:
            self._allowance.add(size)
        if self.size > _JSON_BYTES_MAX:
            raise TooLargeError("the values at the paths of a document are too large to load")
        return value

    def count_indexed(self, value: object) -> None:
        """Also raises once `Index.put` must reject the values. Small documents are spared the encoding."""
        self.counted(value)
        if self.size > _JSON_BYTES_PER_STEP:
            self._text_size += len(msgspec.json.encode(value))
            if self._text_size > INDEXED_BYTES_MAX:
                raise TooLargeError(TOO_LARGE)


def _matches(view: ResumableView, path: Path, count: Callable[[object], object]) -> Steps[list[Any]]:
    view.renew()
    return values_at(view, path.query, count)


def _all_matches(view: ResumableView, paths: Sequence[Path], loaded: _LoadedBytes) -> Steps[list[list[Any]]]:
    found = []
    for path in paths:
        found.append((yield from _matches(view, path, loaded.counted)))
        yield None
    return found


def _has_length(matches: list[Any], dimensions: int) -> bool:
    """Whether the matches of a path are absent, null, one array of this length, or its items."""
    if matches and isinstance(matches[0], list):
        return len(matches) == 1 and len(matches[0]) == dimensions
    return matches in ([], [None]) or len(matches) == dimensions


class Source:
    """Reads the database with the id `database`. `prefixes` are those of its stored keys, and none begins with another.

    Its methods raise what reading the store raises.
    """

    def __init__(self, store: Store, key_map: KeyMap, database: int, definition: Definition) -> None:
        self.store, self.key_map, self.database, self.definition = store, key_map, database, definition
        own = definition.prefixes
        self.prefixes = tuple(
            database_prefix(each) + prefix
            for prefix in sorted(set(own))
            if not any(prefix != other and prefix.startswith(other) for other in own)
            for each in key_map.listed_ids(database, prefix)
        )
        self._schema = Projection(definition, [(name, name) for name in definition.fields], whole=False)

    def key_of(self, stored: bytes) -> bytes | None:
        """The client's key for a stored key under `prefixes`; None if the database does not show it."""
        return client_key(stored) if self.key_map.lists(self.database, stored) else None

    def page(self, prefix: bytes, start: bytes) -> tuple[list[tuple[bytes, int]], bytes | None]:
        """Some keys under one of `prefixes` with their versions, and the next `start`; None at the end."""
        if not database_of(prefix):
            start = reserved_range_end(start) or start
        stored, following = key_page(self.store, prefix, start, self.definition.json)
        lists, database = self.key_map.lists, self.database
        return [(client_key(each), version) for each, version in stored if lists(database, each)], following

    def version_of(self, key: bytes) -> int:
        """The version of a document; 0 if there is none."""
        return (stamp_of(self.store, self.key_map.stored(self.database, key), self.definition.json) or NO_STAMP)[0]

    def read(self, key: bytes) -> Steps[tuple[Values, Stamp] | None]:
        """The arguments of `Index.put`; None if the key is absent, or has another type.

        Only a large JSON document takes several steps. If it changes meanwhile, its stamp has the version 0.
        """
        stored, first = self.key_map.stored(self.database, key), None
        try:
            if not self.definition.json:
                return read_hash(self.store, stored, self._schema.identifiers)
            first = stamp = stamp_of(self.store, stored, True)
            steps = self._field_values(view := ResumableView())
            while stamp is not None:
                if (values := self._advance(stored, view, steps)) is not None:
                    return values, stamp if stamp == first else (0, *stamp[1:])
                yield None
                stamp = stamp_of(self.store, stored, True)
            return None
        except (JsonError, TooLargeError) as error:
            stamp = stamp_of(self.store, stored, self.definition.json) or NO_STAMP
            return str(error), stamp if first in (None, stamp) else (0, *stamp[1:])

    def _advance(self, stored: bytes, view: ResumableView, steps: Steps[T]) -> T | None:
        """Run some steps under the store's lock. Returns their result, or None if they have not ended."""
        with Documents(self.store) as documents:
            view.attach(documents.open(stored))
            try:
                until = time.monotonic() + _PATHS_SECONDS_PER_STEP
                while not next(steps) and time.monotonic() < until:
                    pass
            except StopIteration as end:
                result: T = end.value
                return result
            finally:
                view.detach()
        return None

    def _field_values(self, view: ResumableView) -> Steps[Values]:
        values: list[list[Any] | None] = []
        memory = _LoadedBytes()
        for field, path in zip(self.definition.fields.values(), self._schema.paths, strict=True):
            # The first reading of a vector may not be the one that is indexed.
            count = memory.counted if field.type == "VECTOR" else memory.count_indexed
            matches = yield from _matches(view, path, count)
            if field.type == "VECTOR" and not _has_length(matches, field.dimensions):
                # An edit of a number survives a concurrent replacement of its array, as a further item.
                view.hides_survivors = True
                if _has_length(written := (yield from _matches(view, path, count)), field.dimensions):
                    matches = written
                view.hides_survivors = False
            values.append(matches or None)
        return values

    def load(
        self, keys: list[bytes], projection: Projection, memory: Allowance, pause: _Pause
    ) -> Steps[list[_Fields | None]]:
        """The fields of the first results, at least one. None stands for a document that is gone.

        They are as of the last step. Only a large JSON document takes several, with a `pause` between them, and then
        it is the only result.
        """
        if not (projection.names or projection.whole):
            return [{} for _ in keys]
        stored_key, database = self.key_map.stored, self.database
        if not self.definition.json:
            stored = [stored_key(database, key) for key in keys]
            return load_hashes(self.store, stored, projection.identifiers, projection.names, projection.whole)
        rows: list[_Fields | None] = []
        paths, size = projection.paths, 0
        # Other paths may take a whole step, however little they select.
        for key in keys if projection.is_static else keys[:1]:
            if stamp_of(self.store, name := stored_key(database, key), True) is None:
                rows.append(None)
            elif (matches := self._match_if_small(name, paths) if paths else []) is not None:
                rows.append(self._row_of(name, projection, matches))
            else:
                return rows or [(yield from self._load_large(name, projection, memory, pause))]
            if (size := size + size_of(rows[-1]) + _PATH_BYTES * len(paths)) >= _JSON_BYTES_PER_STEP:
                break
        return rows

    def _load_large(
        self, stored: bytes, projection: Projection, memory: Allowance, pause: _Pause
    ) -> Steps[_Fields | None]:
        stamp = stamp_of(self.store, stored, True)
        for _ in range(_LOAD_ATTEMPTS):
            first, view, loaded = stamp, ResumableView(), _LoadedBytes(memory)
            steps = _all_matches(view, projection.paths, loaded)
            while stamp == first and (matches := self._advance(stored, view, steps)) is None:
                yield from pause()
                stamp = stamp_of(self.store, stored, True)
            memory.add(-loaded.size)
            if stamp is None:
                return None
            if stamp == first:
                assert matches is not None
                return self._row_of(stored, projection, matches)
        # A stall is better than a result that is missing, or mixes two versions.
        with Documents(self.store) as documents:
            document, count = documents.open(stored), _LoadedBytes().counted
            matches = [[count(document.value(node)) for node in each.query.find(document)] for each in projection.paths]
        return self._row_of(stored, projection, matches)

    def _match_if_small(self, stored: bytes, paths: Sequence[Path]) -> list[list[Any]] | None:
        """The values at each path; None if that takes more than a step."""
        with Documents(self.store) as documents:
            (view := ResumableView()).attach(documents.open(stored))
            view.limit(*_ONE_STEP_BUDGET)
            try:
                return [[view.value(node) for node in path.query.find(view)] for path in paths]
            except TooLargeError:
                return None
            finally:
                view.detach()

    def _row_of(self, stored: bytes, projection: Projection, found: list[list[Any]]) -> _Fields | None:
        fields: _Fields = {}
        for name, matches in zip(projection.names, found, strict=True) if found else ():
            if not matches:
                continue
            if name in projection.operands:
                fields[name] = float(first) if isinstance(first := matches[0], int | float) else _json_scalar(first)
            else:
                fields[name] = dump_json(matches) if projection.as_arrays else _json_scalar(matches[0])
        if projection.whole:
            if (text := json_text(self.store, stored)) is None:
                return None
            fields[b"$"] = b"[%s]" % text if projection.as_arrays else text
        return fields
