from collections import deque
from typing import NamedTuple, final

__all__ = ["CAUSES", "STALL_MS", "Stall", "Stalls"]

STALL_MS: int
CAUSES: dict[str, str]

class Stall(NamedTuple):
    at_ms: int
    duration_ms: int
    cause: str
    activity: str

@final
class Stalls:
    threshold_ns: int
    recent: deque[Stall]
    count: int
    def note_collection(self, phase: str, _info: object) -> None: ...
