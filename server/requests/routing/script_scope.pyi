from typing import Self, final

from everwrite.server.commands.scripting.redis_library import KeyScope
from everwrite.server.requests.routing.call_frame import CallFrame
from everwrite.server.requests.routing.key_spread import KeySpread
from everwrite.server.requests.routing.quorum_reads import QuorumReads

@final
class ScriptScope(KeyScope):
    def __new__(cls, frame: CallFrame, reads: QuorumReads, spread: KeySpread, admission: object) -> Self: ...
    def note_undeclared_write(self, key: bytes) -> bool: ...
    def use_undeclared(self, key: bytes, writes: bool) -> bool: ...
