from typing import Self, final

from everwrite.server.routing.key_spread import KeySpread
from everwrite.server.routing.quorum_reads import QuorumReads
from everwrite.server.scripting.redis_library import KeyScope

@final
class ScriptScope(KeyScope):
    def __new__(cls, reads: QuorumReads, spread: KeySpread) -> Self: ...
