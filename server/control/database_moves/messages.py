"""The requests of the kind INSTANCES, and their answers. Tag 6 is reserved."""

from typing import Final

import msgspec

from everwrite.crdt.need import LateWrite
from everwrite.server.common.settings.global_config import Document
from everwrite.server.common.settings.instance_settings import Instance
from everwrite.server.requests.homes.moves import Move

__all__ = [
    "REQUESTS", "Ahead", "Clear", "Current", "Discard", "Done", "Job", "Late", "LateKey", "ListLate", "Measure",
    "News", "Order", "Outcome", "Show", "ShowLate", "ShowOwners", "States", "Transfer",
]  # fmt: skip


class _Request(msgspec.Struct, array_like=True, frozen=True, tag_field="kind"):
    pass


class Current(_Request, frozen=True, tag=1):
    """From a node that is starting, with its configuration `version`. Answered with `News`."""

    version: int


class News(msgspec.Struct, array_like=True, frozen=True):
    """A newer configuration, if there is one. `settled`: the answering node is not starting itself."""

    document: Document | None
    settled: bool


# -- an operator's orders, answered with `Outcome`


class Transfer(_Request, frozen=True, tag=2):
    """Have the region `to` serve the instance: as database `alias`, or as its own if it is `region`.

    `merge`: see `Homes.merge_late_writes`.
    """

    number: int
    region: str
    to: str
    alias: int = 0
    force: bool = False
    merge: bool = False

    def applied_to(self, instance: Instance) -> Instance:
        """The instance once it has moved."""
        return instance._replace(holder="" if self.to == self.region else self.to, alias=self.alias, moving=False)


class Discard(_Request, frozen=True, tag=3):
    """Delete the late writes of an instance."""

    number: int
    region: str
    force: bool = False


class Show(_Request, frozen=True, tag=4):
    """List all instances."""


class ShowLate(_Request, frozen=True, tag=5):
    """One page of the late writes of an instance, from the stored key `start` on."""

    number: int
    region: str
    start: bytes = b""


class ShowOwners(_Request, frozen=True, tag=11):
    """The ownership table. Unless it is `exact`, large rows are not counted to their end."""

    exact: bool = False


class Outcome(msgspec.Struct, array_like=True, frozen=True):
    """The JSON `result` of an order, None while it runs, or an `error`. `invalid`: a retry cannot succeed."""

    result: bytes | None = None
    error: str = ""
    invalid: bool = False


class Late(_Request, frozen=True, tag=10):
    """To the owner of `prefix`: `writes` beyond its fence `epoch`. Answered with the errors of single keys.

    `positions`: by key, the last late writes that the sender has. `passed`: the regions that need not relay it.
    """

    prefix: bytes
    epoch: int
    writes: list[LateWrite]
    positions: dict[bytes, dict[int, int]] = {}
    passed: tuple[str, ...] = ()


# -- jobs on some of a node's partitions, answered with `Done`: on the late `records` with a prefix, or else on the keys
# of a database id


class Clear(_Request, frozen=True, tag=7):
    """Delete the keys, after applying `positions`."""

    database: int
    positions: dict[int, int] = {}
    force: bool = False
    partitions: frozenset[int] = frozenset()
    records: bytes = b""


class ListLate(_Request, frozen=True, tag=8):
    """One page of the writes beyond `positions`, from the stored key `start` on."""

    database: int
    positions: dict[int, int]
    start: bytes
    partitions: frozenset[int] = frozenset()
    records: bytes = b""


class Measure(_Request, frozen=True, tag=12):
    """For each of the `rows` of stored prefixes: its keys, their bytes, and whether the scan stopped at `keys_max`."""

    rows: list[tuple[bytes, ...]]
    keys_max: int
    partitions: frozenset[int] = frozenset()


class LateKey(msgspec.Struct, array_like=True, frozen=True):
    """A stored key, its elements that were written late, and the rest of `late_values`."""

    key: bytes
    kind: str
    elements: tuple[tuple[bytes, bytes], ...]
    applied: list[bytes] = []
    removed: tuple[tuple[bytes, bytes], ...] | None = ()


class Done(msgspec.Struct, array_like=True, frozen=True):
    """How many `keys` were deleted; or a page, and the next one's `start`; or `sizes`. `positions` is unused."""

    keys: int = 0
    positions: dict[int, int] = {}
    late: list[LateKey] = []
    start: bytes | None = None
    sizes: list[tuple[int, int, bool]] = []


class Ahead(_Request, frozen=True, tag=9):
    """To a node, which passes it on in its region: the keys of `move` with writes beyond `positions`.

    The node enforces the move's fences first. `since`: a timestamp that precedes these writes.
    """

    reserved: int
    positions: dict[int, int]
    passed_on: bool
    move: Move
    since: int


class States(msgspec.Struct, array_like=True, frozen=True):
    """The answer to `Ahead`: stored keys with their states, and the `Store.transaction_positions` of these.

    `complete`: all living data nodes of the region have answered, and are a majority.
    """

    states: list[tuple[bytes, bytes]] = []
    transactions: dict[int, int] = {}
    complete: bool = True


Order = Transfer | Discard | Show | ShowLate | ShowOwners
Job = Clear | ListLate | Measure
REQUESTS: Final = msgspec.msgpack.Decoder(Current | Order | Job | Ahead | Late)
