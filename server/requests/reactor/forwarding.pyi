from typing import Self, final

from everwrite.server.requests.routing.blocking import Blocking
from everwrite.server.requests.routing.quorum_reads import QuorumReads

@final
class Forwarder:
    def __new__(cls, admission: object, reads: QuorumReads, blocking: Blocking) -> Self: ...
    def statistics(self) -> dict[str, int]: ...
