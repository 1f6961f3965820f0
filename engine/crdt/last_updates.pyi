from typing import final

@final
class ForgottenUpdates:
    @property
    def newest(self) -> int: ...
    def slots_after(self, timestamp: int) -> int: ...
