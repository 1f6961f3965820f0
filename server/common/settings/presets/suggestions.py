"""Recognises libraries by the names of their keys and channels."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from everwrite.server.common.settings.presets.catalog import catalog

__all__ = ["NAME_BYTES_MAX", "Suggestion", "suggest"]

# Longer names may be cut to this.
NAME_BYTES_MAX: Final = 256
_PREFIX: Final = re.compile(r"[^:]{0,20}:|\D*")


class Suggestion(NamedTuple):
    """The `arguments` for `everwrite preset apply`, and numbers of names.

    `presets`: by the preset whose library made them. `unknown`: the others, by prefix. `captured`: those of the
    unknown ones that a suggested preset would change too.
    """

    arguments: list[str]
    presets: dict[str, int]
    unknown: dict[str, int]
    captured: dict[str, int]


def suggest(names: Collection[bytes]) -> Suggestion:
    """Classify the names of keys and channels."""
    unknown = texts = [name.decode(errors="backslashreplace") for name in names]
    arguments, counts, covered = list[str](), dict[str, int](), list[str]()
    for name, preset in catalog().items():
        if not (matches := _matches(preset.signatures, texts)):
            continue
        prefixes = {prefix for match in matches if (prefix := match.groupdict().get("prefix"))}
        own = tuple(sorted(each for each in prefixes if not each.startswith(preset.prefixes) and _is_typable(each)))
        if preset.additive or not own or any(match.string.startswith(preset.prefixes) for match in matches):
            arguments.append(name)
            covered += preset.prefixes
        arguments += (f"{name}={prefix}" for prefix in own)
        covered += own
        # A prefix that ends in a letter is a whole name, such as a queue's: it also covers unrelated keys.
        patterns = [re.escape(each) + (r"(\x06\x16\d+)?" if each[-1].isalnum() else ".*") for each in own]
        known = {match.string for match in (*matches, *_matches((*preset.other_keys, *patterns), texts))}
        counts[name] = sum(text in known for text in texts)
        unknown = [text for text in unknown if text not in known]
    captured = (text for text in unknown if text.startswith(tuple(covered)))
    return Suggestion(arguments, counts, _by_prefix(unknown), _by_prefix(captured))


def _matches(patterns: Iterable[str], texts: list[str]) -> list[re.Match[str]]:
    return [match for each in patterns for match in map(re.compile(each, re.DOTALL).fullmatch, texts) if match]


def _is_typable(prefix: str) -> bool:
    return prefix.isprintable() and not {*prefix} & {",", "\\"}


def _by_prefix(texts: Iterable[str]) -> dict[str, int]:
    return dict(Counter(match[0] for match in map(_PREFIX.match, texts) if match).most_common())
