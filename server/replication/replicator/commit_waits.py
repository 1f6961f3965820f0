"""Waiting until ordered writes are committed, for tasks: the shell of leadership/commit_gate.py."""

from collections.abc import Callable, Mapping

import trio

from everwrite.server.replication.leadership.commit_gate import Awaited, CommitGate

__all__ = ["CommitWaits"]


class CommitWaits:
    """Lets tasks await commits. `flush()` performs the effects of `gate`. Without a gate, all writes are committed."""

    def __init__(self, gate: CommitGate | None = None, flush: Callable[[], object] = lambda: None) -> None:
        self._gate, self._flush = gate, flush

    def exported(self, since: float) -> Awaited | None:
        """The uncommitted writes in the key states encoded since a time of trio's clock; None if there are none."""
        awaited = self._gate.exported(trio.current_time(), since) if self._gate is not None else None
        return awaited if awaited is not None and awaited.writes else None

    def upto(self, positions: Mapping[int, int], partitions: int) -> Awaited | None:
        """The writes to `partitions`, a bit mask, up to these positions."""
        return self._gate.upto(positions, partitions) if self._gate is not None else None

    def poll(self, awaited: Awaited | None) -> bool | None:
        """True if the writes are committed, False after a rollback, and None if that is still open."""
        if awaited is None or self._gate is None:
            return True
        if (outcome := self._gate.pursue(trio.current_time(), awaited)) is None:
            self._flush()
        return outcome

    async def committed(self, awaited: Awaited | None, seconds: float) -> bool:
        """Wait for the commit. Returns False after a rollback, or after `seconds`."""
        began = now = trio.current_time()
        while (outcome := self.poll(awaited)) is None:
            if now >= began + seconds:
                break
            await trio.sleep(min(max((now - began) / 2, 0.001), 0.1))
            now = trio.current_time()
        return bool(outcome)
