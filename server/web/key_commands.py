"""The Redis commands behind one HTTP request: they run like a Redis client's, and error replies become exceptions."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

import hiredis

from everwrite.client.replies import ErrorReply
from everwrite.server.quorum.error_replies import exception_of
from everwrite.server.services.causal_sessions import Result
from everwrite.server.util.consistency import Level

__all__ = ["Executor", "KeyCommands"]


class Executor(Protocol):
    """The part of `Sessions` that runs commands."""

    async def execute(
        self, words: Sequence[bytes], level: Level, positions: dict[int, int] | None, *, within_ms: int, here: bool
    ) -> Result: ...


class KeyCommands:
    """Runs the commands of one request. `positions` is its session (None: it has none), and advances with each one."""

    def __init__(self, executor: Executor, level: Level, positions: dict[int, int] | None) -> None:
        self.level = level
        self.positions = positions
        # The staleness bound of reads in milliseconds (0: none), and the ages in seconds that the last one found.
        self.within_ms = 0
        self.ages: Mapping[str, float] = {}
        self._executor = executor

    async def __call__(self, *words: bytes, level: Level | None = None, here: bool = False) -> Any:
        """The decoded reply to a command; `here`: see `Sessions.execute`. Raises the error that the reply names."""
        result = await self._executor.execute(
            words, level or self.level, self.positions, within_ms=self.within_ms, here=here
        )
        self.positions, self.ages = result.positions, result.ages
        reader = hiredis.Reader(replyError=ErrorReply)
        reader.feed(result.reply)
        value = reader.gets()
        if isinstance(value, ErrorReply):
            raise exception_of(str(value))
        return value
