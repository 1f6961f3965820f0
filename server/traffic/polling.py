"""Polling the HTTP status routes of nodes, for name servers and anycast."""

from __future__ import annotations

from typing import Any, Final

import trio

from everwrite.server.util.http_client import get_json

__all__ = ["ANSWER_SECONDS", "ask"]

ANSWER_SECONDS: Final = 1.0


async def ask(place: tuple[str, int], *paths: str) -> list[Any]:
    """The JSON documents at these paths of a node (host and HTTP port), whatever their status is.

    Raises OSError when the node doesn't answer, ValueError when a response isn't JSON.
    """
    documents: dict[str, Any] = {}

    async def fetch(path: str) -> None:
        # Two round trips: the connection and the request.
        _, documents[path] = await get_json(place, path, 2 * ANSWER_SECONDS, idle_seconds=ANSWER_SECONDS)

    try:
        # Concurrently, so that a slow node's delays don't add up.
        async with trio.open_nursery() as nursery:
            for path in paths:
                nursery.start_soon(fetch, path)
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    return [documents[path] for path in paths]
