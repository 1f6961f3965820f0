from typing import Self, final

from everwrite.server.reactor.executor import Executor
from everwrite.server.scripting.interpreter import BusyHandler

@final
class BusyReplies(BusyHandler):
    def __new__(cls, executor: Executor) -> Self: ...
