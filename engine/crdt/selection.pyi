from everwrite.crdt.horizons import Horizon
from everwrite.crdt.placement import PlacementRule

def select_changes(
    batch: bytes, partitions: bytes, bits: int, passed: bytes | None = None, placement: PlacementRule | None = None
) -> tuple[bytes, int]: ...
def drop_covered(batch: bytes, covered: Horizon) -> bytes: ...
