from typing import Self, final

from everwrite.server.reactor.forwarding import Forwarder
from everwrite.server.reactor.held_replies import HeldReplies
from everwrite.server.reactor.python_commands import PythonCommands
from everwrite.server.reactor.shedding import Shedding

@final
class Executor:
    def __new__(
        cls, replies: HeldReplies, forwarder: Forwarder, python: PythonCommands, shedding: Shedding
    ) -> Self: ...
