"""The definition of an index: the arguments of FT.CREATE, parsed."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final

import Stemmer

from everwrite.documents.paths import Path, compile_path
from everwrite.errors import EverwriteError
from everwrite.server.commands.resp.arguments import CommandError, shown
from everwrite.server.search.schema.chinese import CHINESE, chinese_words
from everwrite.server.search.schema.tokens import fold_case, words_of
from everwrite.server.search.schema.words import Words, unsupported

__all__ = [
    "DEFINITION_BYTES_MAX", "EF_MAX", "EF_RUNTIME", "WEIGHT_MAX", "Definition", "Field", "added_fields",
    "json_path", "language_in", "parse_definition",
]  # fmt: skip

FIELDS_MAX: Final = 1024
PREFIXES_MAX: Final = 64
DEFINITION_BYTES_MAX: Final = 64 << 10
DIMENSIONS_MAX: Final = 32768
EF_MAX: Final = 4096
EF_RUNTIME: Final = 64
WEIGHT_MAX: Final = 1e9
_STOP_WORDS: Final = frozenset(
    b"a an and are as at be but by for if in into is it no not of on or such that the their then there these they "
    b"this to was will with".split()
)
_LANGUAGES: Final = [each.upper() for each in (*Stemmer.algorithms(), CHINESE)]
_FLAGS: Final = {
    "TEXT": (b"SORTABLE", b"UNF", b"NOSTEM", b"NOINDEX", b"WITHSUFFIXTRIE", b"INDEXEMPTY", b"INDEXMISSING"),
    "TAG": (b"CASESENSITIVE", b"SORTABLE", b"UNF", b"NOINDEX", b"WITHSUFFIXTRIE", b"INDEXEMPTY", b"INDEXMISSING"),
    "NUMERIC": (b"SORTABLE", b"UNF", b"NOINDEX", b"INDEXMISSING"),
    "GEO": (b"SORTABLE", b"UNF", b"NOINDEX", b"INDEXMISSING"),
    "VECTOR": (b"INDEXMISSING",),
}
_VALUED_OPTIONS: Final = {"TEXT": b"WEIGHT", "TAG": b"SEPARATOR"}
# They only tune the memory layout of Redis.
_HINTS: Final = (b"MAXTEXTFIELDS", b"NOOFFSETS", b"NOHL", b"NOFIELDS", b"NOFREQS")


@dataclass(slots=True, eq=False)
class Field:
    """One field of a schema. `identifier` is a hash's field or a JSON path; `name` is what queries call it."""

    identifier: bytes
    name: bytes
    type: str
    flags: tuple[bytes, ...] = ()
    weight: float = 1.0
    separator: bytes = b""
    algorithm: str = ""
    data_type: str = ""
    dimensions: int = 0
    metric: str = ""
    links: int = 16
    ef_construction: int = 200
    ef_runtime: int = EF_RUNTIME


@dataclass(slots=True, eq=False)
class Definition:
    """An index's options, and its fields by name."""

    json: bool = False
    prefixes: tuple[bytes, ...] = (b"",)
    language: str = "english"
    score: float = 1.0
    stop_words: frozenset[bytes] = _STOP_WORDS
    hints: list[bytes] = field(default_factory=list)
    fields: dict[bytes, Field] = field(default_factory=dict)

    @property
    def has_own_stop_words(self) -> bool:
        """Whether STOPWORDS was given."""
        return self.stop_words is not _STOP_WORDS

    def words_in(self, text: bytes) -> list[bytes]:
        """The lower-case words of a TEXT value or a phrase, without stop words."""
        words = words_of(text, self.stop_words)
        if self.language != CHINESE:
            return words
        return [each for word in words for each in chinese_words(word) if each not in self.stop_words]

    def extends(self, other: Definition) -> bool:
        """Whether its schema begins with the other's fields, unchanged."""
        content = attrgetter(*Field.__slots__)
        return [*map(content, self.fields.values())][: len(other.fields)] == [*map(content, other.fields.values())]


def json_path(text: bytes) -> Path:
    """Parse a JSON path. Raises `CommandError`."""
    try:
        return compile_path(text.decode())
    except (EverwriteError, UnicodeError) as error:
        raise CommandError(f"ERR invalid JSON path '{shown(text)}': {error}") from None


def language_in(words: Words) -> str:
    """The next word, which names a language. Raises `CommandError`."""
    return words.choice(_LANGUAGES).lower()


