from typing import Self, final

from everwrite.server.requests.connections.client import Client
from everwrite.server.requests.reactor.executor import Executor

__all__ = ["Pipelined", "split_replies"]

@final
class Pipelined:
    def __new__(cls, executor: Executor) -> Self: ...
    def peek(self, client: Client, count_max: int, bytes_max: int) -> list[tuple[list[bytes], int]]: ...
    def consume(self, client: Client, count: int, end: int) -> None: ...

def split_replies(replies: bytes) -> list[bytes]: ...
