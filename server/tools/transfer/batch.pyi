from collections.abc import Callable, Iterator, Sequence
from typing import Self, final

from everwrite.server.commands.rdb.values import Entry

@final
class Batch:
    is_counted: bool
    def __new__(cls, database: int, groups: bool = False) -> Self: ...
    @property
    def database(self) -> int: ...
    @property
    def owners(self) -> list[Entry]: ...
    @property
    def grouped(self) -> list[Entry]: ...
    @property
    def keys(self) -> list[bytes]: ...
    @property
    def commands(self) -> int: ...
    @property
    def first_expiry_ms(self) -> int: ...
    @property
    def data(self) -> bytes: ...
    def fill(
        self,
        entry: Entry,
        entries: Iterator[Entry],
        now_ms: int,
        commands_of: Callable[[Entry], Sequence[Sequence[bytes | float]]],
    ) -> Entry | None: ...
