"""Keeps a keyspace equal to the files of a store that another process may be writing (docs/internals/store.md).

Invariants: the keyspace is the tables of one manifest plus the log's whole frames from that manifest's checkpoint to
`position`, which is what a recovery would build. `position` never moves back while the keyspace can be read.
Thread safety: everything needs the keyspace's lock.
"""

from libc.stdint cimport INT64_MAX, uint64_t

import os

from everwrite.crdt.packs cimport PACK_BYTES_MAX
from everwrite.crdt.visibility cimport Visibility
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.checkpoint cimport flushed_checkpoint
from everwrite.replica.log.frame_iterator cimport Pieces, pieces_free, pieces_init
from everwrite.replica.log.frames cimport replay_frame
from everwrite.replica.recovery cimport is_node_directory, reset_to_checkpoint
from everwrite.storage.lsm cimport Lsm
from everwrite.util.coding cimport Slice
from everwrite.util.status cimport Status, check
from everwrite.wal.reader cimport WalReader
from everwrite.wal.writer cimport new_writer

from everwrite.errors import ConfigError, CorruptionError, LogCutError, StorageError
from everwrite.replica.identity import decode_identity
from everwrite.replica.log.frames import KnownFrameReader
from everwrite.storage import manifest as manifests
from everwrite.wal.reader import segment_starts
from everwrite.wal.recovery import check_log_tail

cdef enum:
    # The checksum, the size and the next file number tell manifests apart.
    MANIFEST_STAMP_BYTES = 32
    # A frame's checksum and length, which the writer stores last.
    PUBLISHED_BYTES = 8
    # Each snapshot freezes a memtable, which every read then searches. A reload merges them.
    FROZEN_BY_SNAPSHOTS_MAX = 64


