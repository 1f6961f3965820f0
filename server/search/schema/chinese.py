"""Finds the words in Chinese text, which has no blanks between them. The dictionary is in the extra `chinese`."""

import importlib
import importlib.metadata
import mmap
import re
from collections.abc import Callable, Iterator
from functools import cache
from typing import Final

from everwrite.server.commands.resp.arguments import CommandError

__all__ = ["CHINESE", "chinese_words", "dictionary_version"]

CHINESE: Final = "chinese"
# The library maps about 40 MiB, and ends the process if it cannot.
_ADDRESS_BYTES: Final = 64 << 20
_HAN: Final = "\u3005\u3007\u3400-\u9fff\uf900-\ufaff\U00020000-\U000323af"
# General, ideographic and full-width.
_PUNCTUATION: Final = "\xb7\u2000-\u206f\u3000-\u303f\uff01-\uff0f\uff1a-\uff20\uff3b-\uff40\uff5b-\uff65"
# The length bounds one call of the library.
_RUN: Final = re.compile(f"([{_HAN}]{{1,1024}})|[^{_HAN}{_PUNCTUATION}]+")


@cache
def _library() -> tuple[Callable[[str], list[str]], str]:
    try:
        mmap.mmap(-1, _ADDRESS_BYTES, mmap.MAP_PRIVATE, mmap.PROT_READ).close()
    except OSError:
        raise CommandError(
            f"ERR LANGUAGE chinese needs {_ADDRESS_BYTES >> 20} MiB more address space: raise `ulimit -v`, and restart"
        ) from None
    try:
        # The import builds the dictionary without releasing the GIL, so a thread would not shorten the pause.
        return importlib.import_module("rjieba").cut, importlib.metadata.version("rjieba")
    except ImportError:
        raise CommandError(
            "ERR LANGUAGE chinese needs an extra on every node: pip install 'everwrite[chinese]', and restart"
        ) from None
    except Exception as error:
        # Definitions replicate, so a broken library must not end the node at each start.
        raise CommandError(
            f"ERR the library for LANGUAGE chinese cannot be loaded: {error!r}; reinstall rjieba, and restart"
        ) from None


def dictionary_version() -> str:
    """The library's release, on which the words depend. Raises `CommandError` if it cannot be loaded."""
    return _library()[1]


def chinese_words(word: bytes) -> Iterator[bytes]:
    """The words within one that `words_of` has found. Raises `CommandError` without the library."""
    for run in _RUN.finditer(word.decode("utf-8", "surrogateescape")):
        for each in _library()[0](run[0]) if run[1] else (run[0],):
            yield each.encode("utf-8", "surrogateescape")
