from typing_extensions import disjoint_base

from everwrite.crdt.key_filter import KeyFilter
from everwrite.crdt.placement import PlacementRule

@disjoint_base
class PartitionSet:
    bitmap: bytes
    bits: int
    def __init__(
        self, bitmap: bytes, bits: int, placement: PlacementRule | None = None, ignored: KeyFilter | None = None
    ) -> None: ...
    def __contains__(self, partition: int, /) -> bool: ...
    def leaves(self) -> list[int]: ...
