"""What the reactor sends to other nodes: its writes, its quorum reads and its batches of commands.

These parts do not know the frontend, so they are built before it. Answers return to it through `Coordination`,
`QuorumAnswers` and `Remote`.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

from everwrite.server.requests.rpc.command_links import BatchSender
from everwrite.server.requests.rpc.members import Members
from everwrite.server.requests.rpc.questions import Questions

if TYPE_CHECKING:
    from everwrite.server.replication.protocol.wire.messages import Forward
    from everwrite.server.replication.replicator.network.transport import Transport

__all__ = ["Outbound"]


class Outbound:
    """The `peers` of a `Frontend`. The `orphan_watchers` are called when a recorded batch has lost its target.

    The `away_watchers` get the batches for other regions, with their members.
    """

    def __init__(self, transport: Transport) -> None:
        self.transport = transport
        self.members = Members(transport.local_write)
        self.questions = Questions(transport, self.members)
        self.batches = batches = BatchSender(transport, self.members.name_of, self._send_away)
        self.away_watchers: list[Callable[[int, Forward], object]] = []
        self.orphan_watchers: list[Callable[[], object]] = []
        self.replicate, self.ask = self.members.replicate, self.questions.ask
        self.send_batch, self.send_call, self.on_served = batches.send_batch, batches.send_call, batches.on_served

    def _send_away(self, member: int, batch: Forward) -> None:
        for watcher in self.away_watchers:
            watcher(member, batch)

    def on_orphaned(self) -> None:
        """Call the `orphan_watchers`."""
        for watcher in self.orphan_watchers:
            watcher()
