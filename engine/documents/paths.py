"""Parses JSON paths in RedisJSON's two dialects: JSONPath (`$.a[0]`) and legacy paths (`.a[0]`, `a[0]`).

JSONPath libraries follow RFC 9535, which rejects paths that RedisJSON's clients send, such as `$.[0]`, `$.1` and
`=~ "pattern"`, and they cannot bound the work of a query.
"""

import re
from functools import lru_cache
from typing import Final, NamedTuple, NoReturn

from everwrite.documents.selectors import (
    Comparison,
    Condition,
    Exists,
    Filter,
    Index,
    Junction,
    Literal,
    Member,
    Negation,
    Query,
    Segment,
    Selector,
    Slice,
    Wildcard,
    compile_pattern,
)
from everwrite.errors import JsonError, TooLargeError
from everwrite.types.json.json_text import parse_json

__all__ = ["PATH_LENGTH_MAX", "Path", "compile_path"]

PATH_LENGTH_MAX: Final = 65536
_NESTING_MAX: Final = 32
_CACHED_LENGTH_MAX: Final = 256

_DOTS: Final = re.compile(r"\.\.?")
_NAME: Final = re.compile(r"""[^\s.\[\]()<>=!&|,'"*?]+""")
_PLAIN_STEP: Final = re.compile(r"(\.\w++|\[-?[0-9]{1,18}\])")
_SPACE: Final = re.compile(r"\s*")
_STRING: Final = re.compile(r""""((?:[^"\\]|\\.)*+)"|'((?:[^'\\]|\\.)*+)'""", re.DOTALL)
_ESCAPE: Final = re.compile(r"(?:\\u[0-9a-fA-F]{4})++|\\.", re.DOTALL)
_INDEX: Final = re.compile(r"-?[0-9]{1,18}")
_SLICE: Final = re.compile(r"(-?[0-9]{1,18})?\s*+:\s*+(-?[0-9]{1,18})?\s*+(?::\s*+(-?[0-9]{1,18})?)?")
_CONSTANT: Final = re.compile(r"true|false|null|-?[0-9]+(?:\.[0-9]+)?(?:[eE][-+]?[0-9]+)?")
_SYMBOL: Final = re.compile(r"==|!=|<=|>=|=~|<|>")
# Other escapes keep their backslash, as regular expressions need.
_ESCAPED: Final = {"\\\\": "\\", '\\"': '"', "\\'": "'", "\\/": "/", "\\n": "\n", "\\r": "\r", "\\t": "\t"}


class Path(NamedTuple):
    """A parsed path. A `legacy` one stands for a single value in replies, a JSONPath for all its matches."""

    text: str
    legacy: bool
    query: Query

    @property
    def is_root(self) -> bool:
        """Whether it is `$` or `.`."""
        return not self.query.segments

    @property
    def is_static(self) -> bool:
        """Whether it consists of single names and indexes, and so has one match at most."""
        return all(
            not descends and len(selectors) == 1 and isinstance(selectors[0], Member | Index)
            for selectors, descends in self.query.segments
        )


def compile_path(text: str) -> Path:
    """Parse a path. Raises `JsonError` if it is invalid, and `TooLargeError` if it is too long or nests too deeply."""
    if len(text) > PATH_LENGTH_MAX:
        raise TooLargeError(f"a JSON path may have {PATH_LENGTH_MAX} characters")
    return _cached_path(text) if len(text) <= _CACHED_LENGTH_MAX else _parse_path(text)


def _parse_path(text: str) -> Path:
    # Paths with IDs or indexes in them miss the cache, but most of their steps do not.
    parts = _PLAIN_STEP.split(text) if len(text) <= _CACHED_LENGTH_MAX else [""]
    if parts[0] == "$" and not any(parts[2::2]):
        return Path(text, False, Query(tuple(map(_plain_segment, parts[1::2]))))
    legacy = text != "$" and not text.startswith(("$.", "$["))
    parser = _Parser(text, 0 if legacy else 1)
    segments = () if text == "." else parser.segments(bare=legacy)
    if text != "." and (parser.at < len(text) or not text):
        parser.fail("a name or a bracket")
    return Path(text, legacy, Query(segments))


_cached_path: Final = lru_cache(maxsize=4096)(_parse_path)


@lru_cache(maxsize=4096)
def _plain_segment(step: str) -> Segment:
    return Segment((Member(step[1:]) if step[0] == "." else Index(int(step[1:-1])),))


