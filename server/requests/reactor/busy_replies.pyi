from typing import Self, final

from everwrite.server.commands.scripting.interpreter import BusyHandler
from everwrite.server.requests.reactor.executor import Executor

@final
class BusyReplies(BusyHandler):
    def __new__(cls, executor: Executor, answer_kills: object) -> Self: ...
