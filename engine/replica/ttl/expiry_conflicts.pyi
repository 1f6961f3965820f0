from typing_extensions import disjoint_base

@disjoint_base
class ExpiryConflicts:
    enabled: bool
    @property
    def memory_bytes(self) -> int: ...
    @property
    def has_more(self) -> bool: ...
    def __len__(self) -> int: ...
