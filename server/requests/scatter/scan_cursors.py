"""The cursors of scans that span nodes, and the lookup of a cursor that another node has issued.

A cursor is a number for state at the node that issued it. Each node counts from a random number, so a cursor means
something at one node at most. A node that does not know a cursor asks all others, and continues the scan itself.
"""

from __future__ import annotations

import secrets
from collections import OrderedDict
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Final

import msgspec

from everwrite.errors import ProtocolError
from everwrite.server.replication.protocol.request_kinds import CURSOR

if TYPE_CHECKING:
    from everwrite.server.requests.quorum.remote import Remote
    from everwrite.server.requests.quorum.rpc import Outcome

__all__ = ["Scan", "ScanCursors"]

CURSORS_MAX: Final = 4096
# Numbers that clients hold in a double come back as they were.
CURSOR_BITS: Final = 53


class Scan(msgspec.Struct, array_like=True, frozen=True):
    """What is left of a scan: nodes with the partitions (a bitmap) to list there, and the first node's store cursor."""

    nodes: Annotated[tuple[tuple[str, bytes], ...], msgspec.Meta(min_length=1)]
    cursor: bytes = b"0"
    refused: tuple[str, ...] = ()  # the node of each failed attempt since the last page


class ScanCursors:
    """This node's cursors.

    Args:
        others: Returns the other nodes of the region.
        of_store: Returns the scan for a cursor of this node's store, or None if the store does not know the number.
    """

    def __init__(
        self, remote: Remote, others: Callable[[], Sequence[str]], of_store: Callable[[int], Scan | None]
    ) -> None:
        self._remote, self._others, self._of_store = remote, others, of_store
        self._scans: OrderedDict[int, tuple[Scan, int]] = OrderedDict()  # each with the cursor before it
        # Scans that went on elsewhere. They are kept for a retry, but must not push out those that wait here.
        self._continued: OrderedDict[int, Scan] = OrderedDict()
        self._newest = secrets.randbits(CURSOR_BITS - 1)

    def add(self, scan: Scan, previous: int) -> int:
        """Issue a cursor for `scan`, which the client has reached from the cursor `previous`."""
        self._newest = (self._newest + 1) % (1 << CURSOR_BITS) or 1
        self._scans[self._newest] = scan, previous
        if len(self._scans) > CURSORS_MAX:
            self._scans.popitem(last=False)
        return self._newest

    def find(self, cursor: int, seconds: float, done: Callable[[Scan | None], object]) -> None:
        """Call `done` once with the scan of `cursor`; with None if no node that answers within `seconds` knows it."""
        if (scan := self._find_here(cursor)) is not None or cursor >> CURSOR_BITS or not (nodes := self._others()):
            done(scan)
            return
        pending = len(nodes)

        def answered(outcome: Outcome) -> None:
            nonlocal pending
            pending, found = pending - 1, None
            with suppress(msgspec.DecodeError):
                found = msgspec.msgpack.decode(outcome.data or b"", type=Scan)
            if pending == 0 or (pending > 0 and found is not None):
                pending = 0
                done(found)

        for node in nodes:
            self._remote.call(node, CURSOR, msgspec.msgpack.encode(cursor), seconds, answered)

    def serve(self, payload: bytes) -> bytes:
        """Answer a CURSOR request with the scan, or nil. Raises `ProtocolError` for a malformed request."""
        try:
            cursor = msgspec.msgpack.decode(payload, type=Annotated[int, msgspec.Meta(ge=0, lt=1 << CURSOR_BITS)])
        except msgspec.DecodeError as error:
            raise ProtocolError(f"malformed cursor request: {error}") from None
        scan = self._find_here(cursor)
        if scan is not None and self._scans.pop(cursor, None) is not None:
            self._continued[cursor] = scan
            if len(self._continued) > CURSORS_MAX:
                self._continued.popitem(last=False)
        return msgspec.msgpack.encode(scan)

    def _find_here(self, cursor: int) -> Scan | None:
        if cursor not in self._scans:
            return self._continued.get(cursor) or (None if cursor >> CURSOR_BITS else self._of_store(cursor))
        # A scan holds two cursors, however long it is: its newest reply may be lost and requested again.
        scan, previous = self._scans[cursor]
        self._scans.pop(previous, None)
        return scan
