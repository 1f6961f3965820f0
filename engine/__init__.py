"""Everwrite: an embedded, mergeable key-value store.

`open` gives a `Database`: a mapping of bytes that many stores can write at once and merge by
exchanging bytes (`Database.changes`, `Database.apply`). `Client` and `AsyncClient` talk to servers.
"""

from typing import TYPE_CHECKING, Any

from everwrite import _extensions as _extensions  # first: it makes the Cython modules importable
from everwrite.api.bloom_view import BloomFilter
from everwrite.api.database import Counter, Database, MapView, SetView
from everwrite.api.database import open_database as open
from everwrite.api.json_views import Document
from everwrite.api.ordered_views import BoundedCounter, SequenceView, SortedSet
from everwrite.api.register_views import Flag, HyperLogLog, MaxRegister, MinRegister, MultiRegister
from everwrite.api.snapshot import Snapshot
from everwrite.crdt.stability import Stability
from everwrite.crdt.version_vector import VersionVector
from everwrite.errors import (
    AuthenticationError,
    BackupError,
    Behind,
    ClockDriftError,
    ClosedError,
    ConfigError,
    ConnectionLostError,
    CorruptionError,
    CursorError,
    CursorExpiredError,
    DeadlineError,
    EverwriteError,
    FormatError,
    GapError,
    InsufficientRightsError,
    JsonError,
    LockedError,
    LockLostError,
    LogCutError,
    NotAnIntegerError,
    Outcome,
    OverflowError,
    PeerError,
    ProtocolError,
    ReadOnlyError,
    ReadTimeout,
    ServerError,
    Stale,
    StorageError,
    TokenError,
    TooLargeError,
    Unavailable,
    UnreachableError,
    WriteTimeout,
    WrongTypeError,
)
from everwrite.integrity.backup import BackupInfo, restore
from everwrite.integrity.report import Damage, Report

if TYPE_CHECKING:
    from everwrite.client import AsyncClient, Client
    from everwrite.reconcile import Reconciled, sync

__all__ = [
    "AsyncClient",
    "AuthenticationError",
    "BackupError",
    "BackupInfo",
    "Behind",
    "BloomFilter",
    "BoundedCounter",
    "Client",
    "ClockDriftError",
    "ClosedError",
    "ConfigError",
    "ConnectionLostError",
    "CorruptionError",
    "Counter",
    "CursorError",
    "CursorExpiredError",
    "Damage",
    "Database",
    "DeadlineError",
    "Document",
    "EverwriteError",
    "Flag",
    "FormatError",
    "GapError",
    "HyperLogLog",
    "InsufficientRightsError",
    "JsonError",
    "LockLostError",
    "LockedError",
    "LogCutError",
    "MapView",
    "MaxRegister",
    "MinRegister",
    "MultiRegister",
    "NotAnIntegerError",
    "Outcome",
    "OverflowError",
    "PeerError",
    "ProtocolError",
    "ReadOnlyError",
    "ReadTimeout",
    "Reconciled",
    "Report",
    "SequenceView",
    "ServerError",
    "SetView",
    "Snapshot",
    "SortedSet",
    "Stability",
    "Stale",
    "StorageError",
    "TokenError",
    "TooLargeError",
    "Unavailable",
    "UnreachableError",
    "VersionVector",
    "WriteTimeout",
    "WrongTypeError",
    "open",
    "restore",
    "sync",
]


def __getattr__(name: str) -> Any:
    # Reconciliation needs numpy, which takes longer to import than everything else here.
    if name in ("Reconciled", "sync"):
        from everwrite import reconcile

        return getattr(reconcile, name)
    # Whoever embeds a store needs neither sockets nor the Redis protocol.
    if name in ("AsyncClient", "Client"):
        from everwrite import client

        return getattr(client, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
