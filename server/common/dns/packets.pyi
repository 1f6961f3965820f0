from collections.abc import Callable, Hashable
from random import Random
from typing import Any, final

from everwrite.server.common.dns.datagrams import Datagrams

@final
class PacketReplies:
    def __init__(
        self,
        top: bytes,
        labels: frozenset[bytes],
        nearest: Callable[[bytes], Hashable],
        subnet: Callable[[bytes], bytes],
        replies: Callable[..., Any],
        random: Random,
    ) -> None: ...
    def answer(self, packets: Datagrams) -> list[int]: ...
