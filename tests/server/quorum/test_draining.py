"""A draining node refuses internal commands with a retryable error that names the cause."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from everwrite.errors import Unavailable
from everwrite.server.peers.request_kinds import SESSION
from everwrite.server.quorum.remote import request_of
from tests.support.serving import serving


def test_commands_are_refused_as_unavailable(tmp_path: Path) -> None:
    async def main() -> None:
        async with serving(tmp_path) as host:
            remote, command = host.sessions._remote, request_of([b"INCR", b"n"])
            assert await remote.run_here(command, 0, 2, 10.0) == b":1\r\n"
            host.frontend.drain()
            replies = [await remote.run_here(command, 0, 2, 10.0)]
            remote.run_commands(command, 0, 2, 10.0, lambda reply, _wrote_at: replies.append(reply))
            assert replies == [b"-UNAVAILABLE the node is draining; nothing was done: use another node\r\n"] * 2
            with pytest.raises(Unavailable, match="is draining"):
                await remote.servers[SESSION](b"", 10.0)

    trio.run(main)
