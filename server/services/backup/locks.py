"""Keeps pruning from deleting objects that a running backup relies on.

Every writer announces itself with a lock object and then looks for others, so of two that conflict at least one sees
the other. A lock that is not renewed expires, since its process may have been killed.
"""

import secrets
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

import msgspec

from everwrite.errors import CorruptionError, LockedError, StorageError
from everwrite.server.services.backup.repository import Repository

__all__ = ["Lock", "locked"]

RENEW_SECONDS: Final = 30.0
EXPIRY_SECONDS: Final = 300.0
WAIT_SECONDS: Final = 60.0


class _Record(msgspec.Struct):
    renewed_ms: int
    exclusive: bool
    region: str = ""


class Lock:
    """One writer's lock, made by `locked`. It is shared with other writers except within `exclusive`.

    `region` is the one that the writer backs up, or empty if unknown. Regions share no objects.
    """

    def __init__(self, repository: Repository, region: str) -> None:
        self._repository, self.region = repository, region
        self._name = f"locks/{secrets.token_hex(8)}"
        self._exclusive = False
        self._writing = threading.Lock()

    def renew(self) -> None:
        """Store the lock with the current time."""
        with self._writing:
            self._repository.write_record(self._name, _Record(int(time.time() * 1000), self._exclusive, self.region))

    def release(self) -> None:
        """Delete the lock."""
        self._repository.destination.delete(self._name)

    def wait_for_pruning(self) -> None:
        """Wait until no other process prunes. Raises `LockedError` after a minute."""
        deadline = time.monotonic() + WAIT_SECONDS
        while any(other.exclusive for other in self._others()):
            if time.monotonic() > deadline:
                raise LockedError(
                    f"{self._repository.url}: another process is deleting old backups; if it was killed, its lock "
                    f"expires within {EXPIRY_SECONDS / 60:g} minutes"
                )
            time.sleep(0.5)

    @contextmanager
    def exclusive(self) -> Iterator[set[str]]:
        """Keep new writers out during the block. Yields the regions of the writers that are already there."""
        self._exclusive = True
        try:
            self.renew()
            yield {other.region for other in self._others()}
        finally:
            self._exclusive = False
            self.renew()

    def _others(self) -> list[_Record]:
        others = []
        for name in self._repository.destination.sizes("locks").keys() - {self._name}:
            try:
                record = self._repository.read_record(name, _Record)
            except CorruptionError:
                continue  # a temporary file
            if record is not None and record.renewed_ms / 1000 + EXPIRY_SECONDS > time.time():
                others.append(record)
            elif record is not None and self._exclusive:
                self._repository.destination.delete(name)
        return others


@contextmanager
def locked(repository: Repository, region: str = "") -> Iterator[Lock]:
    """Hold a shared lock during the block. Raises `LockedError` if pruning goes on for too long."""
    lock, done = Lock(repository, region), threading.Event()

    def keep_renewed() -> None:
        while not done.wait(RENEW_SECONDS):
            with suppress(StorageError):  # the writer's own requests report an outage
                lock.renew()

    lock.renew()
    renewer = threading.Thread(target=keep_renewed, name="backup-lock", daemon=True)
    renewer.start()
    try:
        lock.wait_for_pruning()
        yield lock
    except BaseException:
        repository.destination.stop_retrying()
        raise
    finally:
        done.set()
        renewer.join()
        with suppress(StorageError):
            lock.release()
