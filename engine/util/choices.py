"""Enumerated values and switches, in any case."""

from collections.abc import Collection
from typing import Final

__all__ = ["parse_choice", "parse_switch"]

_SWITCHES: Final = dict.fromkeys(("on", "true", "yes", "1"), True) | dict.fromkeys(("off", "false", "no", "0"), False)


def parse_choice(value: object, choices: Collection[str]) -> str:
    """Return the choice that `value` names, ignoring case, surrounding space, and `-` for `_`. Raises ValueError.

    >>> from everwrite.util.choices import parse_choice
    >>> parse_choice("local-quorum", ["ONE", "LOCAL_QUORUM"]), parse_choice("Always", ["always", "os"])
    ('LOCAL_QUORUM', 'always')
    """
    if isinstance(value, str):
        if value in choices:
            return value
        folded = _fold(value)
        for choice in choices:
            if _fold(choice) == folded:
                return choice
    raise ValueError(f"must be one of {', '.join(choices)}")


def parse_switch(text: str) -> bool:
    """Parse on/off, true/false, yes/no or 1/0. Raises ValueError."""
    return _SWITCHES[parse_choice(text, _SWITCHES)]


def _fold(text: str) -> str:
    return text.strip().lower().replace("-", "_")
