"""EW.CHANGES: the change feed on the Redis port, one page for each call."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from everwrite.errors import AuthenticationError, CursorError, CursorExpiredError, Unavailable
from everwrite.feed.cursor import Selection, snapshot_mode
from everwrite.feed.events import as_document, pack
from everwrite.server.commands.auth.rules import DEFAULT
from everwrite.server.commands.resp.arguments import SYNTAX, CommandError, word
from everwrite.server.services.feed.subscriptions import Subscription

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.services.admin.access import Access
    from everwrite.server.services.admin.host import Handlers
    from everwrite.server.services.feed.subscriptions import Subscriptions

__all__ = ["feed_commands"]

BLOCK_MS_MAX: Final = 10_000
_DEFAULTS: Final = {
    "cursor": b"",
    "prefix": b"",
    "snapshot": b"never",
    "block": b"0",
    "format": b"json",
    "state": b"delta",
}
_CODES: Final[dict[type[Exception], str]] = {
    AuthenticationError: "NOPERM",
    CursorError: "BADCURSOR",
    CursorExpiredError: "CURSOREXPIRED",
    Unavailable: "UNAVAILABLE",
}


def feed_commands(subscriptions: Subscriptions, access: Access) -> Handlers:
    """The handlers for `Control`."""

    def changes(client: Client, args: list[bytes]) -> object:
        options = _DEFAULTS | dict(zip(map(word, args[1::2]), args[2::2], strict=False))
        form, block = word(options["format"]), options["block"]
        if len(args) % 2 == 0 or options.keys() != _DEFAULTS.keys() or form not in ("json", "msgpack"):
            raise CommandError(SYNTAX)
        if not (block.isdigit() and len(block) < 10 and int(block) <= BLOCK_MS_MAX):
            raise CommandError(f"ERR BLOCK takes 0 to {BLOCK_MS_MAX} milliseconds")
        try:
            snapshot = snapshot_mode(word(options["snapshot"]))
        except ValueError:
            raise CommandError("ERR SNAPSHOT takes NEVER, INITIAL or WHEN_NEEDED") from None
        if (state := word(options["state"])) not in ("delta", "full"):
            raise CommandError("ERR STATE takes DELTA or FULL")
        selection = Selection(options["prefix"], client.database, state == "full")
        subscription = Subscription(client.user or DEFAULT, client.credential, selection, snapshot)

        async def fetch() -> object:
            try:
                events, cursor, caught_up = await subscriptions.fetch(
                    subscription, options["cursor"], int(block) / 1000
                )
            except tuple(_CODES) as error:
                raise CommandError(f"{_CODES[type(error)]} {error}") from None
            shown = pack(events) if form == "msgpack" else [msgspec.json.encode(as_document(each)) for each in events]
            return [cursor.encode(), shown, int(caught_up)]

        client.limit_seconds = 0
        return access.later(client, fetch)

    return {"ew.changes": changes}
