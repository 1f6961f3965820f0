"""Everwrite: an embedded, mergeable key-value store.

`open` gives a `Database`: a mapping of bytes that many stores can write at once and merge by
exchanging bytes (`Database.changes`, `Database.apply`). `Client` and `AsyncClient` talk to servers.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from everwrite import _extensions as _extensions  # first: it makes the Cython modules importable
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

if TYPE_CHECKING:
    from everwrite.api.basic_views import Counter, MapView, SetView
    from everwrite.api.bloom_view import BloomFilter
    from everwrite.api.embedded import Database, open
    from everwrite.api.json_views import Document
    from everwrite.api.ordered_views import BoundedCounter, SequenceView, SortedSet
    from everwrite.api.register_views import Flag, HyperLogLog, MaxRegister, MinRegister, MultiRegister
    from everwrite.api.snapshot import Snapshot
    from everwrite.client import AsyncClient, Client
    from everwrite.crdt.stability import Stability
    from everwrite.crdt.version_vector import VersionVector
    from everwrite.integrity.backup import BackupInfo, restore
    from everwrite.integrity.report import Damage, Report
    from everwrite.reconcile import Reconciled, sync

    __version__: str

# Each is imported on its first use: a store needs no sockets, and a client no storage engine.
_MODULES = {
    "api.basic_views": ("Counter", "MapView", "SetView"),
    "api.bloom_view": ("BloomFilter",),
    "api.embedded": ("Database", "open"),
    "api.json_views": ("Document",),
    "api.ordered_views": ("BoundedCounter", "SequenceView", "SortedSet"),
    "api.register_views": ("Flag", "HyperLogLog", "MaxRegister", "MinRegister", "MultiRegister"),
    "api.snapshot": ("Snapshot",),
    "client": ("AsyncClient", "Client"),
    "crdt.stability": ("Stability",),
    "crdt.version_vector": ("VersionVector",),
    "integrity.backup": ("BackupInfo", "restore"),
    "integrity.report": ("Damage", "Report"),
    "reconcile": ("Reconciled", "sync"),
}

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
    if name == "__version__":
        return import_module("importlib.metadata").version(__name__)
    for module, names in _MODULES.items():
        if name in names:
            return globals().setdefault(name, getattr(import_module(f"{__name__}.{module}"), name))
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return [*__all__, "__version__"]
