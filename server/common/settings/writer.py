"""Writes TOML: single lines, and a node's whole configuration."""

from collections.abc import Collection, Mapping
from typing import Any

import msgspec
import tomlkit

from everwrite.server.common.settings.config import SETTINGS, TABLES, Bucket, NodeConfig, Peer
from everwrite.server.common.settings.main_settings import rank

__all__ = ["to_toml", "toml_line"]


def toml_line(key: str, value: Any) -> str:
    """`key = value` on one line, with a mapping as an inline table."""
    if isinstance(value, Mapping):
        return f"{tomlkit.key(key).as_string()} = {{ {', '.join(toml_line(*item) for item in value.items())} }}"
    return _printable(tomlkit.dumps({key: msgspec.to_builtins(value, enc_hook=str)}).removesuffix("\n"))


def to_toml(
    config: NodeConfig, origins: Mapping[str, str] | None = None, *, only: Collection[str] | None = None
) -> str:
    """The configuration as a file that `load` reads to the same values; with `origins`, a comment on each line.

    With `only`, top-level settings that it does not name are left to their defaults on the machine that reads the file.
    """

    def line(key: str, value: Any, path: str) -> str:
        return toml_line(key, value) + (f"  # {_printable(origins[path])}" if origins else "")

    lines = [
        line(setting.path, getattr(config, setting.path), setting.path)
        for setting in sorted(SETTINGS, key=lambda setting: rank(setting.path))
        if "." not in setting.path
        and setting.path not in ("peers", "buckets")
        and getattr(config, setting.path) is not None
        and (only is None or setting.path in only)
    ]
    for name, struct in TABLES.items():
        table = getattr(config, name)
        if table is not None:
            lines += ["", f"[{name}]"]
            given = {key: getattr(table, key) for key in struct.__struct_fields__}
            lines += [line(key, value, f"{name}.{key}") for key, value in given.items() if value is not None]
    entries: list[tuple[str, type[msgspec.Struct], msgspec.Struct]] = [
        *(("buckets", Bucket, bucket) for bucket in config.buckets),
        *(("peers", Peer, peer) for peer in config.peers),
    ]
    for path, struct, entry in entries:
        lines += ["", f"[[{path}]]"]
        lines += [
            line(field.name, getattr(entry, field.name), path)
            for field in msgspec.structs.fields(struct)
            if getattr(entry, field.name) != field.default
        ]
    return "\n".join(lines) + "\n"


def _printable(text: str) -> str:
    # tomlkit escapes only ASCII control characters, and the text may go to a terminal.
    return "".join(each if each.isprintable() else f"\\U{ord(each):08x}" for each in text)
