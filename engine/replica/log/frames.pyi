from contextlib import AbstractContextManager
from typing import Self

from typing_extensions import disjoint_base

from everwrite.crdt.horizons import Horizon
from everwrite.wal.reader import WalReader

PIECE_BYTES: int

class KnownFrameReader(WalReader): ...

@disjoint_base
class StagedPieces:
    def __new__(cls, keys: object, state: object) -> Self: ...

def refuse_newer_frame(payload: bytes, path: str) -> None: ...
def log_basis_floor(keys: object, source: Horizon) -> bool: ...
def log_frame(keys: object, frame: bytes) -> None: ...
def room_for(keys: object, state: object) -> AbstractContextManager[object]: ...
