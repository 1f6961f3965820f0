"""The expressions of APPLY and FILTER, compiled to closures. A missing operand gives a missing result."""

import calendar
import math
import operator
import re
import time
from collections.abc import Callable, Mapping
from typing import Any, Final, NoReturn

import numpy as np

from everwrite.server.commands.resp.arguments import CommandError, shown
from everwrite.server.search.indexing.fields import meters_between, point_in
from everwrite.server.search.schema.tokens import unescape
from everwrite.server.search.schema.words import parameter_of, unsupported
from everwrite.server.search.values import Row, as_number, as_text

__all__ = ["Expression"]

TOKENS_MAX: Final = 4096
DEPTH_MAX: Final = 64
# A row is evaluated in one step, and each token may process its longest text. Short expressions are not checked.
WORK_BYTES_MAX: Final = 256 << 20
_UNCHECKED_TOKENS: Final = 16
TIME_FORMAT_BYTES_MAX: Final = 128
# Those that C has, and Python's strptime lacks.
_SHORTHANDS: Final = {"%F": "%Y-%m-%d", "%T": "%H:%M:%S", "%R": "%H:%M", "%D": "%m/%d/%y", "%e": "%d", "%h": "%b"}

_Evaluate = Callable[[Row], Any]
_TOKEN: Final = re.compile(
    rb"""(?:\d++\.?\d*+|\.\d++)(?:[eE][-+]?\d++)?|[@$]?(?:[\w\x80-\xff]++|\\.)++"""
    rb"""|"(?:[^"\\]++|\\.)*+"?|'(?:[^'\\]++|\\.)*+'?|[=!<>]=|&&|\|\||\S""",
    re.DOTALL,
)
_STRING: Final = re.compile(rb"""(["'])(?:\\.|(?!\1)[^\\])*+\1""", re.DOTALL)


def _numeric(function: Callable[..., float]) -> Callable[..., float | None]:
    def apply(*values: Any) -> float | None:
        if None in values:
            return None
        if None in (numbers := [as_number(each) for each in values]):
            raise CommandError("ERR an expression does arithmetic on a value that is not a number")
        try:
            return float(function(*numbers))
        except ArithmeticError, ValueError:
            return math.nan

    return apply


def _ieee(function: np.ufunc) -> Callable[..., float | None]:
    """For functions that `math` refuses where the argument or the result is infinite."""
    return _numeric(np.errstate(all="ignore")(function))


def _textual(function: Callable[..., str | int]) -> Callable[..., bytes | float | None]:
    def apply(*values: Any) -> bytes | float | None:
        if not all(isinstance(each, bytes | float) for each in values):
            return None
        try:
            result = function(*[as_text(each).decode(errors="surrogateescape") for each in values])
        except ValueError:
            raise CommandError("ERR an offset or a length in an expression is not an integer") from None
        return result.encode(errors="surrogateescape") if isinstance(result, str) else float(result)

    return apply


def _comparison(function: Callable[[Any, Any], bool]) -> Callable[[Any, Any], float]:
    def compare(one: Any, other: Any) -> float:
        if one is None and other is None:
            return float(function is operator.eq)
        if isinstance(one, float) or isinstance(other, float):
            one, other = as_number(one), as_number(other)
        comparable = type(one) is type(other) and isinstance(one, bytes | float)
        return float(function(one, other) if comparable else function is operator.ne)

    return compare


def _substring(text: str, start: str, length: str) -> str:
    return text[int(start) :][: int(length)]


def _exists(value: object) -> float:
    return float(value is not None)


def _rounding(seconds: int) -> Callable[..., float | None]:
    return _numeric(lambda moment: moment - moment % seconds)


def _utc(value: Any) -> time.struct_time | None:
    try:
        return None if (seconds := as_number(value)) is None else time.gmtime(seconds)
    except OSError, OverflowError, ValueError:
        return None


def _date_part(part: Callable[[time.struct_time], int]) -> Callable[[Any], float | None]:
    def apply(value: Any) -> float | None:
        date = _utc(value)
        return float(part(date)) if date is not None and 1970 <= date.tm_year <= 9999 else None

    return apply


def _time_format(value: Any) -> str:
    # A width, as in %1000Y, would make the text of any length.
    if not isinstance(value, bytes) or len(value) > TIME_FORMAT_BYTES_MAX or re.search(rb"%[-_^#]*\d", value):
        raise CommandError(
            f"ERR a time's format must be a text of {TIME_FORMAT_BYTES_MAX} bytes at most, without widths"
        )
    return value.decode(errors="replace").replace("\0", "")


