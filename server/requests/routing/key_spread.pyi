from typing import Self, final

from everwrite.server.requests.routing.routes import Routes

@final
class KeySpread:
    def __new__(cls, routes: Routes) -> Self: ...
    def report(self) -> list[tuple[int, str, int, float, tuple[bytes, bytes], bytes]]: ...
