from typing import Self, final

from everwrite.server.requests.reactor.executor import Executor

@final
class Rounds:
    def __new__(cls, executor: Executor) -> Self: ...
