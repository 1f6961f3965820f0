from typing_extensions import disjoint_base

@disjoint_base
class RepairQueue:
    enabled: bool
    def __len__(self) -> int: ...
