"""Sizes, durations and counts as people write them: `256MB`, `1GiB`, `2s`, `1h30m`, `1 key`."""

import re
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Final, NamedTuple, SupportsFloat

__all__ = ["Duration", "Unit", "parse_duration", "parse_size", "plural", "to_seconds", "unit_of"]

# Seconds, a timedelta, or text with a unit.
Duration = float | timedelta | str

# As in redis.conf. Kubernetes quantities (`256M`, `256Mi`) mean the same here.
_BYTES: Final = {"": 1, "b": 1} | {
    prefix + suffix: base**power
    for power, prefix in enumerate("kmgt", 1)
    for suffix, base in (("", 1000), ("b", 1024), ("i", 1024), ("ib", 1024))
}
_MILLISECONDS: Final = {
    name: length
    for names, length in (
        ("ms msec millisecond milliseconds", 1),
        ("s sec secs second seconds", 1000),
        ("m min mins minute minutes", 60_000),
        ("h hr hour hours", 3_600_000),
        ("d day days", 86_400_000),
        ("w week weeks", 604_800_000),
    )
    for name in names.split()
}
# Numbers are exact, in fixed point.
_DECIMALS: Final = 20
_ONE: Final[int] = 10**_DECIMALS
_NUMBER: Final = r"[0-9]{1,20}(?:_[0-9]{3}){0,6}(?:\.[0-9]{1,20})?"
# Compiled on first use, since most stores are opened without units.
_SIZE: Final = rf"({_NUMBER})\s*([a-z]*)"
_TERM: Final = rf"({_NUMBER})\s*([a-z]+)\s*"
_TERMS: Final = rf"(?:{_TERM}){{1,6}}"


def plural(count: int, singular: str, irregular: str | None = None) -> str:
    """Format a count with its noun, for messages. `irregular` is the plural form, unless that only adds an "s".

    >>> from everwrite.util.quantities import plural
    >>> plural(1, "key"), plural(1200, "key"), plural(2, "write was", "writes were")
    ('1 key', '1200 keys', '2 writes were')
    """
    noun = singular if count == 1 else irregular or f"{singular}s"
    return f"{count} {noun}"


def parse_size(text: str) -> int:
    """Parse a size into bytes, rounding down. `KB`, `Ki` and `KiB` are 1024 bytes, `K` is 1000; likewise M, G and T.

    Raises ValueError.

    >>> from everwrite.util.quantities import parse_size
    >>> parse_size("4096"), parse_size("256MB"), parse_size("1.5 kib"), parse_size("2M")
    (4096, 268435456, 1536, 2000000)
    """
    found = re.fullmatch(_SIZE, text.strip().lower())
    if found is None or found[2] not in _BYTES or (_BYTES[found[2]] == 1 and _fixed(found[1]) % _ONE):
        raise ValueError("must be a number of bytes, or a size such as 256MB or 1GiB")
    return _fixed(found[1]) * _BYTES[found[2]] // _ONE


def parse_duration(value: str | timedelta, unit: str) -> int:
    """Parse a duration into a whole number of `unit` ("ms" or "seconds"), which is also the unit of a bare number.

    Raises ValueError, also if the result would have to be rounded.

    >>> from everwrite.util.quantities import parse_duration
    >>> parse_duration("2s", "ms"), parse_duration("250", "ms"), parse_duration("1h30m", "seconds")
    (2000, 250, 5400)
    """
    count, rest = divmod(_milliseconds(value, unit), _MILLISECONDS[unit] * _ONE)
    if rest:
        raise ValueError(f"must be a whole number of {unit}")
    return count


def to_seconds(value: object, name: str) -> float:
    """Convert the argument `name` to seconds.

    Raises ValueError for malformed text, and TypeError for text without a unit and for other types.

    >>> from datetime import timedelta
    >>> from everwrite.util.quantities import to_seconds
    >>> to_seconds(2, "ttl"), to_seconds("500ms", "ttl"), to_seconds(timedelta(minutes=5), "ttl")
    (2, 0.5, 300.0)
    """
    if isinstance(value, int | float):
        return value
    if isinstance(value, timedelta) or (isinstance(value, str) and not re.fullmatch(_NUMBER, value)):
        try:
            return _milliseconds(value, "seconds") / (1000 * _ONE)
        except ValueError as error:
            raise ValueError(f"{name} is {value!r:.80}; it {error}") from None
    if isinstance(value, SupportsFloat):  # Decimal, numpy's numbers
        return float(value)
    raise TypeError(f"{name} is {value!r:.80}; it must be a number of seconds, a timedelta, or text with a unit ('5m')")


def _fixed(number: str) -> int:
    whole, _, decimals = number.partition(".")
    return int(whole + decimals.ljust(_DECIMALS, "0"))


def _milliseconds(value: str | timedelta, unit: str) -> int:
    """In fixed point."""
    if isinstance(value, timedelta):
        return value // timedelta(microseconds=1) * _ONE // 1000
    text = value.strip().lower()
    if re.fullmatch(_NUMBER, text):
        text += unit
    terms = re.findall(_TERM, text) if re.fullmatch(_TERMS, text) else []
    if not terms or any(name not in _MILLISECONDS for _, name in terms):
        raise ValueError(f"must be a number of {unit}, or a duration such as 500ms, 2s, 5m or 1h")
    return sum(_fixed(number) * _MILLISECONDS[name] for number, name in terms)


class Unit(NamedTuple):
    """The unit of an integer setting: its parser, a word for usage texts, and an example for messages."""

    parse: Callable[[str | timedelta], int]
    metavar: str
    example: str


_UNITS: Final = {
    "_bytes_per_second": Unit(lambda rate: parse_size(str(rate).removesuffix("/s")), "SIZE", "a rate such as 8MB/s"),
    "_bytes": Unit(lambda size: parse_size(str(size)), "SIZE", "a size such as 256MB"),
    "_ms": Unit(partial(parse_duration, unit="ms"), "DURATION", "a duration such as 2s"),
    "_seconds": Unit(partial(parse_duration, unit="seconds"), "DURATION", "a duration such as 5m"),
    ".ttl": Unit(partial(parse_duration, unit="seconds"), "DURATION", "a duration such as 5m"),
}


def unit_of(name: str) -> Unit | None:
    """The unit that a setting's name ends in, as `memtable_bytes` and `cache_ttl_ms` do; None if there is none."""
    return next((unit for suffix, unit in _UNITS.items() if name.removesuffix("_max").endswith(suffix)), None)
