"""Reads one key with ordinary commands. The forms in `commands/types/` know which."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Any

from everwrite.server.commands.rdb.commands import with_items

__all__ = ["KeyReader", "Words", "as_map"]

Words = tuple[bytes, ...]


def as_map(flat: list[Any]) -> dict[bytes, Any]:
    """A map that RESP2 has sent as an array."""
    return dict(zip(flat[::2], flat[1::2], strict=True))


@dataclass(slots=True)
class KeyReader:
    """Reads keys through `call`, which returns a command's RESP2 reply. `field_ttls`: the server may have them."""

    call: Callable[..., Any]
    key: bytes
    page_items: int = 5000
    _: KW_ONLY
    field_ttls: bool = True

    def scan(self, command: bytes) -> Iterator[list[bytes]]:
        """The pages of SSCAN, HSCAN or ZSCAN that are not empty."""
        cursor = b""
        while cursor != b"0":
            cursor, items = self.call(command, self.key, cursor or b"0", b"COUNT", b"%d" % self.page_items)
            if items:
                yield items

    def look_up(self, command: bytes, names: Sequence[bytes]) -> list[Any]:
        """The reply for each of `names`, from requests within the limits of managed services."""
        replies: list[Any] = []
        for part in with_items((), names):
            fields = (b"FIELDS", b"%d" % len(part)) if command == b"HPEXPIRETIME" else ()
            replies += self.call(command, self.key, *fields, *part)
        return replies
