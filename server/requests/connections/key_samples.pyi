from typing import final

@final
class KeySamples:
    def take(self) -> tuple[int, list[bytes]]: ...
