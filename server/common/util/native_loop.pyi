from typing import ClassVar, Self, final

from typing_extensions import disjoint_base

from everwrite.server.common.util.stalls import Stalls

__all__ = ["NativeLoop"]

@disjoint_base
class Service:
    activity: ClassVar[str]
    descriptor: int

@final
class NativeLoop:
    trio_poller: int
    def __new__(cls, stalls: Stalls | None = None) -> Self: ...
    async def run(self, service: Service) -> None: ...
