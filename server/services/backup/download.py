"""Downloads a backup's tables and log into a scratch directory, from which a failed restore can resume."""

import fcntl
import hashlib
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import groupby
from operator import attrgetter
from pathlib import Path

from everwrite.errors import BackupError, CorruptionError, EverwriteError
from everwrite.fs.files import PosixFiles
from everwrite.integrity.inspection import check_table, table_name
from everwrite.server.services.backup.repository import LogRange, Part, Repository, Source

__all__ = ["Download", "downloading", "scratch_errors"]


class Download:
    """The fetched objects of a repository. Methods raise what it raises, and OSError.

    Attributes:
        stores: An empty directory for the rebuilt stores, which is never kept.
        resumable: Whether a failure at this point keeps the objects.
    """

    def __init__(self, repository: Repository, directory: Path) -> None:
        self.repository, self.resumable = repository, True
        self.stores, self._objects = directory / "stores", directory / "objects"
        shutil.rmtree(self.stores, ignore_errors=True)  # left by a killed process
        self._objects.mkdir(exist_ok=True)

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to resume from."""
        return not any(path.stat().st_size for path in self._objects.iterdir())

    def prepare(self, sources: Sequence[Source]) -> None:
        """Delete the objects of other backups. Raises `BackupError` if the disk cannot hold the tables."""
        sizes = {self._table_path(part): part.offset + part.size for source in sources for part in source.parts()}
        logs, needed = tuple(f"log-{source.series}-" for source in sources), sum(sizes.values())
        for path in list(self._objects.iterdir()):
            if path in sizes:
                needed -= path.stat().st_size
            elif not path.name.startswith(logs):
                path.unlink()
        if needed > (free := shutil.disk_usage(self._objects).free):
            raise BackupError(
                f"the backup's tables need {needed:,} bytes in {self._objects.parents[1]}, which has {free:,} free: "
                "name another directory with --scratch"
            )

    def tables(self, source: Source, folder: Path) -> Iterator[int]:
        """Fill a new folder with the verified tables of a source. Yields the size of each piece."""
        folder.mkdir(parents=True)
        tables = {table.number: table for table in source.tables().tables}
        for number, group in groupby(source.parts(), attrgetter("table")):
            parts = [*group]
            path = self._table_path(parts[0])
            # What an earlier attempt wrote was not synced, so damage in it is no fault of the backup.
            for _ in range(2 if path.exists() else 1):
                yield from self._fetch(parts, path)
                if not (damages := [*check_table(PosixFiles(), str(path), tables[number])]):
                    break
                path.unlink()
            else:
                problem = f"table {number} was damaged on node {source.node}: {damages[0].fault}"
                raise CorruptionError(problem, path=self.repository.url)
            try:
                os.link(path, folder / table_name(number))
            except OSError:  # a file system without hard links
                path.rename(folder / table_name(number))

    def log(self, where: LogRange) -> tuple[bytes, int]:
        """As `Repository.read_log`."""
        path = self._objects / where.name.replace("/", "-")
        with suppress(FileNotFoundError, CorruptionError):
            return self.repository.decode_log(where, path.read_bytes())
        path.write_bytes(stored := self.repository.fetch(where.name))
        return self.repository.decode_log(where, stored)

    def _table_path(self, part: Part) -> Path:
        return self._objects / part.name.rsplit("-", 2)[0].replace("/", "-")

    def _fetch(self, parts: Sequence[Part], path: Path) -> Iterator[int]:
        with path.open("ab") as file:
            present = file.tell()
            for part in parts:
                if part.offset + part.size > present:
                    file.truncate(part.offset)
                    file.write(self.repository.read(part.name))
                yield part.size


@contextmanager
def scratch_errors() -> Iterator[None]:
    """Turn an OSError into a `BackupError`."""
    try:
        yield
    except EverwriteError:
        raise
    except OSError as error:
        raise BackupError(f"the scratch directory is unusable: {error}; name another with --scratch") from error


@contextmanager
def downloading(
    repository: Repository, scratch: Path | None, kept: Callable[[Path], object] | None = None
) -> Iterator[Download]:
    """A download below `scratch`, which is deleted after the block. Raises `BackupError`.

    With `kept` it continues an earlier one. After a failure it may then stay, and `kept` gets its directory.
    """
    with ExitStack() as stack:
        with scratch_errors():
            parent = scratch or Path(tempfile.gettempdir())
            locked = _lock_directory(repository.url, parent, stack) if kept else None
            directory = locked or Path(tempfile.mkdtemp(prefix="everwrite-", dir=parent))
            download = Download(repository, directory)
        try:
            yield download
        except (KeyboardInterrupt, EverwriteError) as error:
            if kept and locked and download.resumable and not (isinstance(error, CorruptionError) or download.is_empty):
                directory = download.stores
                kept(locked)
            raise
        finally:
            shutil.rmtree(directory, ignore_errors=True)


def _lock_directory(url: str, parent: Path, stack: ExitStack) -> Path | None:
    """This user's directory for a repository. None if another restore uses it, or if it is not private."""
    location = url if "://" in url else Path(url).resolve()
    path = parent / f"everwrite-restore-{os.geteuid()}-{hashlib.sha256(os.fsencode(location)).hexdigest()[:16]}"
    try:
        path.mkdir(0o700, exist_ok=True)
        stack.callback(os.close, descriptor := os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW))
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        found = os.fstat(descriptor)
        is_current = os.path.samestat(found, path.lstat())
    except OSError:
        return None
    return path if is_current and found.st_uid == os.geteuid() and not found.st_mode & 0o077 else None
