"""The keys for which a source is authoritative: only for these does their absence mean that they were deleted."""

import secrets
from itertools import chain, count
from typing import Final, NamedTuple

from everwrite.crdt.database_keys import DATABASES
from everwrite.crdt.placement import key_slot
from everwrite.errors import ServerError
from everwrite.server.common.settings.coverage import Coverage
from everwrite.server.tools.transfer.checkpoint import EXPORT_CHECKPOINT
from everwrite.server.tools.transfer.connection import Connection

__all__ = ["EVERYTHING", "SLOTS", "Scope", "export_checkpoint", "own_slots", "unused_key"]

SLOTS: Final = 16384


class Scope(NamedTuple):
    """The keys of a source: the `slots` of a Cluster shard, or a region's `coverage`. None restricts nothing."""

    slots: frozenset[int] | None = None
    coverage: Coverage | None = None

    @property
    def is_behind(self) -> bool:
        """Whether the source may lack writes that its cluster has acknowledged."""
        return self.coverage is not None and bool(self.coverage.lagging or self.coverage.unfilled)

    def has(self, database: int, key: bytes) -> bool:
        """Whether the source would list the key if it existed."""
        if self.slots is not None:
            return key_slot(key) in self.slots
        coverage = self.coverage
        if (
            coverage is None
            or database >= DATABASES
            or not (coverage.scopes or coverage.residency or coverage.unfilled)
        ):
            return True
        keys = coverage.rules.of_key(database, key, coverage.region)
        return keys.stored_prefix in coverage.held


EVERYTHING: Final = Scope()


def own_slots(server: Connection) -> frozenset[int] | None:
    """The slots of a node of Redis Cluster, without migrating ones; None if it has all, or is not in cluster mode.

    They are empty for a replica, and if the user may not ask.
    """
    if not server.in_cluster_mode:
        return None
    [reply] = server.pipeline([(b"CLUSTER", b"NODES")])
    slots = set[int]()
    for fields in map(bytes.split, reply.splitlines() if isinstance(reply, bytes) else ()):
        try:
            for span in fields[8:] if fields and b"myself" in fields[2].split(b",") else ():
                first, _, last = span.partition(b"-")
                if first.startswith(b"["):
                    slots.discard(int(first[1:]))
                else:
                    slots.update(range(int(first), min(int(last or first) + 1, SLOTS)))
        except ValueError, IndexError:
            raise ServerError(f"{server.endpoint}: the reply to CLUSTER NODES is malformed") from None
    return None if len(slots) == SLOTS else frozenset(slots)


def export_checkpoint(slots: frozenset[int] | None) -> bytes:
    """The key of a live export's checkpoint on a server with these `own_slots`, which must not be empty."""
    names = chain([EXPORT_CHECKPOINT], (b"%b:%d" % (EXPORT_CHECKPOINT, number) for number in count()))
    return next(name for name in names if slots is None or key_slot(name) in slots)


def unused_key(server: Connection) -> bytes:
    """A key for probes, which does not exist, and which the server does not redirect."""
    slots = own_slots(server)
    while True:
        key = secrets.token_hex(16).encode()
        if not slots or key_slot(key) in slots:
            return key
