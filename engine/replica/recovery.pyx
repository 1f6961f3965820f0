"""Recovery; see recovery.pxd."""

from libc.stdint cimport uint64_t
from libc.string cimport memset

import os
from itertools import pairwise

import msgpack

from everwrite.crdt.clock cimport vector_dict, vector_load
from everwrite.crdt.digest cimport LEAVES
from everwrite.crdt.horizons cimport Horizon
from everwrite.crdt.packs cimport PACK_BYTES_MAX
from everwrite.crdt.partitions cimport leaf_set_free
from everwrite.crdt.placement cimport PlacementRule
from everwrite.crdt.state cimport SPACE_SYSTEM, Sum
from everwrite.crdt.visibility cimport Visibility
from everwrite.keys.changes.change_log cimport FRAME_RECORD
from everwrite.keys.ttl.expired_tally cimport tally_reset
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.checkpoint cimport INDEX_EVERY, encode_checkpoint, flushed_checkpoint, restore_checkpoint
from everwrite.replica.log.frame_iterator cimport Pieces, open_frame, pieces_free, pieces_init
from everwrite.replica.log.frames cimport replay_frame
from everwrite.replica.identity_file cimport CLOCK_AHEAD_MS, IdentityFile
from everwrite.replica.log.log_reader cimport read_log
from everwrite.replica.sharding.relocation cimport relocate
from everwrite.replica.receiving.staging cimport Staging
from everwrite.replica.receiving.state_records cimport note_replayed_record
from everwrite.replica.receiving.watched_lsm cimport WatchedLsm
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Slice
from everwrite.util.status cimport Status, check
from everwrite.wal.reader cimport WalReader

from everwrite.errors import CorruptionError, StorageError
from everwrite.fs.files import PosixFiles
from everwrite.replica.log.frames import KnownFrameReader
from everwrite.replica.identity import (
    Identity, PeerAnswers, decode_identity, is_copy, next_identity, node_start, place_of, rollback_name,
)
from everwrite.storage import manifest as manifests
from everwrite.util.resources import is_disk_full
from everwrite.wal.reader import segment_starts
from everwrite.wal.recovery import open_log
from everwrite.wal.watermark import Watermark


cdef bint is_node_directory(files, path) except -1:
    return files.exists(os.path.join(path, "features")) or files.exists(os.path.join(path, "ring"))


