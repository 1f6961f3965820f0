"""The cursors of scans that span nodes, and the lookup of a cursor that another node has issued.

A cursor is a number for state at the node that issued it. Each node counts from a random number, so a cursor means
something at one node at most. A node that does not know a cursor asks all others, and continues the scan itself.
"""

import secrets
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Annotated, Final

import msgspec

from everwrite.errors import ProtocolError, translating
from everwrite.server.commands.resp.cursors import CursorTable
from everwrite.server.replication.protocol.wire.request_kinds import CURSOR
from everwrite.server.requests.rpc.rpc import Quorum, Request, Threshold, call_peers

if TYPE_CHECKING:
    from everwrite.server.requests.rpc.remote import Remote

__all__ = ["Scan", "ScanCursors"]

# Numbers that clients hold in a double come back as they were.
CURSOR_BITS: Final = 53


class Scan(msgspec.Struct, array_like=True, frozen=True):
    """What is left of a scan: nodes with the partitions (a bitmap) to list there, and the first node's store cursor."""

    nodes: Annotated[tuple[tuple[str, bytes], ...], msgspec.Meta(min_length=1)]
    cursor: bytes = b"0"
    refused: tuple[str, ...] = ()  # the node of each failed attempt since the last page


_SCAN: Final = msgspec.msgpack.Decoder(Scan)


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
        self._table = CursorTable(secrets.randbits(64))

    def add(self, scan: Scan, previous: int) -> int:
        """Issue a cursor for `scan`, which the client has reached from the cursor `previous`."""
        return self._table.add(msgspec.msgpack.encode(scan), previous)

    async def find(self, cursor: int, seconds: float) -> Scan | None:
        """The scan of `cursor`; None if no node that answers within `seconds` knows it."""
        if (scan := self._find_here(cursor)) is not None or cursor >> CURSOR_BITS:
            return scan
        # The nil of a node that does not know it fails to decode.
        request = Request(self._remote.ask, CURSOR, msgspec.msgpack.encode(cursor), _SCAN.decode, seconds)
        return (await call_peers(request, Quorum(lambda: [Threshold(self._others(), 1)]))).first

    def serve(self, payload: bytes) -> bytes:
        """Answer a CURSOR request with the scan, or nil. Raises `ProtocolError` for a malformed request."""
        with translating(msgspec.DecodeError, ProtocolError, "malformed cursor request: "):
            cursor = msgspec.msgpack.decode(payload, type=Annotated[int, msgspec.Meta(ge=0, lt=1 << CURSOR_BITS)])
        return msgspec.msgpack.encode(self._find_here(cursor))

    def _find_here(self, cursor: int) -> Scan | None:
        if cursor >> CURSOR_BITS:
            return None
        state = self._table.find(cursor)
        return self._of_store(cursor) if state is None else _SCAN.decode(state)
