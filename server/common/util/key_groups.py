"""Groups key names for reports. A name can be a secret, as a session's is, so its variable parts are masked."""

import re
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Final, NamedTuple

__all__ = ["KeyGroup", "group_keys", "has_token", "masked"]

MASK: Final = "*"
_WORD_LETTERS_MAX: Final = 20
# A word in a few names each is an ID, such as a user's name, if so many others stand in the same place.
_RARE_NAMES_MAX: Final = 8
_RARE_WORDS_MAX: Final = 16
_TOKENS_PER_WORD: Final = 500
_CHANCE_LETTERS_MAX: Final = 3
_MERGED_WORDS_MAX: Final = 12
# Random letters often read like a word, so a last word of this length is masked unless two names have it.
_SECRET_LETTERS_MIN: Final = 8
_SEGMENT: Final = re.compile(r"[^:|{}]+")
_TOKEN: Final = re.compile(r"[^\W_]+|\*")
_WORD: Final = re.compile(r"(?:[A-Z]+|[a-z]*(?:[A-Z][a-z]{2,})*)\d?(?<!^\d)|[^\W\d_a-zA-Z]+")
_LAST_WORD: Final = re.compile(rf"(?:[a-z]{{{_SECRET_LETTERS_MIN},}}|[A-Z]{{{_SECRET_LETTERS_MIN},}})\d?}}?")
_UNPRONOUNCEABLE: Final = re.compile(r"(?i)[b-df-hj-np-tv-xz]{5}")


class KeyGroup(NamedTuple):
    """Names that differ only where `pattern` has a `MASK`.

    Attributes:
        database: None for channels.
        prefix: Covers these names and no other known one; empty if there is no such prefix.
    """

    database: int | None
    pattern: str
    prefix: str
    names: list[str]

    def __str__(self) -> str:
        return f"{self.pattern} ({'channels' if self.database is None else f'database {self.database}'})"


def group_keys(keys: Iterable[tuple[int | None, str]], others: Iterable[str] = ()) -> list[KeyGroup]:
    """The groups of names with their databases, the largest first. No prefix covers one of the `others` either.

    Names are decoded with "backslashreplace".
    """
    found = [(database, name, _SEGMENT.sub(_masked_segment, name)) for database, name in keys]
    patterns = _without_rare_words(Counter(pattern for *_, pattern in found))
    groups = defaultdict[tuple[int | None, str], list[str]](list)
    for database, name, pattern in found:
        groups[database, patterns[pattern]].append(name)
    known = sorted([*(name for _, name, _ in found), *others])
    ranked = sorted(groups.items(), key=lambda group: (-len(group[1]), group[0][1]))
    return [KeyGroup(*place, _own_prefix(place[1], names, known), names) for place, names in ranked]


def masked(name: str) -> str:
    """The pattern of a name of which no others are known."""
    return group_keys([(0, name)])[0].pattern


def has_token(name: str) -> bool:
    """Whether a name has a part that is no word, and is long enough for a secret."""
    return any(len(part) >= _SECRET_LETTERS_MIN and not _is_word(part) for part in _TOKEN.findall(name))


def _is_word(part: str) -> bool:
    return len(part) <= _WORD_LETTERS_MAX and bool(_WORD.fullmatch(part)) and not _UNPRONOUNCEABLE.search(part)


def _masked_segment(match: re.Match[str]) -> str:
    """A segment ends in `MASK` from its first part that is no word, such as a number or a token."""
    segment = match[0]
    if "@" in segment or "\\x" in segment:  # an address, or bytes that are no text
        return MASK
    for token in _TOKEN.finditer(segment):
        if not _is_word(token[0]):
            head = segment[: token.start()]
            return (head if head.strip("-_+/") else "") + MASK  # Base64 has these signs
    return segment


def _without_rare_words(counts: Mapping[str, int]) -> dict[str, str]:
    """For each pattern, the one in which the words that serve as IDs are masked too."""
    merged = {pattern: pattern for pattern in counts}
    for place in range(_MERGED_WORDS_MAX):
        tokens = {each: token for each, now in merged.items() if (token := next(_tokens_from(place, now), None))}
        siblings = defaultdict[str, Counter[str]](Counter)
        for each, token in tokens.items():
            siblings[token.string[: token.start()]][token[0]] += counts[each]
        rare = {head: _rare(words) for head, words in siblings.items()}
        for each, token in tokens.items():
            head, rest = token.string[: token.start()], token.string[token.start() :]
            is_lone = head and siblings[head][token[0]] == 1 and _LAST_WORD.fullmatch(rest)
            if is_lone or token[0] in rare[head]:
                merged[each] = head + _SEGMENT.sub(MASK, rest, count=1)
    return merged


def _rare(words: Counter[str]) -> set[str]:
    # A few of many random tokens happen to begin like a word.
    names_max = max(_RARE_NAMES_MAX, words[MASK] // _TOKENS_PER_WORD)
    rare = {word for word, names in words.items() if names <= names_max}
    return (
        rare
        if len(rare) > _RARE_WORDS_MAX
        else {word for word in rare if len(word) <= _CHANCE_LETTERS_MAX and words[MASK] > _RARE_WORDS_MAX}
    )


def _tokens_from(place: int, pattern: str) -> islice[re.Match[str]]:
    return islice(_TOKEN.finditer(pattern), place, None)


def _own_prefix(pattern: str, names: list[str], known: list[str]) -> str:
    prefix, _, rest = pattern.partition(MASK)
    # The prefix of user:*:lock also covers the users' other keys, even if none of them is known.
    if rest.strip(":|{}*"):
        return ""
    after = bisect_left(known, prefix) + len(names)
    return "" if after < len(known) and known[after].startswith(prefix) else prefix
