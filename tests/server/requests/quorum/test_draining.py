"""A draining node finishes what its own clients have asked, and refuses what other nodes ask."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from everwrite.errors import Unavailable
from everwrite.server.replication.protocol.wire.request_kinds import COMMANDS, SESSION
from everwrite.server.requests.rpc.remote import request_of
from tests.support.serving import serving


def test_own_commands_run_and_those_of_other_nodes_are_refused(tmp_path: Path) -> None:
    async def main() -> None:
        async with serving(tmp_path) as host:
            remote, command = host.intake._remote, request_of([b"INCR", b"n"])
            assert await remote.run_here(command, 0, 2, 10.0) == b":1\r\n"
            host.frontend.drain()
            assert await remote.run_here(command, 0, 2, 10.0) == b":2\r\n"
            assert await remote.run_anywhere(command, 0, 2, 10.0) == b":3\r\n"
            outcome = await remote.ask("local-0", COMMANDS, command, 10.0)
            assert (outcome.data, outcome.sent) == (None, False)
            with pytest.raises(Unavailable, match="is draining"):
                await remote.servers[SESSION](b"", 10.0)

    trio.run(main)
