from typing import final

from typing_extensions import disjoint_base

__all__ = ["NativeLoop"]

@disjoint_base
class Service:
    descriptor: int

@final
class NativeLoop:
    trio_poller: int
    async def run(self, service: Service) -> None: ...