def _format_time(value: Any, form: Any = b"%FT%TZ") -> bytes | None:
    return None if (date := _utc(value)) is None else time.strftime(_time_format(form), date).encode()


def _parse_time(text: Any, form: Any) -> float | None:
    directives = re.sub("%.", lambda found: _SHORTHANDS.get(found[0], found[0]), _time_format(form))
    try:
        date = time.strptime(text[:TIME_FORMAT_BYTES_MAX].decode(), directives) if isinstance(text, bytes) else None
    except ValueError, re.error:
        return None
    return None if date is None else float(calendar.timegm(date) - (date.tm_gmtoff or 0))


def _geo_distance(*values: Any) -> float | None:
    """Each of the two points is a text, or two numbers."""
    if None in values:
        return None
    try:
        texts = b",".join(map(as_text, values)).replace(b",", b" ").split(None, 4)
        one, other = point_in(b" ".join(texts[:2])), point_in(b" ".join(texts[2:]))
    except TypeError, ValueError:
        raise CommandError("ERR geodistance needs two points, each 'longitude,latitude' or two numbers") from None
    return round(float(meters_between(np.array(one), other.real, other.imag)), 2)


# By symbol: the precedence, and the function.
_OPERATORS: Final[dict[bytes, tuple[int, Callable[..., Any]]]] = {
    b"||": (1, lambda one, other: float(bool(one or other))), b"&&": (2, lambda one, other: float(bool(one and other))),
    b"==": (3, _comparison(operator.eq)), b"!=": (3, _comparison(operator.ne)),
    b"<": (3, _comparison(operator.lt)), b"<=": (3, _comparison(operator.le)),
    b">": (3, _comparison(operator.gt)), b">=": (3, _comparison(operator.ge)),
    b"+": (4, _numeric(operator.add)), b"-": (4, _numeric(operator.sub)),
    b"*": (5, _numeric(operator.mul)), b"/": (5, _numeric(operator.truediv)), b"%": (5, _numeric(math.fmod)),
    b"^": (6, _ieee(np.power)),
}  # fmt: skip
# The truth of a left operand that leaves the right one unevaluated.
_DECIDED_BY: Final = {b"||": True, b"&&": False}
_PREFIXES: Final[dict[bytes, Callable[..., Any]]] = {
    b"!": lambda value: float(not value), b"-": _numeric(operator.neg), b"+": _numeric(operator.pos),
}  # fmt: skip
# By name: the number of arguments, and the function.
_FUNCTIONS: Final[dict[bytes, tuple[int, Any]]] = {
    b"abs": (1, _numeric(abs)), b"ceil": (1, _ieee(np.ceil)), b"floor": (1, _ieee(np.floor)),
    b"sqrt": (1, _numeric(math.sqrt)), b"exp": (1, _ieee(np.exp)),
    b"log": (1, _ieee(np.log)), b"log2": (1, _ieee(np.log2)),
    b"minute": (1, _rounding(60)), b"hour": (1, _rounding(3600)), b"day": (1, _rounding(86400)),
    b"to_number": (1, _numeric(float)), b"to_str": (1, _textual(str)),
    b"upper": (1, _textual(str.upper)), b"lower": (1, _textual(str.lower)), b"strlen": (1, _textual(len)),
    b"startswith": (2, _textual(str.startswith)), b"contains": (2, _textual(str.count)),
    b"substr": (3, _textual(_substring)),
    b"year": (1, _date_part(lambda date: date.tm_year)), b"monthofyear": (1, _date_part(lambda date: date.tm_mon - 1)),
    b"month": (1, _date_part(lambda date: calendar.timegm((*date[:2], 1, 0, 0, 0)))),
    b"dayofmonth": (1, _date_part(lambda date: date.tm_mday)),
    b"dayofweek": (1, _date_part(lambda date: (date.tm_wday + 1) % 7)),
    b"dayofyear": (1, _date_part(lambda date: date.tm_yday - 1)),
    b"timefmt": (1, _format_time), b"parsetime": (2, _parse_time), b"geodistance": (2, _geo_distance),
    b"exists": (1, _exists),
    b"case": (3, lambda condition, then, otherwise: then if condition else otherwise),
}  # fmt: skip
# How many further arguments these may have.
_OPTIONAL_ARGUMENTS: Final = {b"timefmt": 1, b"geodistance": 2}


