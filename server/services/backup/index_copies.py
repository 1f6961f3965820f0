"""Reads and creates the definitions of search indexes as a client, in Everwrite or in Redis."""

import re
from collections.abc import Callable, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from everwrite.errors import ServerError, shown_key, translating
from everwrite.server.commands.resp.arguments import CommandError

if TYPE_CHECKING:
    from everwrite.server.search.schema.definitions import Definition

__all__ = ["Described", "IndexClient", "IndexName", "IndexRefused", "definition_of", "is_equivalent"]

# Runs commands in a database. A refusal is an exception among the replies.
Send = Callable[[Sequence[tuple[bytes, ...]], int], list[Any]]

# The options that FT.INFO calls by another name.
_RENAMED: Final = {
    b"KEY_TYPE": b"ON",
    b"DEFAULT_LANGUAGE": b"LANGUAGE",
    b"DEFAULT_SCORE": b"SCORE",
    b"DATA_TYPE": b"TYPE",
}
# Some releases of RediSearch show these although the index was created without them.
_IMPLIED: Final = {
    b"LANGUAGE_FIELD": b"__language",
    b"SCORE_FIELD": b"__score",
    b"PAYLOAD_FIELD": b"__payload",
    b"INDEXES_ALL": b"false",
}
# Redis accepts them only after a field's other options, and in this order.
_LAST_FLAGS: Final = (b"SORTABLE", b"UNF", b"NOINDEX")
_UNKNOWN_INDEX: Final = re.compile(r"(?i)unknown index|no such index")
_SIZES_MB: Final = (
    *(b"inverted_sz_mb", b"vector_index_sz_mb", b"offset_vectors_sz_mb"),
    *(b"doc_table_size_mb", b"sortable_values_size_mb", b"key_table_size_mb"),
)


class IndexRefused(ServerError):
    """A server has refused a command on an index, or its reply cannot be used."""


class IndexName(NamedTuple):
    """Identifies an index in a cluster."""

    database: int
    name: bytes

    def __str__(self) -> str:
        return shown_key(self.name) + f" of database {self.database}" * bool(self.database)


class Described(NamedTuple):
    """The `arguments` of FT.CREATE after the name, the memory that the index takes at its server, and its aliases.

    The FT.INFO of Redis does not show aliases: `has_all_aliases` is then false.
    """

    arguments: list[bytes]
    size_bytes: int
    aliases: tuple[bytes, ...] = ()
    has_all_aliases: bool = False


class IndexClient:
    """The indexes of one server. Its methods raise `IndexRefused`, and what `send` raises."""

    def __init__(self, send: Send, *, is_everwrite: bool = False) -> None:
        self._send, self.is_everwrite = send, is_everwrite

    def _call(self, database: int, *words: bytes) -> Any:
        return _checked(self._send([words], database)[0])

    def names(self, first: int, *others: int) -> list[IndexName]:
        """The indexes of these databases, in one round trip. With `others`, `send` must allow SELECT."""
        rest = [command for number in others for command in ((b"SELECT", b"%d" % number), (b"FT._LIST",))]
        replies = [*map(_checked, self._send([(b"FT._LIST",), *rest], first))]
        lists = zip((first, *others), replies[::2], strict=True)
        return sorted(IndexName(number, _word(name)) for number, names in lists for name in names)

    def _is_absent(self, index: IndexName, error: IndexRefused) -> bool:
        try:
            return index not in self.names(index.database)
        except IndexRefused:
            # The text varies between servers, so it is the last resort.
            return bool(_UNKNOWN_INDEX.search(str(error)))

    def describe(self, index: IndexName) -> Described | None:
        """None if there is no such index."""
        return self.parse_info(index, self._send([(b"FT.INFO", index.name)], index.database)[0])

    def parse_info(self, index: IndexName, reply: object) -> Described | None:
        """Like `describe`, from the reply to a pipelined FT.INFO."""
        try:
            info = _map(_checked(reply))
            if _word(info.get(b"index_name", index.name)) != index.name and self.is_everwrite:
                return None  # the name is an alias
            # Some releases leave the vectors out of the total.
            sizes = sum(float(info.get(each, 0)) for each in _SIZES_MB), float(info.get(b"total_index_memory_sz_mb", 0))
            aliases = tuple(map(_word, info.get(b"aliases", ())))
            size_bytes = round(max(sizes) * (1 << 20))
            return Described(_arguments(info, self.is_everwrite), size_bytes, aliases, self.is_everwrite)
        except IndexRefused as error:
            if not self._is_absent(index, error):
                raise
            return None
        except (LookupError, TypeError, ValueError, OverflowError) as error:
            raise IndexRefused(f"its FT.INFO has an unknown form ({error!r})") from None

    def create(self, index: IndexName, arguments: Sequence[bytes], *, exact: bool) -> bool:
        """Returns False if the server has a different index of this name, which stays. See `is_equivalent`."""
        try:
            self._call(index.database, b"FT.CREATE", index.name, *arguments)
        except IndexRefused as error:
            if "already exists" not in str(error) or (present := self.describe(index)) is None:
                raise
            return is_equivalent(present.arguments, arguments, exact=exact)
        return True

    def add_fields(self, index: IndexName, fields: Sequence[bytes]) -> None:
        """Extend the schema by these words."""
        self._call(index.database, b"FT.ALTER", index.name, b"SCHEMA", b"ADD", *fields)

    def resolve(self, alias: IndexName) -> IndexName | None:
        """The index that has this alias or name, if any."""
        [info] = self._send([(b"FT.INFO", alias.name)], alias.database)
        return None if isinstance(info, Exception) else alias._replace(name=_word(_map(info)[b"index_name"]))

    def put_alias(self, index: IndexName, alias: bytes, *, replace: bool) -> None:
        """Give an index an alias. Only with `replace` may that be another index's."""
        try:
            self._call(index.database, b"FT.ALIASUPDATE" if replace else b"FT.ALIASADD", alias, index.name)
        except IndexRefused as error:
            if self.resolve(index._replace(name=alias)) != index:
                raise IndexRefused(f"its alias {shown_key(alias)}: {error}") from None

    def drop_alias(self, alias: IndexName) -> None:
        """Drop an alias if it exists."""
        try:
            self._call(alias.database, b"FT.ALIASDEL", alias.name)
        except IndexRefused as error:
            if "does not exist" not in str(error):
                raise

    def drop(self, index: IndexName) -> None:
        """Drop an index if it exists. Its documents stay."""
        try:
            self._call(index.database, b"FT.DROPINDEX", index.name)
        except IndexRefused as error:
            if not self._is_absent(index, error):
                raise


