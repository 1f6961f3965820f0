from typing import NamedTuple

from typing_extensions import disjoint_base

PART_BYTES: int
EARLY_MEMORY_BYTES: int
WAITING_BYTES: int
WAITING_STATES: int

class PartPosition(NamedTuple):
    name: int
    number: int
    total: int

def position_of(state: bytes) -> PartPosition | None: ...
def is_shared(scope: object) -> bool: ...
def split_state(state: bytes, limit: int = 0) -> list[bytes]: ...
def as_body(states: list[bytes]) -> bytes: ...

@disjoint_base
class PartialState:
    @property
    def count(self) -> int: ...
    @property
    def touched_ms(self) -> int: ...

@disjoint_base
class PartStore:
    def spooled_bytes(self) -> int: ...
