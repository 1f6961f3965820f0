"""The key in the target from which `import --follow` resumes; docs/internals/formats/import.md has its format."""

import secrets
from typing import Final

import msgspec

from everwrite.errors import ConfigError, ServerError
from everwrite.server.common.util.versioned_json import decode_versioned
from everwrite.server.tools.transfer.connection import Connection

__all__ = ["CHECKPOINT_PREFIX", "EXPORT_CHECKPOINT", "OWN_KEYS", "Checkpoint", "Position"]

CHECKPOINT_PREFIX: Final = b"everwrite:import:"
EXPORT_CHECKPOINT: Final = b"everwrite:export:checkpoint"
# The prefixes of the keys in database 0 that are no data.
OWN_KEYS: Final = CHECKPOINT_PREFIX, EXPORT_CHECKPOINT
# Version 2 has `shards`, without which release 0.6 would follow only the first.
_VERSION: Final = 2


class Position(msgspec.Struct, kw_only=True):
    """How far the target follows its source.

    Invariant: the target is right as of the offset `applied`, except for keys that the source's commands between
    `applied` and `sent` name.
    """

    version: int = 1
    # Tells the writes of two processes apart.
    run: str = ""
    # The target held no other keys, so those that the source lacks may be deleted.
    exclusive: bool = False
    # "loading" until the snapshot is complete, then "psync" or "scan".
    state: str = "loading"
    replication_id: str = ""
    applied: int = 0
    sent: int = 0
    # The database that is selected at `applied`.
    database: int = 0
    skipped: int = 0
    # A limit that evicts has been in force, so the last run has to verify all keys.
    may_evict: bool = False
    # See `IndexTransfer.copy`.
    indexes: list[tuple[int, bytes]] = []
    # Of Redis Cluster: see `Source.layout`, and the streams of the primaries after the first.
    layout: int = 0
    shards: list[Position] = []

    @property
    def streams(self) -> list[Position]:
        """For each server, the position whose `replication_id`, `applied`, `sent` and `database` are that server's."""
        return [self, *self.shards]


class Checkpoint:
    """The checkpoint of `source` in `target`. `found` is the position that it had, if it existed."""

    def __init__(self, target: Connection, source: str) -> None:
        self.key = CHECKPOINT_PREFIX + source.encode()
        self._target = target
        self._run = secrets.token_hex(8)
        self._stored: bytes | None = target.call(b"GET", self.key, database=0)
        where = f"the key {self} of the target"
        try:
            self.found = None if self._stored is None else decode_versioned(self._stored, Position, _VERSION, where)
        except msgspec.DecodeError as error:
            raise ConfigError(f"{where} is no checkpoint ({error}): delete it") from None

    def __str__(self) -> str:
        return self.key.decode()

    def save(self, position: Position) -> None:
        """Store a position. Raises ServerError if another process has changed or deleted the checkpoint."""
        position.run, position.version = self._run, _VERSION if position.shards else 1
        value = msgspec.json.encode(position)
        if value == self._stored:
            return
        # A conditional write would need the home region. The cluster's fence closes the gap between the two commands.
        if not self._is_unchanged():
            raise ServerError(f"the key {self} was changed: another import has taken over, or the target was flushed")
        self._target.call(b"SET", self.key, value, database=0)
        self._stored = value

    def remove(self) -> None:
        """Delete the key, if this process has seen or written it."""
        if self._stored is not None and self._is_unchanged():
            self._target.call(b"DEL", self.key, database=0)
        self._stored = None

    def _is_unchanged(self) -> bool:
        return bool(self._target.call(b"GET", self.key, database=0) == self._stored)