cdef object recover(
    Keyspace keys, IdentityFile identity_file, files, path, store_id, dict tables, segment_bytes, bint sync_always,
    boot_id, pack_bytes, Staging staging, ask_peers,
):
    old = None
    name = os.path.join(path, "IDENTITY")
    log_folder = os.path.join(path, "wal")
    identity_file.files = files
    identity_file.name = name
    if files.exists(name):
        old = decode_identity(bytes(files.read_file(name)), name)
    elif files.exists(log_folder):
        raise CorruptionError(
            f"{name}: missing beside a log: the directory is not whole; restore it from a backup", path=name
        )
    place = place_of(path) if isinstance(files, PosixFiles) else "memory"
    if old is None:
        # Persisted before anything else, so that a crash here can't leave a log without an owner.
        old = Identity(store_id, 0, False, 0, 0, 0, place, store_id)
        identity_file.write(old)
    placement = PlacementRule.decode(old.placement)
    is_node = is_node_directory(files, path)
    version = manifests.VERSION
    if pack_bytes == 0:
        version = manifests.VERSION_UNPACKED
    elif tables["table_bytes"] == 0:
        version = manifests.VERSION_UNSPLIT
    keys.lsm = WatchedLsm(files, os.path.join(path, "tables"), format_version=version, **tables)
    keys.lsm.format_version = max(keys.lsm.format_version, version)
    keys.writes_json_runs = version == manifests.VERSION
    keys.writes_lifetimes = keys.writes_json_runs and not is_node   # a node follows its cluster version
    keys.pack_bytes = PACK_BYTES_MAX if pack_bytes is None else min(pack_bytes, PACK_BYTES_MAX)
    keys.lsm.dead_ranges.filter = Visibility(keys.lsm.dead_ranges.memory_max)
    checkpoint = flushed_checkpoint(keys)
    if checkpoint is not None:
        _make_room_to_open(keys.log.guard, files, log_folder, checkpoint["position"])
    opened = open_log(
        files,
        log_folder,
        old.log_id,
        replay_from=0 if checkpoint is None else checkpoint["position"],
        durable_to=old.log_end if old.clean else 0,
        segment_bytes=segment_bytes,
        watermark=None if boot_id is None else Watermark(files, log_folder, boot_id, old.origin - old.clean),
        reader_type=KnownFrameReader,
    )
    keys.log.wal = opened.writer
    keys.log.wal.buffered = sync_always
    if checkpoint is not None:
        restore_checkpoint(keys, checkpoint)
        staging.resume(checkpoint.get("resyncs", {}))
    else:
        keys.log.index = [(keys.log.wal.start, {})]
    if placement != keys.placement:
        # The rule changed after the checkpoint.
        relocate(keys, placement)
    keys.defers_clears = keys.log.guard.lacks(keys.lsm.statistics()["table_bytes"])    # see `Maintenance._free_deleted`
    _replay(keys, opened.reader, old.store_id, staging)
    start = None
    if ask_peers is not None:
        applied, answers = vector_dict(&keys.applied), PeerAnswers()
        if old.incarnation and not is_copy(old, place, is_node=is_node):
            answers = ask_peers(old.origin, applied.get(old.origin, 0))
        start = node_start(old, applied, _rolled_back_origin(keys, old.store_id), answers, keys.clock.now_ms(), place)
    identity_file.identity = next_identity(
        old, place=place, log_end=keys.log.wal.end, fresh_store_id=store_id, is_node=is_node, start=start
    )
    # What an unclean stop issued and lost lies below the bound, and below now unless the wall clock was
    # set back. Starting at the bound itself would put this node ahead of its peers' drift limit.
    keys.clock.last = max(
        keys.clock.last,
        old.clock if old.clean else (old.clock_bound_ms - CLOCK_AHEAD_MS) << 16,
        *vector_dict(&keys.applied).values(),
        0,
    )
    keys.own_origin, keys.opened_at = identity_file.identity.origin, keys.clock.last
    # By the old id: a copy has that store's uncommitted writes.
    keys.commits_unknown = _has_ledger(keys, old.store_id)
    # The next seal would void a tool's offline writes if their timestamps passed for ordered ones.
    keys.clock.marks_ordered = keys.commits_unknown
    keys.local_changes = keys.applied_changes = keys.user_change_count = keys.expired_keys = 0
    identity_file.extend_bound()
    marker = os.path.join(path, "BACKUP")
    if files.exists(marker):
        # From here on this is a store of its own, and no backup of another one.
        files.remove(marker)
        files.sync_folder(path)
    return opened.dropped_bytes


cdef object _rolled_back_origin(Keyspace keys, store_id):
    name = rollback_name(store_id)
    # If a damaged table hides the register, the peers show the origin again.
    if keys.load(SPACE_SYSTEM, bytes_slice(name)) == 1 and keys.head.has_register and not keys.head.tombstone:
        return msgpack.unpackb(slice_bytes(keys.head.value))
    return 0


def _make_room_to_open(disk, files, log_folder, replay_from):
    """Delete retained log while the disk is completely full, as a store without ballast can find it."""
    if disk.lacks() and files.exists(log_folder):
        for start, end in pairwise(segment_starts(files, log_folder)):
            if end > replay_from or not disk.lacks():
                break
            files.remove(os.path.join(log_folder, f"{start:016x}.log"))
            files.sync_folder(log_folder)


