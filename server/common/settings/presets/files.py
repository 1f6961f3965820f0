"""Reads users' own preset files (docs/reference/presets.md)."""

import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from everwrite.errors import ConfigError
from everwrite.server.common.settings.config import parse_toml, read_text, suggestion
from everwrite.server.common.settings.global_settings import KINDS, Value, taken
from everwrite.server.common.settings.presets.catalog import Preset, Rule

__all__ = ["read_preset"]

# The keeper depends on the cluster, so it is an option of the command.
_SETTINGS: Final = [name for section, name in KINDS if section == "buckets" and name != "keeper"]
_LISTS: Final = ("prefixes", "notes", "signatures", "contents", "other_keys")
_EXAMPLE: Final = 'prefixes = ["jobs:"] and settings = { scope = "regional" } or home = true'


def read_preset(file: str) -> Preset:
    """The preset in a TOML file. Raises ConfigError, which names the file and the place in it."""
    table = _checked(parse_toml(read_text(Path(file)), file), Preset, file)
    tables = table.get("rules")
    if not (tables and isinstance(tables, list) and all(isinstance(each, dict) for each in tables)):
        raise ConfigError(f"{file}: needs one or more tables [[rules]], each with {_EXAMPLE}")
    rules = tuple(_rule(each, f"{file}: rule {number}", number == 1) for number, each in enumerate(tables, 1))
    preset: Preset = _converted({"library": Path(file).stem, **table, "rules": ()}, Preset, file)
    for pattern in (*preset.signatures, *preset.contents, *preset.other_keys):
        try:
            re.compile(pattern)
        except (re.error, OverflowError, RecursionError) as error:
            raise ConfigError(f"{file}: {pattern[:100]!r} is no regular expression: {error}") from None
    if problem := next(_contradictions(rules), None):
        raise ConfigError(f"{file}: {problem}")
    return replace(preset, rules=rules)


def _checked(table: Mapping[str, Any], struct: type[msgspec.Struct], where: str) -> dict[str, Any]:
    """`table` with a list in place of a single text. Raises ConfigError for a key that `struct` lacks."""
    known = list(struct.__struct_fields__)
    for key in table:
        if key in _SETTINGS and struct is Rule:
            raise ConfigError(f"{where}: {key}: is a bucket setting: write settings = {{ {key} = ... }}")
        if key in Rule.__struct_fields__ and key not in known:
            raise ConfigError(f"{where}: {key}: belongs below a line [[rules]]")
        if key in Preset.__struct_fields__ and key not in known:
            raise ConfigError(f"{where}: {key}: belongs above the first line [[rules]]")
        if key not in known:
            raise ConfigError(f"{where}: {key[:100]}: unknown key; {suggestion(key, known)}")
    return {key: [value] if key in _LISTS and isinstance(value, str) else value for key, value in table.items()}


def _converted(table: Mapping[str, Any], struct: type[Any], where: str) -> Any:
    try:
        return msgspec.convert(table, struct)
    except msgspec.ValidationError as error:
        raise ConfigError(f"{where}: {str(error).replace('$.', '')}") from None


def _rule(table: Mapping[str, Any], where: str, is_first: bool) -> Rule:
    table = _checked(table, Rule, where)
    given = table.pop("settings", {})
    if not isinstance(given, dict):
        raise ConfigError(f'{where}: settings: must be a table, as in settings = {{ scope = "regional" }}')
    if not isinstance(table.get("home", False), bool):
        raise ConfigError(f"{where}: home: must be true or false; `preset apply --home REGION` names the region")
    rule: Rule = _converted(table, Rule, where)
    if not (rule.prefixes or is_first) or not (given or rule.home):
        raise ConfigError(f"{where}: has no effect: it needs {_EXAMPLE}")
    for prefix in rule.prefixes:
        if not prefix or prefix != prefix.strip() or prefix.endswith("*") or "," in prefix:
            raise ConfigError(
                f"{where}: {prefix[:100]!r}: a prefix is the literal beginning of keys, without a comma, a final * or "
                'surrounding spaces, as in prefixes = ["jobs:", "mail:"]'
            )
    for name in given:
        if name not in _SETTINGS:
            raise ConfigError(f"{where}: settings.{name[:100]}: unknown setting; {suggestion(name, _SETTINGS)}")
    try:
        for prefix in rule.prefixes:
            taken(f"buckets.{prefix}.scope", "global")
        return replace(rule, settings={name: taken(f"buckets.PREFIX.{name}", value) for name, value in given.items()})
    except ConfigError as error:
        raise ConfigError(f"{where}: {str(error).replace('buckets.PREFIX.', 'settings.')}") from None


def _contradictions(rules: tuple[Rule, ...]) -> Iterator[str]:
    values: dict[tuple[str, str], Value] = {}
    for rule in rules:
        for prefix in rule.prefixes or ("PREFIX",):
            for name, value in rule.settings.items():
                if (other := values.setdefault((prefix, name), value)) != value:
                    yield f"{prefix} gets both {name} = {other} and {value}: remove one"
    regional = tuple(prefix for (prefix, name), value in values.items() if (name, value) == ("scope", "regional"))
    for rule in rules:
        for prefix in rule.prefixes or ("PREFIX",):
            if prefix.startswith(regional) and (rule.home or rule.settings.get("scope") == "global"):
                yield f"{prefix} is regional, so it can have neither a home nor a global scope: remove one"
