"""The files of a log-structured merge tree: its manifest, and what turns memory tables into table files.

See lsm_files.pxd for who may call what from where.
"""

cimport cython
from libc.stdint cimport UINT64_MAX, uint8_t, uint64_t, uintptr_t
from libc.stdlib cimport free

import os
import re
import threading
from collections import deque
from contextlib import suppress
from errno import EDQUOT, ENOSPC

from everwrite.fs.files cimport Files
from everwrite.storage.block_cache cimport BlockCache
from everwrite.storage.compaction cimport Cut, merge_to_table
from everwrite.storage.dead_ranges cimport DeadRanges
from everwrite.storage.memtable cimport Memtable, memtable_new
from everwrite.storage.merge_iterator cimport Merge, merge_add_memtable, merge_free, merge_init
from everwrite.storage.overflow cimport end_overflow
from everwrite.storage.pacing cimport Pace, flush_pace
from everwrite.storage.resident cimport load_resident
from everwrite.storage.table_format cimport Table
from everwrite.storage.table_reader cimport table_close, table_open
from everwrite.storage.table_set cimport table_set_new
from everwrite.storage.versions cimport Exchange, Version, Versions
from everwrite.util.pins cimport counted_release, ew_exchange
from everwrite.util.status cimport check

from everwrite.errors import ClosedError, CorruptionError, StorageError
from everwrite.storage import manifest as manifests
from everwrite.util.resources import allow_table_files, out_of_descriptors, table_files_wanted

TABLE_BYTES = 32 << 20
_TABLE_NAME = re.compile(r"\d{16}\.table", re.ASCII)
_SCRATCH_NAME = re.compile(r"(\d{16}\.table|manifest)\.tmp", re.ASCII)
_MANIFEST_NAME = "manifest"
_DEAD_RANGE_BYTES_MIN = 64 << 10


class _FlushLock:
    """Takes `turn`, then `work`. A table repair holds only `turn` for long; the event loop waits only for `work`."""

    def __init__(self):
        self.turn, self.work = threading.Lock(), threading.Lock()

    def __enter__(self):
        self.turn.acquire()
        try:
            self.work.acquire()
        except BaseException:
            self.turn.release()
            raise

    def __exit__(self, *_):
        self.work.release()
        self.turn.release()


class _FairLock:
    """A lock that its holder cannot take again ahead of a waiting thread."""

    def __init__(self):
        self._queue, self._lock = threading.Lock(), threading.Lock()

    def __enter__(self):
        with self._queue:
            self._lock.acquire()

    def __exit__(self, *_):
        self._lock.release()


