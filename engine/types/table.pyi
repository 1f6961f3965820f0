from typing import Any

KINDS: tuple[Any, ...]
KIND_NAMES: tuple[str, ...]
EVENT_NAMES: tuple[str, ...]
REDIS_NAMES: tuple[str, ...]
KIND_NUMBERS: dict[str, int]
TYPE_FOLDERS: tuple[str, ...]
TYPE_NAMES: tuple[str, ...]

def types_with(traits: str) -> frozenset[str]: ...
