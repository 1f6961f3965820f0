"""HIGHLIGHT and SUMMARIZE: they mark the words of a result that its query has found, and cut the text around them."""

import re
from bisect import bisect_left
from collections.abc import Iterator, Set
from dataclasses import dataclass
from typing import Final

from everwrite.server.search.schema.chinese import CHINESE, chinese_words
from everwrite.server.search.schema.tokens import fold_case, unescape
from everwrite.server.search.steps import Allowance, Steps, batches, sorted_in_steps

__all__ = ["Highlight", "Summary", "rewritten"]

# As in `words_of`.
_WORD: Final = re.compile(rb"(?:[\w\x80-\xff]++|\\.)++", re.DOTALL)
_WORDS_PER_STEP: Final = 1024
_SPAN_BYTES: Final = 130


@dataclass(slots=True)
class Highlight:
    """Without `fields` it applies to all TEXT fields."""

    fields: frozenset[bytes] = frozenset()
    opening: bytes = b"<b>"
    closing: bytes = b"</b>"


@dataclass(slots=True)
class Summary:
    """At most so many `fragments`, of so many `words`. Without `fields` it applies to all TEXT fields."""

    fields: frozenset[bytes] = frozenset()
    fragments: int = 3
    words: int = 20
    separator: bytes = b"... "


def _chinese_spans(text: bytes) -> Iterator[tuple[int, int]]:
    for word in _WORD.finditer(text):
        end = word.start()
        for each in chinese_words(word[0]):
            yield (start := text.index(each, end)), (end := start + len(each))


def rewritten(
    text: bytes,
    language: str,
    terms: Set[bytes],
    highlight: Highlight | None,
    summary: Summary | None,
    memory: Allowance,
) -> Steps[bytes]:
    """The text with its `terms` marked, or its fragments with the most of them. Raises `CommandError`."""
    spans: list[tuple[int, int]] = []
    found: list[int] = []  # indexes of `spans`
    words = _chinese_spans(text) if language == CHINESE else (each.span() for each in _WORD.finditer(text))
    for some in batches(words, _WORDS_PER_STEP):
        found += [at for at, (a, b) in enumerate(some, len(spans)) if unescape(fold_case(text[a:b])) in terms]
        spans += some
        memory.add(_SPAN_BYTES * len(some))
        yield None
    if highlight is not None:
        memory.add(len(found) * len(highlight.opening + highlight.closing))
    parts, ranges = list[bytes](), [(0, len(spans))]
    if summary is not None:
        ranges = yield from _fragments(found, len(spans), summary)
    for first, end in ranges if spans else ():
        offset = spans[first][0] if first else 0
        if highlight is not None:
            for marked in batches(found[bisect_left(found, first) : bisect_left(found, end)], _WORDS_PER_STEP):
                for begin, stop in map(spans.__getitem__, marked):
                    parts += text[offset:begin], highlight.opening, text[begin:stop], highlight.closing
                    offset = stop
                yield None
        parts.append(text[offset : spans[end - 1][1] if end < len(spans) else len(text)])
        if summary is not None and (found or end < len(spans)):
            parts.append(summary.separator)
    memory.add(-_SPAN_BYTES * len(spans))
    return b"".join(parts) if spans else text


def _fragments(found: list[int], count: int, summary: Summary) -> Steps[list[tuple[int, int]]]:
    """Disjoint ranges of words, in the text's order. Without a match, its beginning."""
    candidates, at, end = list[tuple[int, int, int]](), 0, 0
    while at < len(found):
        following = bisect_left(found, found[at] + summary.words)
        # The context is divided between both sides, as far as they have words.
        spare = summary.words - (found[following - 1] - found[at] + 1)
        first = max(min(found[at] - spare // 2, count - summary.words), end)
        end = min(first + summary.words, count)
        candidates.append((at - following, first, end))
        at = following
        if len(candidates) % _WORDS_PER_STEP == 0:
            yield None
    best = yield from sorted_in_steps(candidates, tuple, summary.fragments)
    return sorted(each[1:] for each in best) or [(0, min(summary.words, count))]
