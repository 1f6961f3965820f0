"""EW.CHANGES: the change feed on the Redis port, one page for each call."""

from typing import TYPE_CHECKING, Annotated, Final

import msgspec

from everwrite.crdt.database_keys import DATABASES
from everwrite.errors import AuthenticationError, CursorError, CursorExpiredError, Unavailable, translating
from everwrite.feed.cursor import REMAINDERS_MAX, Key, Selection, snapshot_mode
from everwrite.feed.events import as_document, pack
from everwrite.server.commands.auth.rules import DEFAULT
from everwrite.server.commands.resp.arguments import SYNTAX, CommandError, word
from everwrite.server.common.util.fair_shares import host_of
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
    "snapshot": b"after_loss",
    "block": b"0",
    "format": b"json",
    "state": b"delta",
    "restate": msgspec.msgpack.encode([]),
}
_KEYS: Final = msgspec.msgpack.Decoder(Annotated[list[Key], msgspec.Meta(max_length=REMAINDERS_MAX)])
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
            raise CommandError("ERR SNAPSHOT takes NEVER, AFTER_LOSS, INITIAL or WHEN_NEEDED") from None
        ranges = word(options["state"]) == "mirror-ranges"
        if (state := "mirror" if ranges else word(options["state"])) not in ("delta", "full", "mirror"):
            raise CommandError("ERR STATE takes DELTA or FULL, or MIRROR for an export")
        restated = _restated_keys(options["restate"])
        if options["prefix"] if state == "mirror" else restated:
            raise CommandError("ERR STATE MIRROR excludes PREFIX, and RESTATE needs it")
        selection = Selection(options["prefix"], client.database, state == "full", int(state == "mirror"), ranges)
        subscription = Subscription(
            client.user or DEFAULT, client.credential, selection, snapshot, host_of(client.address)
        )

        async def fetch() -> object:
            try:
                events, cursor, caught_up = await subscriptions.fetch(
                    subscription, options["cursor"], int(block) / 1000, restated
                )
            except tuple(_CODES) as error:
                raise CommandError(f"{_CODES[type(error)]} {error}") from None
            shown = pack(events) if form == "msgpack" else [msgspec.json.encode(as_document(each)) for each in events]
            return [cursor.encode(), shown, int(caught_up)]

        client.limit_seconds = 0
        return access.later(client, fetch)

    return {"ew.changes": changes}


def _restated_keys(packed: bytes) -> list[bytes]:
    with translating(msgspec.DecodeError, CommandError, "ERR RESTATE takes a msgpack array of keys: "):
        keys: list[bytes] = _KEYS.decode(packed)
    if not all(key and key[0] < DATABASES for key in keys):
        raise CommandError("ERR each key of RESTATE begins with the number of its database")
    return keys
