"""Everwrite: an embedded, mergeable key-value store.

`open` gives a `Database`: a mapping of bytes that many stores can write at once and merge by
exchanging bytes (`Database.changes`, `Database.apply`). `Client` and `AsyncClient` talk to servers.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from everwrite import _extensions as _extensions  # first: it makes the Cython modules importable
from everwrite.errors import AuthenticationError as AuthenticationError
from everwrite.errors import BackupError as BackupError
from everwrite.errors import Behind as Behind
from everwrite.errors import ClockDriftError as ClockDriftError
from everwrite.errors import ClosedError as ClosedError
from everwrite.errors import ConfigError as ConfigError
from everwrite.errors import ConnectionLostError as ConnectionLostError
from everwrite.errors import CorruptionError as CorruptionError
from everwrite.errors import CursorError as CursorError
from everwrite.errors import CursorExpiredError as CursorExpiredError
from everwrite.errors import DeadlineError as DeadlineError
from everwrite.errors import EverwriteError as EverwriteError
from everwrite.errors import FormatError as FormatError
from everwrite.errors import GapError as GapError
from everwrite.errors import InsufficientRightsError as InsufficientRightsError
from everwrite.errors import JsonError as JsonError
from everwrite.errors import LockedError as LockedError
from everwrite.errors import LockLostError as LockLostError
from everwrite.errors import LogCutError as LogCutError
from everwrite.errors import NotAnIntegerError as NotAnIntegerError
from everwrite.errors import Outcome as Outcome
from everwrite.errors import OverflowError as OverflowError
from everwrite.errors import PeerError as PeerError
from everwrite.errors import ProtocolError as ProtocolError
from everwrite.errors import ReadOnlyError as ReadOnlyError
from everwrite.errors import ReadTimeout as ReadTimeout
from everwrite.errors import ServerError as ServerError
from everwrite.errors import Stale as Stale
from everwrite.errors import StorageError as StorageError
from everwrite.errors import TokenError as TokenError
from everwrite.errors import TooLargeError as TooLargeError
from everwrite.errors import Unavailable as Unavailable
from everwrite.errors import UnreachableError as UnreachableError
from everwrite.errors import WriteTimeout as WriteTimeout
from everwrite.errors import WrongTypeError as WrongTypeError
from everwrite.generated_exports import VIEW_MODULES as _VIEW_MODULES

if TYPE_CHECKING:
    from everwrite.api.embedded import Database as Database
    from everwrite.api.embedded import open as open
    from everwrite.api.snapshot import Snapshot as Snapshot
    from everwrite.client import AsyncClient as AsyncClient
    from everwrite.client import Client as Client
    from everwrite.crdt.stability import Stability as Stability
    from everwrite.crdt.version_vector import VersionVector as VersionVector
    from everwrite.generated_exports import *  # noqa: F403
    from everwrite.integrity.backup import BackupInfo as BackupInfo
    from everwrite.integrity.backup import restore as restore
    from everwrite.integrity.report import Damage as Damage
    from everwrite.integrity.report import Report as Report
    from everwrite.reconcile import Reconciled as Reconciled
    from everwrite.reconcile import sync as sync

    __version__: str

# Each is imported on its first use: a store needs no sockets, and a client no storage engine.
_MODULES = {
    "api.embedded": ("Database", "open"),
    "api.snapshot": ("Snapshot",),
    "client": ("AsyncClient", "Client"),
    "crdt.stability": ("Stability",),
    "crdt.version_vector": ("VersionVector",),
    "integrity.backup": ("BackupInfo", "restore"),
    "integrity.report": ("Damage", "Report"),
    "reconcile": ("Reconciled", "sync"),
    **_VIEW_MODULES,
}

# Type checkers go by the `as` of the imports instead.
if not TYPE_CHECKING:
    __all__ = [name for name, value in [*globals().items()] if getattr(value, "__module__", "") == "everwrite.errors"]
    __all__ += [name for names in _MODULES.values() for name in names]


def __getattr__(name: str) -> Any:
    if name == "__version__":
        return import_module("importlib.metadata").version(__name__)
    for module, names in _MODULES.items():
        if name in names:
            return globals().setdefault(name, getattr(import_module(f"{__name__}.{module}"), name))
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return [*globals()["__all__"], "__version__"]
