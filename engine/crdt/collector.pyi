from typing import Self

from typing_extensions import disjoint_base

from everwrite.crdt.horizons import Horizon
from everwrite.crdt.key_filter import KeyFilter
from everwrite.crdt.last_updates import ForgottenUpdates
from everwrite.crdt.placement import PlacementRule
from everwrite.storage.compaction import CompactionFilter

@disjoint_base
class Collector(CompactionFilter):
    def __new__(
        cls,
        horizon: Horizon,
        holders: Horizon,
        spared: bytes,
        placement: PlacementRule | None = ...,
        unheld: KeyFilter | None = ...,
        forgotten: ForgottenUpdates | None = ...,
    ) -> Self: ...
