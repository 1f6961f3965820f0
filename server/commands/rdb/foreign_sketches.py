"""Redis's module types that are only recognized, because their bits depend on another hash function.

A type declares this with `DataType.foreign`. Transfers then name each such key before they write anything.
"""

from typing import BinaryIO, Final, NamedTuple

from everwrite.server.commands.rdb.values import MODULE_NAME_LETTERS
from everwrite.types.table import KINDS

__all__ = ["FOREIGN", "ForeignSketch", "may_have_foreign", "written_by"]

_READ_BYTES: Final = 1 << 20


class ForeignSketch(NamedTuple):
    """A type: what people call it, its module in Redis, and the prefix of its commands."""

    title: str
    module: str
    prefix: str

    @property
    def reason(self) -> str:
        """Why a transfer leaves such a key out."""
        return f"a {self.title} cannot be converted to another hash function, so add its items again"


# By the reply of TYPE.
FOREIGN: Final = {kind.redis_name.encode(): ForeignSketch(kind.sketch, *kind.foreign) for kind in KINDS if kind.foreign}
_PREFIXES: Final = {each.prefix.encode(): each for each in FOREIGN.values()}


def written_by(command: bytes) -> ForeignSketch | None:
    """The type of a command's key, if it is one of these. `command` is a name in upper case."""
    return _PREFIXES.get(command[: command.find(b".") + 1])


def may_have_foreign(file: BinaryIO) -> bool:
    """Search an RDB file, which is much faster than decoding it. False if it certainly has none of these types."""
    starts, window = [*map(_value_start, FOREIGN)], b""
    file.seek(0)
    while more := file.read(_READ_BYTES):
        window = window[-len(starts[0]) :] + more
        if any(start in window for start in starts):
            return True
    return False


def _value_start(name: bytes) -> bytes:
    """The mark of a 64-bit length and the type's ID, without its last bytes, which also hold a version."""
    bits = "".join(f"{MODULE_NAME_LETTERS.index(letter):06b}" for letter in name.decode())
    return b"\x81" + int(bits[:48], 2).to_bytes(6)
