"""A lab node's connection to the lab that started it, behind `/v1/lab`."""

from functools import partial
from pathlib import Path
from typing import Any, Final

import httpx2
import trio

from everwrite.errors import EverwriteError
from everwrite.server.common.util.http_client import async_client
from everwrite.server.tools.labs.control import Answer, LabStatus, call
from everwrite.server.tools.labs.demo_load import WATCHED_KEYS

__all__ = ["LabLink"]

# The lab itself bounds how long a start takes.
COMMAND_SECONDS: Final = 140.0
GET_SECONDS: Final = 2.0


class LabLink:
    """Talks to the lab that runs on `folder`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    async def run(self, command: str, arguments: list[str]) -> dict[str, Any]:
        """Run a lab command; returns its message and the lab's state, without paths. Raises what `call` raises."""
        answer = await self._call(command, arguments)
        status = answer.status or await self._status()
        regions = {node.node: node.region for node in status.nodes}
        cut = {tuple(sorted((regions[link.source], regions[link.target]))) for link in status.links if link.cut}
        return {
            "message": answer.message,
            "nodes": [
                {"region": node.region, "node": node.node, "running": node.pid is not None, "http_port": node.http_port}
                for node in status.nodes
            ],
            "cut": sorted(cut),
            "load": status.load,
            "load_error": status.load_error,
            "demo_keys": [key.decode() for key in WATCHED_KEYS],
        }

    async def get(self, region: str, target: str, authorization: str | None) -> Any:
        """GET a JSON document from a running node of `region`, bypassing the links; None unless it answers 200."""
        headers = {} if authorization is None else {b"authorization": authorization.encode("latin-1")}
        try:
            nodes = [node for node in (await self._status()).nodes if node.region == region and node.pid is not None]
            if not nodes:
                return None
            async with async_client(httpx2.Timeout(GET_SECONDS)) as client:
                response = await client.get(f"http://127.0.0.1:{nodes[0].http_port}{target}", headers=headers)
        except EverwriteError, httpx2.HTTPError, httpx2.InvalidURL:
            return None
        return response.json() if response.status_code == 200 else None

    async def _status(self) -> LabStatus:
        status = (await self._call("overview", [])).status
        assert status is not None
        return status

    async def _call(self, command: str, arguments: list[str]) -> Answer:
        run = partial(call, self._folder, command, arguments, timeout_seconds=COMMAND_SECONDS)
        return await trio.to_thread.run_sync(run, abandon_on_cancel=True)
