"""Reads the arguments of a search command, with errors that name the option."""

import math
from collections.abc import Collection, Mapping, Sequence

from everwrite.server.commands.resp.arguments import CommandError, shown

__all__ = ["Words", "number_in", "parameter_of", "unsupported"]


def unsupported(what: str, name: bytes) -> CommandError:
    """The error for a word that is misspelled, or that only Redis has."""
    return CommandError(f"ERR unknown or unsupported {what} '{shown(name)}'")


def number_in(text: bytes) -> float | None:
    """A decimal number or an infinity; None for any other text."""
    try:
        number = float(text)
    except ValueError:
        return None
    return None if math.isnan(number) or b"_" in text else number


def parameter_of(parameters: Mapping[bytes, bytes], name: bytes) -> bytes:
    """A value of PARAMS. Raises `CommandError`."""
    if name not in parameters:
        raise CommandError(f"ERR No such parameter '{shown(name)}'")
    return parameters[name]


class Words:
    """A cursor over arguments; `len` counts those left. Its methods raise `CommandError`, naming the last `option`."""

    def __init__(self, words: Sequence[bytes], option: bytes = b"") -> None:
        self._left, self._option = list(words)[::-1], option

    def __len__(self) -> int:
        return len(self._left)

    def error(self, problem: str) -> CommandError:
        """The error for a bad argument of the current option."""
        return CommandError(f"ERR bad arguments for {shown(self._option)}: {problem}")

    def take(self) -> bytes:
        """The next word."""
        if not self._left:
            raise self.error("one is missing")
        return self._left.pop()

    def option(self) -> bytes:
        """The next word in upper case, which begins an option."""
        self._option = self.take().upper()
        return self._option

    def accept(self, *options: bytes) -> bytes:
        """As `option` if the next word is one of these; otherwise empty."""
        return self.option() if self._left and self._left[-1].upper() in options else b""

    def choice(self, choices: Collection[str]) -> str:
        """The next word, which is one of these upper-case names."""
        if (given := shown(self.take())).upper() not in choices:
            raise self.error(f"'{given}' is not one of {', '.join(choices)}")
        return given.upper()

    def integer(self, least: int, most: int) -> int:
        """The next word, an integer within these bounds."""
        text = self.take()
        if not (text.isdigit() and len(text) < 20 and least <= int(text) <= most):
            raise self.error(f"'{shown(text)}' is not an integer from {least} to {most}")
        return int(text)

    def number(self, least: float, most: float) -> float:
        """The next word, a number within these bounds."""
        if (number := number_in(text := self.take())) is None or not least <= number <= most:
            raise self.error(f"'{shown(text)}' is not a number from {least:g} to {most:g}")
        return number

    def counted(self, most: int = 4096) -> list[bytes]:
        """A count, and as many words."""
        return [self.take() for _ in range(self.integer(0, most))]

    def group(self) -> Words:
        """A cursor over `counted` words."""
        return Words(self.counted(), self._option)