class Expression:
    """Parses `text`, or raises `CommandError`. `evaluate(row)` reads the properties `names`, and may raise it too."""

    def __init__(self, text: bytes, parameters: Mapping[bytes, bytes]) -> None:
        self._text, self._parameters = text, parameters
        self._tokens: list[bytes] = [b"", *reversed(_TOKEN.findall(text))]
        if len(self._tokens) > TOKENS_MAX:
            raise CommandError(f"ERR an expression may have {TOKENS_MAX} tokens")
        self.names: list[bytes] = []
        self._longest_constant, tokens = 0, len(self._tokens)
        evaluate = self._chain(1, 0)
        self._expect(b"")
        self.evaluate = evaluate if tokens <= _UNCHECKED_TOKENS else self._bounded(evaluate, WORK_BYTES_MAX // tokens)

    def _bounded(self, evaluate: _Evaluate, most: int) -> _Evaluate:
        names = set(self.names)

        def checked(row: Row) -> Any:
            if self._longest_constant > most or any(type(x) is bytes and len(x) > most for x in map(row.get, names)):
                raise CommandError(f"ERR an expression of this length may use texts of {most} bytes: shorten it")
            return evaluate(row)

        return checked

    def _fail(self, token: bytes) -> NoReturn:
        place = f"near '{shown(token)}'" if token else "at its end"
        raise CommandError(f"Syntax error in the expression '{shown(self._text)}' {place}")

    def _expect(self, expected: bytes) -> None:
        if (token := self._tokens.pop()) != expected:
            self._fail(token)

    def _chain(self, least: int, depth: int) -> _Evaluate:
        """Operands joined by operators of at least this precedence. A long chain is a loop, and takes no stack."""
        first, rest = self._operand(depth + 1), []
        while (symbol := self._tokens[-1]) in _OPERATORS and _OPERATORS[symbol][0] >= least:
            precedence, function = _OPERATORS[self._tokens.pop()]
            rest.append((function, self._chain(precedence + (symbol != b"^"), depth + 1), _DECIDED_BY.get(symbol)))

        def evaluate(row: Row) -> Any:
            value = first(row)
            for function, operand, decided_by in rest:
                value = function(value, None if bool(value) is decided_by else operand(row))
            return value

        return evaluate if rest else first

    def _operand(self, depth: int) -> _Evaluate:
        if depth > DEPTH_MAX:
            raise CommandError(f"ERR an expression may be nested {DEPTH_MAX} levels deep")
        token = self._tokens.pop()
        if token == b"(":
            inner = self._chain(1, depth)
            self._expect(b")")
            return inner
        if token in _PREFIXES:
            inner = self._chain(_OPERATORS[b"=="][0], depth) if token == b"!" else self._operand(depth + 1)
            return lambda row: _PREFIXES[token](inner(row))
        if token.startswith(b"@"):
            self.names.append(name := unescape(token[1:]))
            return lambda row: row.get(name)
        if token[:1].isalpha() and self._tokens[-1] == b"(":
            return self._call(token, depth)
        constant: bytes | float | None
        if token.startswith(b"$"):
            constant = parameter_of(self._parameters, token[1:])
        elif token == b"NULL":
            constant = None
        elif (constant := unescape(token[1:-1]) if _STRING.fullmatch(token) else as_number(token)) is None:
            self._fail(token)
        if isinstance(constant, bytes):
            self._longest_constant = max(self._longest_constant, len(constant))
        return lambda _row: constant

    def _call(self, name: bytes, depth: int) -> _Evaluate:
        if name.lower() not in _FUNCTIONS:
            raise unsupported("function", name)
        (count, function), arguments = _FUNCTIONS[name.lower()], []
        for position in range(count + _OPTIONAL_ARGUMENTS.get(name.lower(), 0)):
            if position >= count and self._tokens[-1] != b",":
                break
            self._expect(b"," if position else b"(")
            arguments.append(self._chain(1, depth))
        self._expect(b")")
        if name.lower() == b"case":  # it selects among the closures, so that only one branch runs
            return lambda row: function(arguments[0](row), *arguments[1:])(row)
        return lambda row: function(*[each(row) for each in arguments])
