"""Asking nodes at their HTTP ports again and again how things are, as name servers and anycast do."""

from __future__ import annotations

import http.client
import json
from functools import partial
from typing import Any, Final

import trio

__all__ = ["ANSWER_SECONDS", "ask"]

ANSWER_SECONDS: Final = 1.0


async def ask(place: tuple[str, int], *paths: str) -> list[Any]:
    """The JSON documents at these paths of a node (host and HTTP port), whatever their status is.

    Raises OSError when it doesn't answer, ValueError when what it says isn't that.
    """
    return await trio.to_thread.run_sync(partial(_ask, place, paths), abandon_on_cancel=True)


def _ask(place: tuple[str, int], paths: tuple[str, ...]) -> list[Any]:
    # All at the same time: who is slow would else be silent for the sum of it.
    connections = [http.client.HTTPConnection(*place, timeout=ANSWER_SECONDS) for _ in paths]
    try:
        for connection, path in zip(connections, paths, strict=True):
            connection.request("GET", path, headers={"Connection": "close"})
        return [json.loads(connection.getresponse().read()) for connection in connections]
    except http.client.HTTPException as error:
        raise ValueError(f"that isn't HTTP: {error!r}") from error
    finally:
        for connection in connections:
            connection.close()
