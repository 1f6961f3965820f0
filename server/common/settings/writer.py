"""A configuration written as the file that is read to it again."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import msgspec

from everwrite.server.common.settings.config import SETTINGS, TABLES, Bucket, NodeConfig, Peer
from everwrite.server.common.settings.main_settings import rank

__all__ = ["to_toml"]


def to_toml(
    config: NodeConfig, origins: Mapping[str, str] | None = None, *, only: Collection[str] | None = None
) -> str:
    """The configuration as a file that `load` reads to the same values; with `origins`, a comment on each line.

    With `only`, top-level settings that it does not name are left to their defaults on the machine that reads the file.
    """

    def line(key: str, value: Any, path: str) -> str:
        text = f"{key} = {_toml_value(value)}"
        return f"{text}  # {_toml_string(origins[path])[1:-1]}" if origins else text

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


def _toml_value(value: Any) -> str:
    if isinstance(value, tuple):
        return f"[{', '.join(map(_toml_value, value))}]"
    return str(value).lower() if isinstance(value, bool | int | float) else _toml_string(str(value))


def _toml_string(text: str) -> str:
    escape = {'"': '\\"', "\\": "\\\\"}
    return '"' + "".join(escape.get(c) or (c if c.isprintable() else f"\\U{ord(c):08x}") for c in text) + '"'