def _unescaped(match: re.Match[str]) -> str:
    if len(match[0]) == 2:
        return _ESCAPED.get(match[0], match[0])
    return str(parse_json(f'"{match[0]}"'.encode()))


class _Parser:
    """Recursive descent. `at` is the offset of the next character."""

    def __init__(self, text: str, at: int) -> None:
        self.text = text
        self.at = at
        self._nesting = 0

    def fail(self, expected: str) -> NoReturn:
        raise JsonError(f"invalid JSON path {self.text[:128]!r}: expected {expected} at offset {self.at}")

    def _match(self, pattern: re.Pattern[str]) -> re.Match[str] | None:
        if found := pattern.match(self.text, self.at):
            self.at = found.end()
        return found

    def _take(self, token: str) -> bool:
        found = self.text.startswith(token, self.at)
        self.at += len(token) * found
        return found

    def _take_spaced(self, token: str) -> bool:
        self._match(_SPACE)
        return self._take(token)

    def segments(self, *, bare: bool = False) -> tuple[Segment, ...]:
        """With `bare`, the first name needs no dot."""
        segments: list[Segment] = []
        while True:
            dots = self._match(_DOTS)
            selectors: tuple[Selector, ...]
            if self._take("["):
                selectors = self._bracket()
            elif not (dots or bare):
                return tuple(segments)
            elif self._take("*"):
                selectors = (Wildcard(),)
            else:
                selectors = (Member((self._match(_NAME) or self.fail("a name"))[0]),)
            segments.append(Segment(selectors, dots is not None and dots[0] == ".."))
            bare = False

    def _bracket(self) -> tuple[Selector, ...]:
        selectors = [self._selector()]
        while self._take_spaced(","):
            selectors.append(self._selector())
        if not self._take("]"):
            self.fail("a comma or ]")
        return tuple(selectors)

    def _selector(self) -> Selector:
        if self._take_spaced("*"):
            return Wildcard()
        if self._take("?"):
            return Filter(self._disjunction())
        if (name := self._string()) is not None:
            return Member(name)
        if found := self._match(_SLICE):
            start, stop, step = (None if each is None else int(each) for each in found.groups())
            if step == 0:
                self.fail("a step other than 0")
            return Slice(slice(start, stop, step))
        return Index(int((self._match(_INDEX) or self.fail("a quoted name, an index, a slice, * or ?"))[0]))

    def _string(self) -> str | None:
        found = self._match(_STRING)
        return None if found is None else _ESCAPE.sub(_unescaped, found[0][1:-1])

    def _disjunction(self) -> Condition:
        self._nesting += 1
        if self._nesting > _NESTING_MAX:
            raise TooLargeError(f"the filters of a JSON path may be nested {_NESTING_MAX} levels deep")
        conditions = [self._conjunction()]
        while self._take_spaced("||"):
            conditions.append(self._conjunction())
        self._nesting -= 1
        return Junction(any, tuple(conditions)) if conditions[1:] else conditions[0]

    def _conjunction(self) -> Condition:
        conditions = [self._condition()]
        while self._take_spaced("&&"):
            conditions.append(self._condition())
        return Junction(all, tuple(conditions)) if conditions[1:] else conditions[0]

    def _condition(self) -> Condition:
        negated = self._take_spaced("!")
        if self._take_spaced("("):
            condition = self._disjunction()
            if not self._take_spaced(")"):
                self.fail(")")
        else:
            condition = self._comparison()
        return Negation(condition) if negated else condition

    def _comparison(self) -> Condition:
        left = self._operand()
        self._match(_SPACE)
        if not (found := self._match(_SYMBOL)):
            return Exists(left) if isinstance(left, Query) else self.fail("a comparison")
        right = self._operand()
        if found[0] == "!=":
            return Negation(Comparison(left, "==", right))
        is_pattern = found[0] == "=~" and isinstance(right, Literal)
        if is_pattern and not (isinstance(right[0], str) and compile_pattern(right[0])):
            self.fail("a valid regular expression to end")
        return Comparison(left, found[0], right)

    def _operand(self) -> Query | Literal:
        if self._take_spaced("@"):
            return Query(self.segments(), relative=True)
        if self._take("$"):
            return Query(self.segments())
        if (text := self._string()) is not None:
            return Literal(text)
        return Literal(parse_json((self._match(_CONSTANT) or self.fail("@, $ or a constant"))[0].encode()))
