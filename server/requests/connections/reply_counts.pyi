from typing import final

@final
class ReplyCounts:
    @property
    def replies(self) -> int: ...
    def errors(self) -> dict[str, int]: ...
