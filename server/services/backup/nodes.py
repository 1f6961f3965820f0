"""The client side of `messages`: requests to any node of a region, through the HTTP port of one."""

import json
from collections.abc import Callable
from typing import Any
from urllib.parse import urlencode

import msgspec

from everwrite.errors import ProtocolError, translating
from everwrite.server.common.settings.global_settings import Value, flat
from everwrite.server.services.backup.messages import (
    CloseSnapshot,
    Layout,
    LogPiece,
    OpenSnapshot,
    Position,
    ReadLog,
    ReadTable,
    Request,
    Snapshot,
    Synchronize,
)

__all__ = ["Fetch", "Nodes"]


# Sends an HTTP request (method, target, body), and returns the response's body or raises an `EverwriteError`.
Fetch = Callable[[str, str, bytes | None], bytes]


class Nodes:
    """The nodes of a region. Methods raise what `fetch` raises, and `ProtocolError`."""

    def __init__(self, fetch: Fetch) -> None:
        self.fetch = fetch

    def layout(self) -> Layout:
        """The region as the connected node sees it."""
        return _decoded(msgspec.json.decode, self.fetch("GET", "/v1/backup", None), Layout)

    def settings(self) -> dict[str, Value]:
        """The cluster-wide settings."""
        return flat(json.loads(self.fetch("GET", "/v1/config", None))["settings"])

    def synchronize(self, node: str) -> Position:
        """See `Synchronize`."""
        return self._ask("GET", "position", node, Synchronize(), Position)

    def open_snapshot(self, node: str, *, unfilled: bool) -> Snapshot:
        """See `OpenSnapshot`."""
        return self._ask("POST", "snapshot", node, OpenSnapshot(unfilled), Snapshot)

    def close_snapshot(self, node: str, snapshot: str) -> None:
        """See `CloseSnapshot`."""
        self._ask("DELETE", "snapshot", node, CloseSnapshot(snapshot), type(None))

    def read_table(self, node: str, request: ReadTable) -> bytes:
        """See `ReadTable`."""
        return self._ask("GET", "table", node, request, bytes)

    def read_log(self, node: str, request: ReadLog) -> LogPiece | None:
        """See `ReadLog`."""
        optional: Any = LogPiece | None
        piece: LogPiece | None = self._ask("GET", "log", node, request, optional)
        return piece

    def _ask[T](self, method: str, path: str, node: str, request: Request, reply: type[T]) -> T:
        query = urlencode({"node": node, **msgspec.structs.asdict(request)})
        return _decoded(msgspec.msgpack.decode, self.fetch(method, f"/v1/backup/{path}?{query}", None), reply)


def _decoded[T](decode: Callable[..., Any], data: bytes, kind: type[T]) -> T:
    with translating(msgspec.DecodeError, ProtocolError, "the node's reply to a backup request is malformed: "):
        reply: T = decode(data, type=kind)
    return reply