def definition_of(arguments: Sequence[bytes]) -> Definition:
    """Parse a definition as a node does. Raises `IndexRefused`."""
    # A node without an index must not load the stemmers.
    from everwrite.server.search.schema.definitions import parse_definition

    with translating(CommandError, IndexRefused):
        return parse_definition(arguments)


def is_equivalent(one: Sequence[bytes], other: Sequence[bytes], *, exact: bool = False) -> bool:
    """Whether two definitions differ only in spelling. EF_RUNTIME counts only if `exact`: Redis may not show it."""

    def essence(arguments: Sequence[bytes]) -> object:
        definition = definition_of(arguments)
        fields = {name: asdict(each) | ({} if exact else {"ef_runtime": 0}) for name, each in definition.fields.items()}
        return asdict(definition) | {"fields": fields, "hints": [], "prefixes": {*definition.prefixes}}

    try:
        return essence(one) == essence(other)
    except IndexRefused:
        return [*one] == [*other]


def _checked(reply: Any) -> Any:
    if isinstance(reply, Exception):
        raise IndexRefused(str(reply).partition(", with args")[0])
    return reply


def _word(value: object) -> bytes:
    if not isinstance(value, bytes | str | int | float):
        raise TypeError(f"a {type(value).__name__} in place of a word")
    return value if isinstance(value, bytes) else str(value).encode()


def _map(reply: Any) -> dict[bytes, Any]:
    pairs = reply.items() if isinstance(reply, dict) else zip(reply[::2], reply[1::2], strict=True)
    return {_word(name): value for name, value in pairs}


def _counted(words: Sequence[object]) -> list[bytes]:
    return [b"%d" % len(words), *map(_word, words)]


def _options(shown: dict[bytes, Any]) -> list[bytes]:
    """Unknown options stay, so that the target refuses them by name."""
    pairs = ((name.upper(), _word(value)) for name, value in shown.items())
    return [word for name, value in pairs if _IMPLIED.get(name) != value for word in (_RENAMED.get(name, name), value)]


def _arguments(info: dict[bytes, Any], is_everwrite: bool) -> list[bytes]:
    definition = _map(info[b"index_definition"])
    prefixes = _counted(definition.pop(b"prefixes", None) or [b""])
    words = [*_options(definition), b"PREFIX", *prefixes, *map(_word, info.get(b"index_options", ()))]
    if b"stopwords_list" in info:
        words += [b"STOPWORDS", *_counted(info[b"stopwords_list"])]
    return [*words, b"SCHEMA", *(word for each in info[b"attributes"] for word in _field(each, is_everwrite))]


def _field(attribute: Any, is_everwrite: bool) -> list[bytes]:
    if isinstance(attribute, dict):
        shown = _map(attribute)
        flags = [*map(_word, shown.pop(b"flags", ()))]
    else:
        # RESP2 appends the flags to the pairs.
        names = [*map(_word, attribute[::2]), b"END"]
        pairs = next(
            at for at, each in enumerate(names) if each.isupper() and each not in (b"WEIGHT", b"SEPARATOR", b"M")
        )
        shown, flags = _map(attribute[: 2 * pairs]), [*map(_word, attribute[2 * pairs :])]
    identifier, name, kind = (_word(shown.pop(each)) for each in (b"identifier", b"attribute", b"type"))
    if not shown.get(b"SEPARATOR"):
        shown.pop(b"SEPARATOR", None)
    if is_everwrite and kind == b"VECTOR" and _word(shown[b"algorithm"]) == b"HNSW":
        from everwrite.server.search.schema.definitions import EF_RUNTIME

        # FT.INFO omits the default, and Redis's is lower.
        shown.setdefault(b"ef_runtime", EF_RUNTIME)
    options = [_word(shown.pop(b"algorithm")), *_counted(_options(shown))] if kind == b"VECTOR" else _options(shown)
    flags.sort(key=lambda flag: _LAST_FLAGS.index(flag) if flag in _LAST_FLAGS else -1)
    return [identifier, b"AS", name, kind, *options, *flags]
