"""Calls from CLI commands to a node's HTTP API."""

import json
import re
from typing import Any

import click

from everwrite.errors import EverwriteError, ServerError, UnreachableError
from everwrite.server.util.addresses import normalize_address, split_address
from everwrite.util.terminal import escape

__all__ = ["NodeAddress", "call_node", "node_option"]

TIMEOUT_SECONDS = 30.0


class NodeAddress(click.types.StringParamType):
    """A node's HTTP address, as `HOST:PORT` or `http://HOST:PORT`; converts to `HOST:PORT`."""

    def convert(self, value: str, param: click.Parameter | None, ctx: click.Context | None) -> str:
        """Normalize the address, or fail with a usage error."""
        try:
            return normalize_address(value, {"http": 80})
        except ValueError as error:
            hint = ": use the node's HTTP port, not its Redis port" if value.lower().startswith("redis://") else ""
            self.fail(f"{re.sub('://.*@', '://***@', value)!r} {error}{hint}", param, ctx)


node_option = click.option(
    "--node", "address", type=NodeAddress(), metavar="HOST:PORT", default="127.0.0.1:7380", show_default=True,
    help="HTTP address or URL of any node.",
)  # fmt: skip


def call_node(address: str, method: str, path: str, body: bytes | None = None) -> Any:
    """The JSON that a node answers. Raises `UnreachableError`, `ServerError` for what it refuses."""
    from everwrite.server.util.http_client import request

    host, port = split_address(address)
    try:
        status, content = request((host, port), method, path, body, TIMEOUT_SECONDS)
    except OSError as error:
        raise UnreachableError(f"no answer from {address}: {error}: name a node's HTTP address with --node") from error
    if status == 204:
        return None
    try:
        answer = json.loads(content)
        if status == 200:
            return answer
        message = answer["error"]["message"]
    except (ValueError, KeyError, TypeError):
        raise EverwriteError(
            f"{address} answers {status} and {len(content)} bytes that are no answer of everwrite"
        ) from None
    raise ServerError(f"{address}: {escape(str(message))}")
