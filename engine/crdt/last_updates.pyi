from typing import final

@final
class ForgottenUpdates:
    saved: dict[int, int]
    collected_before: int
    @property
    def count(self) -> int: ...
    @property
    def lost(self) -> int: ...
    def newer_than(self, timestamp: int) -> dict[int, int]: ...
