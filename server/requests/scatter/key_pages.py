"""Pages of a region's keys in byte order. A page goes on behind a key, so it needs no cursor at any node."""

from collections.abc import Callable
from typing import TYPE_CHECKING

from everwrite.server.commands.resp.decoding import decode, error_text
from everwrite.server.common.settings.consistency import Level
from everwrite.server.requests.rpc.error_replies import exception_of

if TYPE_CHECKING:
    from everwrite.server.requests.scatter.fresh_listings import FreshListings

__all__ = ["KeyPages"]

# Keys, and the last key that was looked at; None if there are no more.
_Page = tuple[list[bytes], bytes | None]


class KeyPages:
    """Lists each partition at one of its replicas, and merges the lists."""

    def __init__(self, listings: FreshListings, timeout_seconds: float) -> None:
        self._listings, self._timeout_seconds = listings, timeout_seconds

    async def page(
        self,
        prefix: bytes,
        after: bytes | None,
        limit: int,
        kind: str,
        level: Level,
        database: int,
        is_gone: Callable[[], bool],
    ) -> _Page:
        """At most `limit` keys of a database id behind `after`, and the `after` of the next page (None: the end).

        `kind` is a Redis type, or empty for all. Above ONE, the page is as fresh as a read. Raises `Unavailable`.
        """
        words = [b"SCAN", b"0", b"COUNT", b"%d" % limit, b"KEYED", prefix]
        words += [b"TYPE", kind.encode()] if kind else []
        words += [b"AFTER", after] if after is not None and after >= prefix else []
        replies = await self._listings.gather(
            lambda bitmap: [*words, b"PARTITIONS", bitmap] if bitmap else words,
            self._timeout_seconds,
            at_leaders=level > Level.ONE,
            database=database,
            is_patient=lambda: not is_gone(),
        )
        return _merged([_page_in(reply) for reply in replies], limit)


def _page_in(reply: bytes) -> _Page:
    if reply.startswith(b"-"):
        raise exception_of(error_text(reply))
    last, keys = decode(reply)
    return keys, last


def _merged(pages: list[_Page], limit: int) -> _Page:
    """Only up to the earliest end of a page are all keys known."""
    end = min((last for _, last in pages if last is not None), default=None)
    keys = sorted(key for found, _ in pages for key in found if end is None or key <= end)
    return (keys[:limit], keys[limit - 1]) if len(keys) > limit else (keys, end)
