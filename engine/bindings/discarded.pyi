from typing import NamedTuple

from everwrite.replica.store import Store

LOST: str
DOUBTFUL: str
ROLLBACK: str
OVERRIDE: str
VOID_RULES: tuple[str, ...]
RULE_NAMES: dict[int, str]

class Discarded(NamedTuple):
    key: bytes
    rule: str
    kind: str
    at_ms: int
    winner: tuple[int, int]
    loser: tuple[int, int]
    value: bytes | None
    loser_value: bytes | None
    content: tuple[tuple[bytes, bytes], ...] | None = None
    expiry_ms: int | None = None

def notes_bytes(store: Store) -> int: ...
def take_notes(store: Store) -> tuple[list[Discarded], int]: ...
