"""The tables of a cluster file that describe the deployment, and not the nodes' own settings."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, TypeVar

import msgspec

from everwrite.server.common.settings.config import suggestion
from everwrite.util.quantities import parse_size

__all__ = ["Resources", "read_table"]

Table = TypeVar("Table", bound=msgspec.Struct)


class Resources(msgspec.Struct, frozen=True):
    """What each node gets: `cpu` in cores, and two sizes."""

    cpu: float = 1
    memory: str = "4GiB"
    disk: str = "50GiB"

    def __post_init__(self) -> None:
        if not 0.001 <= self.cpu < math.inf:
            raise ValueError("cpu: must be a number of cores above 0")
        for name, text in ("memory", self.memory), ("disk", self.disk):
            try:
                size = parse_size(text)
            except ValueError as error:
                raise ValueError(f"{name}: {error}") from None
            if size < 256 << 20:
                raise ValueError(f"{name}: must be at least 256MiB")


def read_table(file: Mapping[str, Any], name: str, kind: type[Table], source: str, problems: list[str]) -> Table | None:
    """The table `name` of a cluster file. None if it is absent, or if its faults were added to `problems`."""
    if (table := file.get(name)) is None:
        return None
    known = list(kind.__struct_fields__)
    if isinstance(table, dict) and (unknown := [key for key in table if key not in known]):
        problems += (f"{source}: {name}: {key}: unknown key; {suggestion(key, known)}" for key in unknown)
        return None
    try:
        return msgspec.convert(table, kind)
    except msgspec.ValidationError as error:
        problems.append(f"{source}: {name}: {str(error).replace('`$.', '`')}")
        return None
