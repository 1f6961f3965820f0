"""What the options of a store may be."""

import operator
import os
from collections.abc import Collection
from datetime import timedelta
from pathlib import Path
from typing import SupportsIndex

from everwrite.errors import ConfigError
from everwrite.util.choices import parse_choice
from everwrite.util.quantities import unit_of

__all__ = ["choice_of", "number_of", "path_of"]

_LIMIT = 1 << 62


def choice_of(name: str, value: object, choices: Collection[str]) -> str:
    """The choice that an option names, in any case. Raises ConfigError."""
    try:
        return parse_choice(value, choices)
    except ValueError as error:
        raise ConfigError(f"{name} is {value!r}; it {error}") from None


def number_of(name: str, value: SupportsIndex | str | timedelta, least: int) -> int:
    """The integer that an option gives, in the unit that its name ends in.

    Raises ConfigError when it is none, less than `least`, or absurd.
    """
    unit = unit_of(name)
    try:
        if unit is not None and isinstance(value, str | timedelta):
            value = unit.parse(value)
        number = operator.index(value)  # type: ignore[arg-type]
    except ValueError as error:
        raise ConfigError(f"{name} is {value!r}; it {error}") from None
    except TypeError:
        raise ConfigError(f"{name} is {value!r}; it must be an integer") from None
    if not least <= number <= _LIMIT:
        raise ConfigError(f"{name} is {number}; it must be at least {least}, and at most {_LIMIT}")
    return number


def path_of(path: str | bytes | os.PathLike[str] | os.PathLike[bytes]) -> str:
    """The path of a folder, from the root: it stays the same wherever the process goes. Raises ConfigError for ""."""
    name = os.fsdecode(path)
    if not name:
        raise ConfigError("the path is empty: name the directory, '.' for the current one")
    return str(Path(name).absolute())
