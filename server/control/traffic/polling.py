"""Polling the HTTP status routes of nodes, for name servers and anycast."""

from typing import Any, Final

import trio

from everwrite.server.common.util.http_client import Node, get_json
from everwrite.server.common.util.spawning import map_concurrently

__all__ = ["ANSWER_SECONDS", "WEIGHTS", "ask"]

ANSWER_SECONDS: Final = 1.0
WEIGHTS: Final = "/v1/weights"
# A node throttles failed logins. After one, poll it rarely and wait for the answer, so that attempts do not queue up.
REFUSED_SECONDS: Final = 5.0

_refusing: set[Node] = set()


async def ask(place: Node, *paths: str) -> list[Any]:
    """The JSON documents at these paths of a node, also those with an error status.

    Raises OSError when the node doesn't answer, PermissionError when it refuses the login or the request, and
    ValueError when a response isn't JSON.
    """
    seconds = ANSWER_SECONDS
    if place in _refusing:
        seconds = REFUSED_SECONDS
        await trio.sleep(REFUSED_SECONDS)

    async def fetch(path: str) -> Any:
        # The connection and the request may each take `seconds`.
        status, document = await get_json(place, path, 2 * seconds, idle_seconds=seconds)
        if status == 401:
            _refusing.add(place)
            raise PermissionError("the user or password is missing or wrong")
        if status == 403:
            raise PermissionError("permission denied: the user needs the right +info")
        return document

    try:
        # Concurrently, so that a slow node's delays don't add up.
        documents = await map_concurrently(fetch, paths)
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    _refusing.discard(place)
    return documents