def _flush_if_it_fits(lsm):
    """Without space the memtable stays frozen, until maintenance has made room."""
    try:
        lsm.flush_frozen()
    except StorageError as error:
        if not is_disk_full(error):
            raise


cdef int reset_to_checkpoint(Keyspace keys, dict checkpoint) except -1:
    keys.lsm.discard_memory()
    keys.applied.size = keys.live_keys = keys.next_deadline = keys.first_deadline = 0
    keys.all_freed = False
    keys.changes.reset()
    keys.conflicts_lww = keys.conflicts_type = keys.conflicts_add_remove = keys.selective = 0
    tally_reset(keys)
    memset(keys.reserved_keys, 0, sizeof(keys.reserved_keys))
    memset(keys.leaves, 0, LEAVES * sizeof(Sum))
    leaf_set_free(&keys.unfilled)
    leaf_set_free(&keys.left)
    keys.unheld, keys.horizon = None, Horizon()
    if checkpoint is not None:
        restore_checkpoint(keys, checkpoint)
    return 0


cdef int rebuild_memory(Keyspace keys) except -1:
    cdef bint notes = keys.notes.wanted
    checkpoint, placement, index = flushed_checkpoint(keys), keys.placement, keys.log.index
    applied, clock, held_by, marked_at = vector_dict(&keys.applied), keys.clock.last, keys.held_by, keys.marked_at
    keys.errors.check(keys.log.wal.flush())
    reader = read_log(keys, keys.log.wal.start if checkpoint is None else checkpoint["position"])
    try:
        keys.notes.wanted = False   # these conflicts were journalled the first time
        keys.log.index = index[:1]
        reset_to_checkpoint(keys, checkpoint)
        if placement != keys.placement:
            relocate(keys, placement)
        keys.placement = placement
        _replay(keys, reader, None, None)
        vector_load(&keys.applied, applied)
    except BaseException as error:
        keys.errors.stop_writing(error)
        keys.errors.fail(Status.ERR_FAILED)
        raise
    keys.clock.last, keys.held_by, keys.marked_at = clock, held_by, marked_at
    keys.notes.wanted, keys.log.index = notes, index
    return 0


cdef bytes ledger_name(store_id):
    return b"tenures/%012x" % store_id


cdef bint _has_ledger(Keyspace keys, store_id) except -1:
    name = ledger_name(store_id)
    # A damaged table must not keep the store from opening, and may hide a ledger.
    return keys.load(SPACE_SYSTEM, bytes_slice(name)) != 0


cdef int _replay(Keyspace keys, WalReader reader, store_id, Staging staging) except -1:
    """Full memtables are flushed unless `store_id` is None or has a ledger: then they may have uncommitted writes."""
    cdef Slice payload
    cdef Pieces pieces
    cdef uint64_t end = keys.log.wal.end
    cdef uint64_t start = reader.position
    cdef int status = 1
    pieces_init(&pieces)
    try:
        while status == 1:
            with nogil:
                while True:
                    status = reader.next(end, &payload)
                    if status == 1:
                        status = replay_frame(keys, &pieces, payload)
                        if status == Status.OK:
                            status = 1
                    if status == 1 and payload.data[0] == FRAME_RECORD and staging is not None:
                        with gil:
                            note_replayed_record(staging, open_frame(payload).header)
                    if status != 1 or keys.lsm.wants_freeze():
                        break
                    if reader.position - start >= INDEX_EVERY and pieces.count == 0:
                        break
            if status == 1:
                start = reader.position
                keys.log.index.append((start, vector_dict(&keys.applied)))
                if keys.lsm.wants_freeze():
                    keys.lsm.freeze(encode_checkpoint(keys, start, None if staging is None else staging.resumable()))
                    if store_id is not None and not _has_ledger(keys, store_id):
                        _flush_if_it_fits(keys.lsm)
        check(status)
    finally:
        # The log may end before the frame that would have joined them.
        pieces_free(&pieces)
    return 0
