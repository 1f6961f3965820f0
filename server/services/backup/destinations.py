"""Where backups are stored: named objects in a directory or an S3 bucket."""

import os
import re
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, Protocol

from everwrite.errors import BackupError, ConfigError
from everwrite.server.services.backup.s3_bucket import S3Bucket

__all__ = ["Destination", "Directory", "open_destination"]

TEMPORARY: Final = ".incomplete-"
_S3_URL: Final = re.compile(r"s3://([a-zA-Z0-9._-]+)(?:/([^?#]*))?", re.IGNORECASE)


class Destination(Protocol):
    """Objects by name, with `/` between the parts. All methods raise `BackupError`, and are thread-safe."""

    url: str

    def put(self, name: str, data: bytes) -> None:
        """Create or replace an object, atomically and durably."""

    def get(self, name: str) -> bytes | None:
        """An object, or None if it does not exist."""

    def sizes(self, folder: str) -> dict[str, int]:
        """The size of each object below a folder, by its full name."""

    def delete(self, name: str) -> None:
        """Delete an object if it exists."""

    def top_level(self) -> set[str]:
        """The first parts of all names."""

    def stop_retrying(self) -> None:
        """Make current and later requests fail at their first error, so that an outage does not delay an exit."""


def open_destination(location: str, warn: Callable[[str], object] = bool) -> Destination:
    """The destination at a path or an s3:// URL. `warn` is told of retries. Raises `ConfigError`."""
    if found := _S3_URL.fullmatch(location):
        return S3Bucket(found[1], (found[2] or "").strip("/"), warn)
    if not location or re.match(r"\w+://|s3:", location, re.IGNORECASE):
        # Not quoted: a URL may contain a secret.
        raise ConfigError(
            "a backup's location is a directory or s3://BUCKET/PATH; credentials and the endpoint are taken from "
            "AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL"
        )
    return Directory(Path(location))


class Directory:
    """A `Destination` in the file system. Only its owner may read what it creates."""

    def __init__(self, path: Path) -> None:
        self.url = str(path)
        self._path = path

    def put(self, name: str, data: bytes) -> None:
        """See `Destination`."""
        path = self._path / name
        with self._errors(name):
            _make_directory(path.parent)
            descriptor, temporary = tempfile.mkstemp(prefix=TEMPORARY, dir=path.parent)
            try:
                with os.fdopen(descriptor, "wb") as file:
                    file.write(data)
                    file.flush()
                    os.fsync(descriptor)
                Path(temporary).replace(path)
            except BaseException:
                Path(temporary).unlink(missing_ok=True)
                raise
            _sync_directory(path.parent)

    def get(self, name: str) -> bytes | None:
        """See `Destination`."""
        with self._errors(name):
            try:
                return (self._path / name).read_bytes()
            except FileNotFoundError:
                return None

    def sizes(self, folder: str) -> dict[str, int]:
        """See `Destination`."""
        found: dict[str, int] = {}
        with self._errors(folder):
            for entry in _entries(self._path / folder):
                name = f"{folder}/{entry.name}"
                try:
                    found |= self.sizes(name) if entry.is_dir(follow_symlinks=False) else {name: entry.stat().st_size}
                except FileNotFoundError:
                    continue  # renamed or deleted meanwhile
        return found

    def delete(self, name: str) -> None:
        """See `Destination`."""
        with self._errors(name):
            (self._path / name).unlink(missing_ok=True)
            if name.count("/") > 1 and (self._path / name).parent.is_dir():
                with os.scandir((self._path / name).parent) as rest:
                    if next(rest, None) is None:
                        (self._path / name).parent.rmdir()

    def top_level(self) -> set[str]:
        """See `Destination`."""
        with self._errors(""):
            return {entry.name for entry in _entries(self._path) if not entry.name.startswith((".", "lost+found"))}

    def stop_retrying(self) -> None:
        """A directory does not retry."""

    @contextmanager
    def _errors(self, name: str) -> Iterator[None]:
        try:
            yield
        except BackupError:
            raise
        except OSError as error:
            raise BackupError(f"{self._path / name}: {error.strerror or error}") from error


def _entries(path: Path) -> list[os.DirEntry[str]]:
    try:
        return list(os.scandir(path))
    except FileNotFoundError:
        return []


def _make_directory(path: Path) -> None:
    if not path.is_dir():
        _make_directory(path.parent)
        path.mkdir(0o700, exist_ok=True)
        _sync_directory(path.parent)


def _sync_directory(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
