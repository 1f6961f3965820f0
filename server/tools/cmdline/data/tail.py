"""`everwrite tail`: print the change feed."""

import json
import os
import signal
import sys
import time
from typing import Any, Final
from urllib.parse import urlencode

import click

from everwrite.crdt.database_keys import DATABASES
from everwrite.errors import ServerError, UnreachableError
from everwrite.server.tools.cmdline.support.node_api import node_option, stream_lines
from everwrite.server.tools.cmdline.support.options import echo_line, output_option, shown_time
from everwrite.util.terminal import escape

__all__ = ["tail"]

RETRY_SECONDS: Final = 1.0
SHOWN_CHARACTERS_MAX: Final = 200


@click.command()
@click.argument("prefix", default="")
@click.option("--cursor", default="", help="Resume after this cursor.  [default: start now]")
@click.option("--snapshot", is_flag=True, help="Without --cursor, print all existing keys first.")
@click.option("--database", type=click.IntRange(0, DATABASES - 1), default=0, show_default=True, help="Redis database.")
@click.option("--follow/--no-follow", default=True, show_default=True, help="Wait for more changes, or exit.")
@output_option
@node_option
def tail(prefix: str, cursor: str, snapshot: bool, database: int, follow: bool, output: str, address: str) -> None:
    """Print changes to keys as they happen.

    It shows the changes of all regions to keys that begin with PREFIX, and reconnects when the node goes away. On exit
    it prints the cursor to resume from to standard error.
    """
    query = {"prefix": os.fsencode(prefix), "snapshot": snapshot, "database": database, "follow": follow}
    printer = _Printer(cursor, as_json=output == "json")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        while not printer.read(address, query):
            time.sleep(RETRY_SECONDS)
    except KeyboardInterrupt:
        pass
    finally:
        if printer.started:
            echo_line(f"resume with --cursor {printer.cursor}", err=True)


class _Printer:
    def __init__(self, cursor: str, *, as_json: bool) -> None:
        self.cursor = cursor
        self.started = False
        self._as_json = as_json
        self._connected = False

    def read(self, address: str, query: dict[str, Any]) -> bool:
        """Print one response. Returns False if it was interrupted and can be resumed."""
        try:
            for line in stream_lines(address, "/v1/changes?" + urlencode({**query, "cursor": self.cursor})):
                self._print(json.loads(line))
        except (UnreachableError, ServerError) as error:
            if not self.started or (isinstance(error, ServerError) and error.code != "unavailable"):
                raise
            if self._connected:
                echo_line(f"{error}; reconnecting", err=True)
            self._connected = False
            return False
        return True

    def _print(self, event: dict[str, Any]) -> None:
        if event["op"] == "error":
            raise ServerError(escape(event["message"]), code=event["code"])
        if self._as_json:
            sys.stdout.write(json.dumps(event) + "\n")
        elif event["op"] != "checkpoint":
            sys.stdout.write(escape(_described(event)) + "\n")
        if event["op"] == "checkpoint":
            sys.stdout.flush()
            self.cursor, self.started, self._connected = event["cursor"], True, True


def _described(event: dict[str, Any]) -> str:
    if "key" not in event:
        return f"-- {event['op'].replace('_', ' ')}"
    words = [shown_time(event["timestamp_ms"]), event["region"], f"{event['op']:6}", event["type"], event["key"]]
    if "value" in event or "elements" in event:
        content = json.dumps(event.get("value", event.get("elements")), ensure_ascii=False)
        words.append(content if len(content) <= SHOWN_CHARACTERS_MAX else content[:SHOWN_CHARACTERS_MAX] + "...")
    if "expires_at_ms" in event:
        words.append(f"(expires in {(event['expires_at_ms'] - event['timestamp_ms']) / 1000:.0f} s)")
    if "encoding" in event:
        words.append("(base64)")
    return "  ".join(words)
