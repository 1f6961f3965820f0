from typing import Self, final

from everwrite.server.reactor.python_commands import PythonCommands
from everwrite.server.reactor.shedding import Shedding
from everwrite.server.routing.forwarding import Forwarder
from everwrite.server.routing.held_replies import HeldReplies

@final
class Executor:
    def __new__(
        cls, replies: HeldReplies, forwarder: Forwarder, python: PythonCommands, shedding: Shedding
    ) -> Self: ...