def parse_definition(arguments: Sequence[bytes]) -> Definition:
    """Parse the arguments of FT.CREATE after the index's name. Raises `CommandError`."""
    if sum(map(len, arguments)) > DEFINITION_BYTES_MAX:
        raise CommandError(f"ERR the definition of an index may have {DEFINITION_BYTES_MAX} bytes")
    words, definition = Words(arguments, b"FT.CREATE"), Definition()
    while words and (option := words.option()) != b"SCHEMA":
        if option == b"ON":
            definition.json = words.choice(("HASH", "JSON")) == "JSON"
        elif option == b"PREFIX":
            definition.prefixes = tuple(words.counted(PREFIXES_MAX)) or (b"",)
        elif option == b"LANGUAGE":
            definition.language = language_in(words)
        elif option == b"SCORE":
            definition.score = words.number(0, 1)
        elif option == b"STOPWORDS":
            definition.stop_words = frozenset(map(fold_case, words.counted()))
        elif option in _HINTS:
            definition.hints.append(option)
        else:
            raise unsupported("option of FT.CREATE", option)
    while words:
        parsed = _field(words, json=definition.json)
        if definition.fields.setdefault(parsed.name, parsed) is not parsed:
            raise CommandError(f"Duplicate field in schema - {shown(parsed.name)}")
    if not 0 < len(definition.fields) <= FIELDS_MAX:
        raise CommandError(f"ERR an index needs a SCHEMA with 1 to {FIELDS_MAX} fields")
    return definition


def added_fields(arguments: Sequence[bytes], alteration: Sequence[bytes]) -> list[bytes]:
    """The words that FT.ALTER, given its arguments after the name, appends to a definition. Raises `CommandError`."""
    words = Words(alteration, b"FT.ALTER")
    for expected in (b"SCHEMA", b"ADD"):
        if (option := words.option()) != expected:
            raise unsupported("option of FT.ALTER", option)
    if not (added := [*alteration[2:]]):
        raise words.error("a field is missing")
    last = [*parse_definition(arguments).fields.values()][-1]
    if added[0].upper() in (*_FLAGS[last.type], _VALUED_OPTIONS.get(last.type)):
        raise CommandError(
            f"ERR the field '{shown(added[0])}' would read as an option of '{shown(last.name)}': add another first"
        )
    parse_definition([*arguments, *added])
    return added


def _field(words: Words, *, json: bool) -> Field:
    identifier = words.take()
    name = words.take() if words.accept(b"AS") else identifier
    kind = shown(words.option()) if words else ""
    if kind not in _FLAGS:
        problem = f"has the unknown or unsupported type '{kind}'" if kind else "has no type"
        raise CommandError(f"ERR '{shown(name)}' is no supported option of a field, and as a field it {problem}")
    if json:
        json_path(identifier)
    parsed = Field(identifier, name, kind, separator=b"" if json else b",")
    if kind == "VECTOR":
        _vector_options(parsed, words)
    flags = set()
    while True:
        if kind == "TEXT" and words.accept(b"WEIGHT"):
            parsed.weight = words.number(0, WEIGHT_MAX)
        elif kind == "TAG" and words.accept(b"SEPARATOR"):
            parsed.separator = words.take()
            if len(parsed.separator) != 1:
                raise words.error(f"'{shown(parsed.separator)}' is not a single character")
        elif flag := words.accept(*_FLAGS[kind]):
            flags.add(flag)
        else:
            break
    if b"SORTABLE" in flags and (json or kind == "NUMERIC" or b"CASESENSITIVE" in flags):
        flags.add(b"UNF")
    parsed.flags = tuple(flag for flag in _FLAGS[kind] if flag in flags)
    return parsed


def _vector_options(parsed: Field, words: Words) -> None:
    parsed.algorithm = words.choice(("FLAT", "HNSW"))
    words = words.group()
    while words:
        match words.option(), parsed.algorithm:
            case b"TYPE", _:
                parsed.data_type = words.choice(("FLOAT32", "FLOAT64", "FLOAT16", "BFLOAT16", "INT8", "UINT8"))
            case b"DIM", _:
                parsed.dimensions = words.integer(1, DIMENSIONS_MAX)
            case b"DISTANCE_METRIC", _:
                parsed.metric = words.choice(("COSINE", "L2", "IP"))
            case b"M", "HNSW":
                parsed.links = words.integer(2, 512)
            case b"EF_CONSTRUCTION", "HNSW":
                parsed.ef_construction = words.integer(1, EF_MAX)
            case b"EF_RUNTIME", "HNSW":
                parsed.ef_runtime = words.integer(1, EF_MAX)
            case (b"INITIAL_CAP" | b"BLOCK_SIZE", _) | (b"EPSILON", "HNSW"):
                words.number(0, 1 << 63)
            case option, _:
                raise unsupported(f"option of {parsed.algorithm}", option)
    if not (parsed.data_type and parsed.dimensions and parsed.metric):
        raise CommandError(f"ERR the vector field '{shown(parsed.name)}' needs TYPE, DIM and DISTANCE_METRIC")