# See `Lsm`.
@cython.no_gc_clear
cdef class LsmFiles:
    """The files of a map in a folder; `Lsm` reads and writes it."""

    def __cinit__(self, *args, **kwargs):
        self.seed = int.from_bytes(os.urandom(8))
        self.empty_epoch = ~<uint64_t>0
        self.active = memtable_new(self.seed)
        if self.active == NULL:
            raise MemoryError
        self.dead_ranges = DeadRanges()
        self.active.dead_ranges = <void*>self.dead_ranges

    def __init__(
        self, Files files not None, folder, *, size_t memtable_bytes=64 << 20, size_t block_cache_bytes=256 << 20,
        bint mapped_reads=True, int format_version=manifests.VERSION, table_bytes=None
    ):
        """Open the map in `folder`, which is made when it is missing.

        `memtable_bytes`: when the memory table wants to be frozen. `block_cache_bytes`: limit of
        the blocks of table files kept in memory. `mapped_reads`: table files are read through
        mappings where the file system is fit for it. `format_version`: of a new map. `table_bytes`: see `table_limit`.
        Raises `CorruptionError` and `FormatError`, each naming the file, and `StorageError`.
        """
        self.files = files
        self.folder = os.fsdecode(folder)
        self.memtable_bytes = memtable_bytes
        self.dead_ranges.memory_max = max(memtable_bytes // 16, _DEAD_RANGE_BYTES_MIN)
        self.mapped_reads = mapped_reads
        self.cache = BlockCache(files, block_cache_bytes)
        self.versions = Versions(files)
        self.keeps = True
        self.flush_lock = _FlushLock()
        self.compact_lock = _FairLock()
        self.manifest_lock = threading.Lock()
        self.frozen_checkpoints = deque()
        self.opened = {}
        self.table_bytes = table_bytes or TABLE_BYTES
        files.mkdir(self.folder)
        self.manifest = self._load_manifest(format_version)
        self.format_version = self.manifest.version
        self.next_number = self.manifest.next_number
        self._show(self.manifest, 0, False)
        self._remove_orphans()

    def __dealloc__(self):
        if self.kept != NULL and self.versions is not None:
            self.versions.release(<Version*>self.kept)
        if self.active != NULL:
            counted_release(&self.active.counted)

    # ---- files ----

    def _path(self, name):
        return os.path.join(self.folder, name)

    def _table_path(self, number):
        return self._path(f"{number:016d}.table")

    def _table_names(self):
        return [name for name in self.files.listdir(self.folder) if _TABLE_NAME.fullmatch(name)]

    def _load_manifest(self, version):
        path = self._path(_MANIFEST_NAME)
        manifest = manifests.load(self.files, path)
        if manifest is None:
            # Without it there is no telling which of the tables are whole and current.
            if self._table_names():
                raise CorruptionError(
                    f"{path}: the manifest is missing, but there are tables beside it; "
                    "restore the directory from a backup or a replica",
                    path=path,
                )
            manifest = manifests.Manifest(version=version)
            manifests.save(self.files, path, manifest)
        else:
            # An earlier process may have renamed it into place and then failed, or died, before the sync of the
            # folder: the checkpoint must not be relied on before a crash can no longer take it back.
            self.files.sync_folder(self.folder)
        return manifest

    def _remove_orphans(self):
        """Remove what a crash has left behind: tables that no manifest came to name, or that it no longer names."""
        named = {os.path.basename(self._table_path(info.number)) for info in self.manifest.tables}
        for name in self.files.listdir(self.folder):
            if _SCRATCH_NAME.fullmatch(name) or (_TABLE_NAME.fullmatch(name) and name not in named):
                self.files.remove(self._path(name))

    cdef Table* _open_table(self, object info) except? NULL:
        cdef Table* table
        cdef bytes path = os.fsencode(self._table_path(info.number))
        cdef const char* raw = path
        cdef uint64_t number = info.number
        cdef uint64_t size = info.size
        cdef BlockCache uncached = BlockCache(self.files, 0, bypass=True) if self.resident_stop else None
        cdef int status
        if not self.files.exists(path):
            raise CorruptionError(
                f"{os.fsdecode(path)}: the manifest names this table, but there is no such file; "
                "restore the directory from a backup or a replica",
                path=os.fsdecode(path),
            )
        with nogil:
            status = table_open(self.files, raw, number, size, self.mapped_reads, &table)
            if status >= 0 and self.resident_stop:
                load_resident(table, uncached, self.resident_stop, self.seed)  # after an error, reads use the file
        check(status)
        return table

    def keep_resident(self, uint8_t stop):
        """From now on, keep in memory the entries whose keys begin with a byte below `stop`. Call it only once.

        Lookups and bounded iterators then read no file for them. Raises `StorageError`.
        """
        cdef BlockCache uncached = BlockCache(self.files, 0, bypass=True)
        cdef Version* version
        cdef size_t i
        with self.manifest_lock:
            if self.resident_stop:
                raise ValueError("the map has resident entries already")
            self.resident_stop = stop
            version = self.versions.hold()
            try:
                for i in range(version.tables.count):
                    check(load_resident(version.tables.tables[i], uncached, stop, self.seed))
            finally:
                self.versions.release(version)

    # ---- freezing, flushing ----

    cdef void _drop_kept(self) noexcept nogil:
        """Keep no version: its tables may have been merged."""
        cdef Version* version = <Version*>ew_exchange(&self.kept, NULL)
        if version != NULL:
            self.versions.release(version)

    def check_open(self):
        if self.closed:
            raise ClosedError("the map is closed")

    def freeze(self, bytes checkpoint):
        """Make the memory table immutable and start a new one.

        `checkpoint` describes the state up to here; it is installed together with the file
        that this table is written to. None: the table is flushed together with the next one
        that has a checkpoint, into one run, and counts towards `wants_freeze` until then.
        """
        self.check_open()
        cdef Exchange change = Exchange(frozen=self.active, flushed=0, tables=NULL)
        cdef Memtable* fresh = memtable_new(self.seed)
        if fresh == NULL:
            raise MemoryError
        end_overflow(self.active)
        self.frozen_checkpoints.append(checkpoint)
        if self.versions.exchange(&change) < 0:
            self.frozen_checkpoints.pop()
            counted_release(&fresh.counted)
            raise MemoryError
        self.set_aside = self.set_aside + 1 if checkpoint is None else 0
        self.set_aside_bytes = self.set_aside_bytes + self.active.memory if checkpoint is None else 0
        fresh.dead_ranges = <void*>self.dead_ranges
        self.active = fresh

    def discard_memory(self):
        """Drop all that no table file holds. The caller has `flush_lock.work`."""
        cdef Exchange change = Exchange(frozen=NULL, flushed=0, tables=NULL)
        self.freeze(b"")
        change.flushed = len(self.frozen_checkpoints)
        check(self.versions.exchange(&change))
        self._drop_kept()
        self.frozen_checkpoints.clear()
        self.dead_ranges.clear()

    def frozen_count(self):
        """How many frozen tables wait to be written to files."""
        return len(self.frozen_checkpoints)

    def set_aside_count(self):
        """How many of the newest frozen tables wait for a freeze with a checkpoint."""
        return self.set_aside

    cdef size_t flushable_bytes(self) noexcept:
        """The memory of the frozen tables that `flush_frozen` would write."""
        cdef size_t total = 0
        cdef size_t i
        cdef Version* version
        cdef size_t left_out = self.set_aside
        if not self.frozen_checkpoints:
            return 0
        with nogil:
            version = self.versions.hold()
            for i in range(left_out, version.frozen_count):
                total += version.frozen[i].memory
            self.versions.release(version)
        return total

    def _take_number(self):
        number = self.next_number
        self.next_number += 1
        return number

    def table_limit(self):
        """The size in bytes at which a new table ends; 0 in a format that has one table per run."""
        if self.format_version <= manifests.VERSION_UNSPLIT:
            return 0
        return max(self.table_bytes, sum([info.size for info in self.manifest.tables]) // table_files_wanted())

    def _show(self, manifest, size_t flushed, bint save):
        """Open the new tables of `manifest`, and let readers see them in place of `flushed` frozen tables."""
        cdef Exchange change = Exchange(frozen=NULL, flushed=flushed, tables=NULL)
        cdef int status
        opened = {}
        allow_table_files(len(manifest.tables))
        try:
            for info in manifest.tables:
                opened[info.number] = self.opened.get(info.number) or <uintptr_t>self._open_table(info)
            change.tables = table_set_new([(opened[info.number], info) for info in manifest.tables])
            if save:
                manifests.save(self.files, self._path(_MANIFEST_NAME), manifest)
            with nogil:
                status = self.versions.exchange(&change)
                self._drop_kept()
            check(status)
        except BaseException:
            free(change.tables)
            for number in opened.keys() - self.opened.keys():
                table_close(self.files, <Table*><uintptr_t>opened[number])
            raise
        self.opened, self.manifest, self.checkpoint = opened, manifest, manifest.checkpoint

    def _install(self, tuple tables, checkpoint, size_t flushed):
        """Make `tables` the ones of the manifest, then of the version. Call under `manifest_lock`.

        Returns the bytes of the new ones. If the manifest may name them after a failure, they stay until the next open.
        """
        new = [info for info in tables if info.number not in self.opened]
        size = sum([info.size for info in new])
        try:
            self.files.sync_folder(self.folder)
            self._show(manifests.Manifest(tables, self.next_number, checkpoint, self.format_version), flushed, True)
        except StorageError as error:
            # These errors are retried, and each attempt would leave more files.
            if out_of_descriptors(error):
                self.remove_tables(new)
            elif error.errno in (ENOSPC, EDQUOT):
                stored = manifests.load(self.files, self._path(_MANIFEST_NAME)) or self.manifest
                named = {info.number for info in stored.tables}
                self.remove_tables([info for info in new if info.number not in named])
            raise
        return size

    def install_compacted(self, tuple tables):
        """Commit a compaction step, under `compact_lock` and `manifest_lock`. Raises `StorageError`."""
        size = self._install(tables, self.checkpoint, 0)
        self.bytes_compacted += size
        self.compactions += 1

    def remove_tables(self, tables):
        """Remove the files of tables that no manifest names. The next open removes those that remain."""
        for info in tables:
            with suppress(StorageError):
                self.files.remove(self._table_path(info.number))

    def flush_frozen(self, allows=None):
        """Write the oldest frozen tables, up to the first with a checkpoint, to one run and install it with that.

        False: no frozen table has a checkpoint, or `allows(checkpoint)` is false. Raises `StorageError`; the tables
        then stay frozen, and the call may be repeated.
        """
        with self.flush_lock:
            self.check_open()
            points = list(self.frozen_checkpoints)
            found = next((i for i, point in enumerate(points) if point is not None), None)
            if found is None or not (allows is None or allows(points[found])):
                return False
            run = self._write_frozen(found + 1)
            with self.manifest_lock:
                size = self._install(run + self.manifest.tables, points[found], found + 1)
                for _ in range(found + 1):
                    self.frozen_checkpoints.popleft()
                self.flushes += 1
                self.bytes_flushed += size
            with nogil:
                self.versions.bury()
        return True

    def _write_frozen(self, size_t count):
        """Write the oldest `count` frozen tables as one run."""
        cdef Cut cut = Cut(size=self.table_limit(), blocks=UINT64_MAX, whole_below=self.resident_stop, until=NULL)
        cdef Pace pace = flush_pace(self, len(self.frozen_checkpoints) > count + self.set_aside)
        cdef Version* version
        cdef Merge merge
        cdef size_t i
        tables = []
        check(merge_init(&merge, count))
        with nogil:
            version = self.versions.hold()
        try:
            for i in range(version.frozen_count - count, version.frozen_count):
                merge_add_memtable(&merge, version.frozen[i])
            run = number = self._take_number()
            while True:
                info = merge_to_table(
                    self.files, self.cache, self._table_path(number), number, (run, run), &merge,
                    version.tables.count == 0, None, &cut, &pace,
                )
                if info is not None:
                    tables.append(info._replace(run=run))
                if not merge.live:
                    return tuple(tables)
                number = self._take_number()
        except BaseException:
            self.remove_tables(tables)
            raise
        finally:
            merge_free(&merge)
            with nogil:
                self.versions.release(version)

    def collect(self):
        """Close, and remove where they were merged, the table files that nobody reads any more.

        A flush or compaction does this itself; whoever lets a version go that it has held for long calls it.
        """
        with nogil:
            self.versions.bury()

    def has_table_file(self, number):
        """Whether the file of a table exists. That of a merged one does until `collect` finds it unread."""
        return self.files.exists(self._table_path(number))

    def close(self):
        """Close all files; wait for a flush or compaction that runs. What wasn't flushed is gone. Once more is fine."""
        cdef Memtable* empty
        with self.compact_lock, self.flush_lock:
            if self.closed:
                return
            empty = memtable_new(self.seed)
            if empty == NULL:
                raise MemoryError
            self.closed = True
            with nogil:
                # Replaced before it goes: statistics may look at it meanwhile.
                empty, self.active = self.active, empty
                counted_release(&empty.counted)
                self._drop_kept()
                self.versions.clear()
                self.versions.bury()

    def statistics(self):
        """Flat counters; sizes in bytes.

        Write amplification: bytes of table files written for 100 bytes of keys and values put since the map was
        opened (the log isn't counted). Space amplification: bytes of all table files for 100 bytes of the oldest
        run, which after a full compaction is the only one.
        """
        cdef size_t frozen
        cdef size_t frozen_bytes = 0
        cdef size_t tables, runs
        cdef Table* table
        cdef uint64_t table_bytes = 0
        cdef uint64_t mapped_bytes = 0
        cdef uint64_t oldest_bytes = 0
        cdef uint64_t entries = 0
        cdef Version* version
        cdef size_t i
        with nogil:
            version = self.versions.hold()
            frozen = version.frozen_count
            tables, runs = version.tables.count, version.tables.run_count
            for i in range(frozen):
                frozen_bytes += version.frozen[i].memory
            for i in range(tables):
                table = version.tables.tables[i]
                table_bytes += table.size
                mapped_bytes += table.size if table.mapping != NULL else 0
                oldest_bytes += table.size if i >= tables - version.tables.runs[runs - 1].count else 0
                entries += table.entries
            self.versions.release(version)
        return {
            "memtable_bytes": self.active.memory,
            "memtable_keys": self.active.count - self.active.removed,
            "frozen": frozen,
            "frozen_bytes": frozen_bytes,
            "tables": tables,
            "sorted_runs": runs,
            "table_bytes": table_bytes,
            "mapped_bytes": mapped_bytes,
            "table_entries": entries,
            "cache_bytes": self.cache.bytes,
            "cache_reserved_bytes": self.cache.reserved,
            "cache_hits": self.cache.hits,
            "cache_misses": self.cache.misses,
            "dead_entries_visited": self.dead_visited,
            "dead_range_bytes": self.dead_ranges.memory,
            "flushes": self.flushes,
            "compactions": self.compactions,
            "bytes_put": self.bytes_put,
            "bytes_flushed": self.bytes_flushed,
            "bytes_compacted": self.bytes_compacted,
            "write_amplification_percent": (
                100 * (self.bytes_flushed + self.bytes_compacted) // self.bytes_put if self.bytes_put else 0
            ),
            "space_amplification_percent": 100 * table_bytes // oldest_bytes if oldest_bytes else 0,
        }
