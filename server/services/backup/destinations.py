"""Where backups are stored: named objects in a directory or an S3 bucket."""

from __future__ import annotations

import os
import re
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final, Protocol

from everwrite.errors import BackupError, ConfigError

__all__ = ["Destination", "Directory", "S3Bucket", "open_destination"]

TEMPORARY: Final = ".incomplete-"
_S3_URL: Final = re.compile(r"s3://([a-zA-Z0-9._-]+)(?:/([^?#]*))?", re.IGNORECASE)
_ENDPOINT: Final = re.compile(r"https?://([\w.-]+|\[[0-9a-fA-F:.]+\])(:\d{1,5})?(/[\w./~%-]*)?", re.ASCII)
_CHECKSUM_REQUIRED: Final = re.compile(r"content-?md5|x-amz-checksum", re.IGNORECASE)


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


def open_destination(location: str) -> Destination:
    """The destination at a path or an s3:// URL. Raises `ConfigError`."""
    if found := _S3_URL.fullmatch(location):
        return S3Bucket(found[1], (found[2] or "").strip("/"))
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


def _endpoint() -> str:
    """The S3 endpoint in the environment, if any. Raises `ConfigError` for a malformed one, on which obstore panics."""
    names = [name for name in ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT") if name in os.environ]
    for name in names:
        if not _ENDPOINT.fullmatch(os.environ[name]):
            raise ConfigError(f"{name} must be unset or a URL, such as https://s3.example:9000")
    return os.environ[names[0]] if names else ""


class S3Bucket:
    """A `Destination` below a prefix of a bucket, configured by the AWS_* variables. Needs the `s3` extra."""

    def __init__(self, bucket: str, prefix: str) -> None:
        self.url = f"s3://{bucket}/{prefix}".rstrip("/")
        endpoint = _endpoint()
        try:
            from obstore.exceptions import BaseError
            from obstore.store import S3Store
        except ImportError:
            raise ConfigError("s3:// needs obstore: pip install 'everwrite[s3]'") from None
        self._failures = (BaseError, OSError, ValueError)
        self._connect = partial(
            S3Store,
            bucket,
            prefix=prefix or None,
            # Objects are deleted one at a time anyway, and not every store has DeleteObjects.
            disable_bulk_delete=True,
            client_options={"allow_http": endpoint.startswith("http://"), "timeout": "120s"},
        )
        with self._errors(""):
            self._store = self._connect()

    def put(self, name: str, data: bytes) -> None:
        """See `Destination`."""
        with self._errors(name):
            try:
                # An interrupted multipart upload would leave parts that no listing shows.
                self._store.put(name, data, use_multipart=False)
            except self._failures as error:
                # Object Lock requires a checksum header, which some other stores refuse.
                if not _CHECKSUM_REQUIRED.search(str(error)):
                    raise
                self._store = self._connect(checksum_algorithm="SHA256")
                self._store.put(name, data, use_multipart=False)

    def get(self, name: str) -> bytes | None:
        """See `Destination`."""
        with self._errors(name):
            try:
                return bytes(self._store.get(name).bytes())
            except FileNotFoundError:
                return None

    def sizes(self, folder: str) -> dict[str, int]:
        """See `Destination`."""
        with self._errors(folder):
            return {each["path"]: each["size"] for page in self._store.list(folder) for each in page}

    def delete(self, name: str) -> None:
        """See `Destination`."""
        with self._errors(name), suppress(FileNotFoundError):
            self._store.delete(name)

    def top_level(self) -> set[str]:
        """See `Destination`."""
        with self._errors(""):
            listing = self._store.list_with_delimiter()
            return {*listing["common_prefixes"], *(each["path"] for each in listing["objects"])} - {""}

    @contextmanager
    def _errors(self, name: str) -> Iterator[None]:
        try:
            yield
        except self._failures as error:
            # The response may echo the request's signature and key id, so only its code is shown.
            text = str(error).partition("\n\nDebug source")[0]
            code = re.search(r"<Code>(\w+)</Code>", text)
            raise BackupError(f"{self.url}/{name}: {code[1] if code else text.partition('<')[0].strip()}") from None
