"""Finds or drafts the preset that ends the races between regions."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import msgspec

from everwrite.server.common.settings.presets.catalog import Rule, catalog

__all__ = ["Race", "draft", "presets_for"]


class Race(msgspec.Struct, frozen=True, order=True):
    """Races of one `kind` on keys that begin with `prefix`, and the `setting` that their report advises."""

    prefix: str
    kind: str
    setting: str

    @property
    def rule(self) -> Rule:
        """The rule that has the effect of the setting."""
        path, _, value = self.setting.rpartition("=")
        name = path.rpartition(".")[2]
        return Rule((self.prefix,), home=True) if name == "home" else Rule((self.prefix,), settings={name: value})


def presets_for(race: Race) -> Iterator[tuple[str, str]]:
    """The library and the command of each built-in preset that covers the keys of a race, and ends it."""
    for name, preset in catalog().items():
        for rule in preset.rules:
            is_regional = rule.settings.get("scope") == "regional"
            is_advised = bool(race.rule.settings) and race.rule.settings.items() <= rule.settings.items()
            if (rule.home or is_regional or is_advised) and any(
                _overlaps(race.prefix, prefix) for prefix in rule.prefixes
            ):
                yield preset.library, f"everwrite preset apply {name}{' --keeper REGION' * is_regional}"
                break


def draft(races: Iterable[Race]) -> list[Rule]:
    """Rules that end all `races` that have a prefix. A home ends every kind, and replaces a scope that it overlaps."""
    found = sorted({race for race in races if race.prefix})
    homed = {race.prefix for race in found if race.rule.home}
    homed |= {race.prefix for race in found for home in homed if "scope" in race.rule.settings and _nests(race, home)}
    rules = []
    for prefix in dict.fromkeys(race.prefix for race in found):
        own = [race for race in found if race.prefix == prefix]
        why = f"Regions raced on these keys: {', '.join(dict.fromkeys(race.kind for race in own))}."
        settings = {name: value for race in own for name, value in race.rule.settings.items() if prefix not in homed}
        if "scope" in settings:
            why += " Add all other prefixes of this queue."
        rules.append(Rule((prefix,), why, settings, home=prefix in homed))
    return rules


def _overlaps(reported: str, prefix: str) -> bool:
    # A report shows only the leading words of a key.
    return reported.startswith(prefix) or (reported.endswith((":", ".")) and prefix.startswith(reported))


def _nests(race: Race, prefix: str) -> bool:
    return race.prefix.startswith(prefix) or prefix.startswith(race.prefix)
