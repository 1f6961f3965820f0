"""Recognises libraries by their keys and channels."""

import re
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from everwrite.server.common.settings.presets.catalog import Preset, catalog
from everwrite.server.common.util.key_groups import KeyGroup, group_keys, has_token, masked

__all__ = ["NAME_BYTES_MAX", "Sample", "Suggestion", "is_typable", "suggest"]

# Longer names may be cut to this.
NAME_BYTES_MAX: Final = 256
_PRIORITY: Final = r"(\W{1,4}\d)?"


class Sample(NamedTuple):
    """The `names` of keys with their databases, and those of channels with None.

    Each of the `facts` is a key, a zero byte, and something that it holds: its type; `stream FIELD GROUP` for each
    consumer group; or, for a binding of Celery, `queue NAME` and `channel NAME`.
    """

    names: list[tuple[int | None, bytes]]
    facts: list[bytes]


class Suggestion(NamedTuple):
    """The `arguments` for `everwrite preset apply`.

    `presets`: the number of names that each preset's library made. `unknown`: the other names. `captured`: the groups
    of those that a suggested preset would change too. `uncovered`: why keys of a library got no argument.
    """

    arguments: list[str]
    presets: dict[str, int]
    unknown: list[KeyGroup]
    captured: list[KeyGroup]
    uncovered: list[str]


def suggest(sample: Sample, files: Mapping[str, Preset] | None = None) -> Suggestion:
    """Classify the keys and channels, with the built-in presets and the user's own `files`."""
    names = [(database, name.decode(errors="backslashreplace")) for database, name in sample.names]
    texts, facts = [text for _, text in names], [each.decode(errors="backslashreplace") for each in sample.facts]
    recognised, counts = set[str](), dict[str, int]()
    arguments, covered, uncovered = list[str](), list[str](), list[str]()
    for name, preset in {**catalog(), **(files or {})}.items():
        signatures = preset.signatures
        if files and name in files and not (signatures or preset.contents):
            signatures = tuple(f"{re.escape(prefix)}.*" for prefix in preset.prefixes)
        if not (matches := _matches(signatures, texts) + _matches(preset.contents, facts)):
            continue
        prefixes = {match.groupdict().get("prefix") or "" for match in matches}
        custom = sorted(each for each in prefixes if each and not each.startswith(preset.prefixes))
        own = [each for each in custom if is_typable(each) and not has_token(each)]
        uncovered += (f"{name} cannot name the prefix {masked(each)}" for each in custom if each not in own)
        if not preset.rules[0].prefixes:
            uncovered += [" ".join([f"{name} needs a prefix.", *preset.notes[:1]])] * ("" in prefixes)
        elif preset.additive or not custom or any(match.string.startswith(preset.prefixes) for match in matches):
            arguments.append(name)
            covered += preset.prefixes
        arguments += (f"{name}={prefix}" for prefix in own)
        # A prefix that ends in a letter is a whole name, such as a queue's: it also covers unrelated keys.
        patterns = [re.escape(each) + (_PRIORITY if each[-1].isalnum() else ".*") for each in own]
        known = {match.string for match in (*matches, *_matches((*preset.other_keys, *patterns), texts))}
        known |= {match.string.rpartition("\0")[0] for match in matches if "\0" in match.string}
        counts[name] = sum(text in known for text in texts)
        recognised |= known
    unknown = group_keys((each for each in names if each[1] not in recognised), recognised)
    for argument in [*arguments]:
        prefix = argument.partition("=")[2]
        if prefix and (other := next((g for g in unknown if any(x.startswith(prefix) for x in g.names)), None)):
            arguments.remove(argument)
            uncovered.append(f"{argument} would also apply to {other}")
    captured = [group for group in unknown if any(text.startswith(tuple(covered)) for text in group.names)]
    return Suggestion(arguments, counts, unknown, captured, uncovered)


def _matches(patterns: Iterable[str], texts: list[str]) -> list[re.Match[str]]:
    return [match for each in patterns for match in map(re.compile(each, re.DOTALL).fullmatch, texts) if match]


def is_typable(prefix: str) -> bool:
    """Whether a prefix of a decoded name can be given on the command line."""
    return prefix.isprintable() and not {*prefix} & {",", "\\"}
