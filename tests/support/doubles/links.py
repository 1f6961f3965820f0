"""A node's requests to others, answered by a function instead of nodes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from everwrite.server.replication.protocol.effects import ForwardAnswered, ForwardLost
from everwrite.server.replication.protocol.wire.messages import Forward
from everwrite.server.requests.rpc.node_choice import NodeChoice
from everwrite.server.requests.rpc.outbound import Outbound
from everwrite.server.requests.rpc.remote import Remote


class Links:
    """See the module. `reply` says what comes of a request to a node; None: nothing does.

    `asked` are the nodes that got one, `answers` what this node answers itself, and why it refuses.
    """

    def __init__(
        self, reply: Callable[[str, Forward], ForwardAnswered | ForwardLost | None], host: Any = None, detours: Any = ()
    ) -> None:
        self.asked: list[str] = []
        self.answers: list[tuple[bytes, str]] = []
        self._reply = reply
        outbound = host.use_transport(self) if host else Outbound(self)
        outbound.members.set_names(tuple("012"))
        self.remote = Remote(
            host and host.frontend, outbound, node="here", choice=NodeChoice(dict), detours=lambda: dict(detours)
        )

    def local_write(self, *_: object) -> None:
        pass

    def forward(self, node: str, forward: Forward) -> None:
        self.asked.append(node)
        reply = self._reply(node, forward)
        if reply is not None:
            self.remote.handle(reply)

    def answer(self, connection: int, number: int, replies: bytes, more: bool = False, refused: str = "") -> None:
        self.answers.append((replies, refused))

    def refuse(self, connection: int, reason: str) -> None:
        raise AssertionError(reason)

    def unsent(self, connection: int) -> int:
        return 0
