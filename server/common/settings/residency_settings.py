"""The settings `regions`, `standby` and `elsewhere` of buckets and databases."""

import re
from collections.abc import Iterator, Mapping
from typing import Final

from everwrite.crdt.key_filter import KeyFilter
from everwrite.errors import ConfigError
from everwrite.server.common.placement.residency import Rule, Rules

__all__ = [
    "check_rules",
    "forwarded_keys",
    "is_residency",
    "named_regions",
    "normalize_regions",
    "normalize_standby",
    "rules_in",
]

RULES_MAX: Final = 64
_NONE: Final = "none"
_NAME: Final = re.compile(r"[^\s,;:]+")


def normalize_regions(given: object) -> str:
    """Sort a list of regions, which may be text with commas. Raises ValueError."""
    names = {str(name).strip() for name in (given if isinstance(given, list) else str(given).split(","))}
    if not (names and all(map(_NAME.fullmatch, names))):
        raise ValueError(given)
    return ",".join(sorted(names))


def normalize_standby(given: object) -> str:
    """Sort `OWNER:STANDBY,...;OWNER:...`, or accept `none`. Raises ValueError."""
    if str(given).strip().lower() == _NONE:
        return _NONE
    items = [item.partition(":") for item in str(given).split(";")]
    pairs = {owner.strip(): normalize_regions(others) for owner, _, others in items}
    if len(pairs) < len(items) or not all(map(_NAME.fullmatch, pairs)):
        raise ValueError(given)
    return ";".join(f"{owner}:{others}" for owner, others in sorted(pairs.items()))


def is_residency(path: str) -> bool:
    """Whether a setting is one of these."""
    return path.startswith(("buckets.", "databases.")) and path.endswith((".regions", ".standby", ".elsewhere"))


def _rules(settings: Mapping[str, object]) -> Iterator[tuple[str, Rule]]:
    for stem in sorted({path.rpartition(".")[0] for path in settings if is_residency(path)}):
        section, _, name = stem.partition(".")
        regions, text, keeper = (str(settings.get(f"{stem}.{each}", "")) for each in ("regions", "standby", "keeper"))
        items = [item.split(":") for item in text.split(";") if ":" in item]
        standby = tuple((owner, () if others == _NONE else tuple(others.split(","))) for owner, others in items)
        where = (0, name.encode()) if section == "buckets" else (int(name), b"")
        yield stem, Rule(*where, tuple(filter(None, regions.split(","))), standby if text else None, text and keeper)


def rules_in(settings: Mapping[str, object]) -> Rules:
    """The residency rules of a configuration."""
    return tuple(sorted((rule for _, rule in _rules(settings)), key=lambda rule: (rule.prefix, rule.number)))


def forwarded_keys(settings: Mapping[str, object]) -> KeyFilter:
    """The global keys whose requests other regions may forward: all their rules have to allow it."""
    chosen = {
        rule.prefix or rule.number: settings.get(f"{stem}.elsewhere") == "forward" for stem, rule in _rules(settings)
    }
    return KeyFilter(
        (each for each in chosen if isinstance(each, bytes)), (),
        lambda number, tag, prefix: not tag and {chosen.get(number), chosen.get(prefix)} - {None} == {True},
    )  # fmt: skip


def named_regions(path: str, value: object) -> set[str]:
    """The regions in a setting `regions` or `standby`; none for any other setting."""
    rules = rules_in({path: value}) if path.endswith((".regions", ".standby")) else ()
    standby = (name for rule in rules for owner, others in rule.standby or () for name in (owner, *others))
    return {*standby, *(name for rule in rules for name in rule.regions)}


def check_rules(settings: Mapping[str, object]) -> None:
    """Raise ConfigError for malformed rules."""
    rules = dict(_rules(settings))
    if len(rules) > RULES_MAX:
        raise ConfigError(f"{len(rules)} buckets and databases have residency rules, and the limit is {RULES_MAX}")
    for stem, rule in rules.items():
        regional = settings.get(f"{stem}.scope") == "regional"
        if rule.prefix.startswith(b"\0"):
            raise ConfigError(f"{stem!r}: a restricted prefix cannot begin with a zero byte, which marks stored keys")
        if rule.standby is not None and not regional:
            raise ConfigError(f"{stem}.standby needs {stem}.scope = regional: set or remove both")
        if f"{stem}.elsewhere" in settings and (regional or not rule.regions):
            raise ConfigError(f"{stem}.elsewhere needs {stem}.regions, and a scope that is not regional")
