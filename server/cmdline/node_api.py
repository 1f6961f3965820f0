"""Calls from CLI commands to a node's HTTP API."""

import json
from typing import Any

import click

from everwrite.errors import EverwriteError, ServerError, UnreachableError

__all__ = ["call_node", "node_option"]

TIMEOUT_SECONDS = 30.0

node_option = click.option(
    "--node", "address", metavar="HOST:PORT", default="127.0.0.1:7380", show_default=True, help="HTTP of any node."
)


def call_node(address: str, method: str, path: str, body: bytes | None = None) -> Any:
    """The JSON that a node answers. Raises `UnreachableError`, `ServerError` for what it refuses."""
    from everwrite.server.util.addresses import split_address
    from everwrite.server.util.http_client import request

    try:
        host, port = split_address(address)
    except ValueError as error:
        raise click.BadParameter(f"{address!r} {error}", param_hint="--node") from None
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
    raise ServerError(f"{address}: {message}")
