from typing import Self, final

from everwrite.server.replication.protocol.reply_log import ReplyLog
from everwrite.server.requests.reactor.python_commands import PythonCommands
from everwrite.server.requests.reactor.shedding import Shedding
from everwrite.server.requests.routing.forwarding import Forwarder
from everwrite.server.requests.routing.held_replies import HeldReplies

@final
class Executor:
    def __new__(
        cls,
        replies: HeldReplies,
        forwarder: Forwarder,
        python: PythonCommands,
        shedding: Shedding,
        reply_log: ReplyLog | None,
        on_damage: object,
        encode_token: object,
    ) -> Self: ...
