from typing import final

@final
class ReapScan:
    @property
    def unfinished(self) -> bool: ...