cdef class Follower:
    """Fills the empty keyspace `keys` from the store in `path`. `tables`: options of `Lsm`.

    Raises StorageError if there is no store, and ConfigError for a node's directory.
    """

    cdef Keyspace keys
    cdef object files
    cdef dict tables
    cdef str manifest_path
    cdef str log_folder
    cdef readonly object identity
    cdef object anchor              # the tables' directory, kept open so that no other directory can get its inode
    cdef object anchor_status
    cdef bytes stamp                # of the manifest that the keyspace shows; None: it has to be reloaded
    cdef uint64_t position
    cdef object torn_at             # the position of an invalid frame that is no damage, or 0; None: never checked
    cdef Pieces pieces

    def __cinit__(self):
        pieces_init(&self.pieces)

    def __init__(self, Keyspace keys not None, files, str path, dict tables):
        self.keys, self.files, self.tables = keys, files, tables
        self.manifest_path, self.log_folder = os.path.join(path, "tables", "manifest"), os.path.join(path, "wal")
        name = os.path.join(path, "IDENTITY")
        if not files.exists(name):
            raise StorageError(f"{path}: no store here, and a read-only open creates none")
        if is_node_directory(files, path):
            # Its log has writes that are not committed, and may be rolled back.
            raise ConfigError(f"{path} belongs to a node, and cannot be opened read-only: use everwrite.Client")
        self.identity = decode_identity(files.read_file(name), name)
        self.anchor = files.open_file(os.path.dirname(self.manifest_path), "read")
        self.anchor_status = os.stat(os.path.dirname(self.manifest_path))
        keys.own_origin, keys.pack_bytes = self.identity.origin, PACK_BYTES_MAX
        # It has no file, and only tells how far the log is replayed.
        keys.log.wal = new_writer(files, os.fsencode(self.log_folder), self.identity.log_id, 0)

    def __dealloc__(self):
        pieces_free(&self.pieces)

    def close(self):
        """Release the files."""
        self.anchor.close()
        pieces_free(&self.pieces)
        if self.keys.lsm is not None:
            self.keys.lsm.close()

    def catch_up(self):
        """Include all that was logged before the call. After an exception, nothing may be read until one succeeds."""
        shown, self.stamp = self.stamp, None
        stamp = self._read_stamp()
        while True:
            try:
                if stamp != shown or self.keys.lsm.set_aside > FROZEN_BY_SNAPSHOTS_MAX:
                    self._load_manifest(shown is None)
                self._follow_log()
                break
            except (LogCutError, StorageError):
                # The writer deletes a table or a segment only after a manifest that does not need it.
                failed, stamp, shown = stamp, self._read_stamp(), None
                if stamp == failed:
                    raise
        self.stamp = stamp

    def _read_stamp(self):
        with self.files.open_file(self.manifest_path, "read") as file:
            stamp = file.read(0, MANIFEST_STAMP_BYTES)
        # Another store's tables would be mistaken for those of the same numbers.
        if not os.path.samestat(os.stat(os.path.dirname(self.manifest_path)), self.anchor_status):
            raise StorageError(f"{self.keys.errors.path}: the directory was replaced: open the store again")
        return stamp

    def _load_manifest(self, bint is_stale):
        cdef Keyspace keys = self.keys
        if keys.lsm is None:
            keys.lsm = Lsm(self.files, os.path.dirname(self.manifest_path), **self.tables)
            keys.lsm.dead_ranges.filter = Visibility(keys.lsm.dead_ranges.memory_max)
        else:
            before = keys.lsm.checkpoint
            keys.lsm._show(manifests.decode(self.files.read_file(self.manifest_path), self.manifest_path), 0, False)
            is_stale |= keys.lsm.checkpoint != before or keys.lsm.set_aside > FROZEN_BY_SNAPSHOTS_MAX
        # A compaction leaves the checkpoint, and with it the replayed memtable, valid.
        if is_stale:
            checkpoint = flushed_checkpoint(keys)
            reset_to_checkpoint(keys, checkpoint)
            pieces_free(&self.pieces)
            self.position = 0 if checkpoint is None else checkpoint["position"]
        keys.lsm.collect()

    def _follow_log(self):
        starts = segment_starts(self.files, self.log_folder)
        if not starts:
            raise CorruptionError(f"{self.log_folder}: the log is missing", path=self.log_folder)
        last = max(starts)
        with self.files.open_file(os.path.join(self.log_folder, f"{last:016x}.log"), "read") as segment:
            # Bounded by the file's present size, so that a fast writer cannot keep this call from returning.
            self._replay(last + segment.size())
            is_blank = self.position >= last and not any(segment.read(self.position - last, PUBLISHED_BYTES))
        if self.torn_at is None or not (is_blank or self.position == self.torn_at):
            end = self.position
            self._check_end()
            self.torn_at = 0 if is_blank else end
        self.keys.log.wal.start, self.keys.log.wal.end = min(starts), self.position
        self.keys.log.wal.written = self.keys.log.wal.durable = self.position

    def _check_end(self):
        """Tell damage, which raises, from a frame that the writer was appending or that a crash has torn."""
        end = self.position
        if not self._replay(end + 1):
            try:
                durable_to = self.identity.log_end if self.identity.clean else 0
                check_log_tail(self.files, self.log_folder, self.identity.log_id, end, durable_to)
            except CorruptionError:
                # The frames that prove the damage may have been appended just now, behind the missing one.
                if not self._replay(end + 1):
                    raise

    cdef bint _replay(self, uint64_t stop) except -1:
        """Replay the frames that begin before `stop`, up to the first invalid one. Returns whether it advanced."""
        cdef WalReader reader = KnownFrameReader(self.files, self.log_folder, self.position)
        cdef uint64_t began = self.position
        cdef Slice payload
        cdef int read = 1, status = Status.OK
        with nogil:
            while read == 1 and status == Status.OK and reader.position < stop:
                read = reader.next(INT64_MAX, &payload)
                if read == 1:
                    status = replay_frame(self.keys, &self.pieces, payload)
        self.position = reader.position
        reader.close()
        check(status)
        if read != Status.ERR_CORRUPT:
            check(read)
        return self.position > began
