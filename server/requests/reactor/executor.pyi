from typing import Self, final

from everwrite.server.replication.protocol.reply_log import ReplyLog
from everwrite.server.requests.reactor.python_commands import PythonCommands
from everwrite.server.requests.reactor.shedding import Shedding
from everwrite.server.requests.routing.blocking import Blocking
from everwrite.server.requests.routing.held_replies import HeldReplies
from everwrite.server.requests.routing.quorum_reads import QuorumReads
from everwrite.server.requests.routing.routes import Routes

@final
class Executor:
    def __new__(
        cls,
        replies: HeldReplies,
        routes: Routes,
        reads: QuorumReads,
        blocking: Blocking,
        python: PythonCommands,
        shedding: Shedding,
        reply_log: ReplyLog | None,
        on_damage: object,
        encode_token: object,
    ) -> Self: ...
