"""Reads the presets, and works out which of their settings a cluster lacks."""

from collections.abc import Callable, Collection, Iterable, Mapping
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from everwrite.errors import ConfigError
from everwrite.server.common.settings.global_settings import Settings, Value, taken

__all__ = ["Preset", "PresetPlan", "Rule", "catalog", "find", "plan", "select"]

# Presets of release 0.6. A node whose configuration names one must still start.
_RETIRED: Final = ("celery-redbeat", "django-cacheops", "limits-strict", "socket.io")


class Rule(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Bucket `settings` for each of the `prefixes`, and whether they need a `home` region."""

    prefixes: tuple[str, ...]
    why: str = ""
    settings: dict[str, Value] = {}
    home: bool = False


class Preset(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of a preset's file. A user's own prefixes replace those of the first rule, unless it is `additive`.

    `signatures` are regular expressions for whole keys and channels that identify the library, and `contents` for the
    facts of a `Sample`; a group `prefix` captures a user's own prefix. `other_keys` match the rest of its keys.
    `round_trips` are those that the library pays outside the home without the preset, and `gives_up` is its price.
    """

    library: str
    rules: tuple[Rule, ...]
    round_trips: str = ""
    gives_up: str = ""
    additive: bool = False
    notes: tuple[str, ...] = ()
    signatures: tuple[str, ...] = ()
    contents: tuple[str, ...] = ()
    other_keys: tuple[str, ...] = ()

    @property
    def prefixes(self) -> tuple[str, ...]:
        """The prefixes of all rules."""
        return tuple(prefix for rule in self.rules for prefix in rule.prefixes)


class PresetPlan(NamedTuple):
    """The settings to add, the prefixes that need a home, and existing settings that differ from a preset's."""

    changes: dict[str, Value]
    homes: list[str]
    kept: dict[str, Value]


@cache
def catalog() -> Mapping[str, Preset]:
    """All presets by name."""
    files = sorted(Path(__file__).parent.glob("*.toml"), key=lambda file: file.stem)
    return {file.stem: msgspec.toml.decode(file.read_bytes(), type=Preset) for file in files}


def find(name: str, read: Callable[[str], Preset] | None = None) -> tuple[str, Preset]:
    """The usual spelling and the content of a built-in preset, or of a file that `read` reads. Raises ConfigError."""
    if name.lower().endswith(".toml") or "/" in name:
        if read is None:
            raise ConfigError(f"{name[:100]!r} is a file: apply it with `everwrite preset apply`")
        return name, read(name)
    if (name := _spelling(name)) in _RETIRED:
        raise ConfigError(f"the preset {name} was removed: the library is right in every region without it")
    if name not in catalog():
        known = ", ".join(catalog())
        raise ConfigError(f"there is no preset {name[:100]!r}: there are {known}; a file's name ends with .toml")
    return name, catalog()[name]


def _spelling(name: str) -> str:
    return name.strip().lower().replace("_", "-")


def select(arguments: Iterable[str], read: Callable[[str], Preset] | None = None) -> dict[str, Preset]:
    """The presets for arguments such as `celery`, `celery=emails` and `shop.toml`. Raises as `find` does.

    Without `read`, the arguments are of a node's configuration, in which retired presets have no effect.
    """
    known, selected = dict[str, Preset](), dict[str, list[str]]()
    for argument in arguments:
        name, sign, prefix = argument.partition("=")
        if read is None and _spelling(name) in _RETIRED:
            continue
        name, preset = find(name, read)
        known[name] = preset
        if sign and (not prefix or "," in prefix):
            raise ConfigError(f"{argument[:100]!r}: give one prefix at a time, as in {name}=first {name}=second")
        prefixes = selected.setdefault(name, [])
        if not (prefix or preset.rules[0].prefixes):
            raise ConfigError(" ".join([f"{name} has no default prefix: give {name}=PREFIX.", *preset.notes[:1]]))
        if preset.additive or not prefix:
            prefixes += preset.rules[0].prefixes
        if prefix:
            taken(f"buckets.{prefix}.scope", "global")
            prefixes.append(prefix)
    return {name: _with_prefixes(known[name], prefixes) for name, prefixes in selected.items()}


def _with_prefixes(preset: Preset, prefixes: list[str]) -> Preset:
    first, *others = preset.rules
    return replace(preset, rules=(replace(first, prefixes=tuple(dict.fromkeys(prefixes))), *others))


def plan(presets: Iterable[Preset], settings: Settings, homed: Collection[str], keeper: str = "") -> PresetPlan:
    """What a cluster with these `settings` and `homed` prefixes lacks. No existing setting is overwritten.

    `keeper` is the region that keeps the keys of prefixes that become regional; without one they must have none.
    """
    found = PresetPlan({}, [], {})
    rules = [(prefix, rule) for preset in presets for rule in preset.rules for prefix in rule.prefixes]
    own = {(f"buckets.{prefix}.{name}", value) for prefix, rule in rules for name, value in rule.settings.items()}
    # Shorter prefixes come first, since their settings cover the longer ones.
    for prefix, rule in sorted(rules, key=lambda each: each[0]):
        if rule.home and not prefix.startswith((*homed, *found.homes)):
            found.homes.append(prefix)
        for name, value in rule.settings.items():
            paths = [f"buckets.{prefix[:end]}.{name}" for end in range(len(prefix), 0, -1)]
            current = {**settings, **found.changes}
            if effective := next((path for path in paths if path in current), None):
                if current[effective] == value:
                    continue
                # A rule may make an exception to another rule, but not to the operator's setting.
                if effective == paths[0] or (effective, current[effective]) not in own:
                    found.kept[effective] = current[effective]
                    continue
            found.changes[paths[0]] = taken(paths[0], value)
            if keeper and (name, value) == ("scope", "regional"):
                found.changes[f"buckets.{prefix}.keeper"] = keeper
    return found
