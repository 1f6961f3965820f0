from typing import final

@final
class OrderUse:
    def take(self) -> tuple[dict[tuple[int, int], int], list[bytes]]: ...
