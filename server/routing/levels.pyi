from collections.abc import Iterable, Mapping
from typing import SupportsInt, final

@final
class Levels:
    def configure(
        self, consistency: SupportsInt, buckets: Mapping[bytes, SupportsInt], timeout_seconds: float
    ) -> None: ...
    def set_homes(self, homes: Mapping[bytes, SupportsInt]) -> None: ...
    def level_of_keys(self, keys: Iterable[bytes]) -> int: ...
