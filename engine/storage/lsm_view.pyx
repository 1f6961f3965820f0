"""Read-only views of a map; see lsm_view.pxd."""

from everwrite.storage.lsm cimport Lsm
from everwrite.storage.versions cimport PinnedVersions, pin_current
from everwrite.util.pins cimport counted_hold, counted_release


cdef Lsm view_of_version(Lsm lsm, PinnedVersions pinned):
    cdef Lsm view = Lsm.__new__(Lsm)
    view.seed = lsm.seed
    view.memtable_bytes = lsm.memtable_bytes
    view.files = lsm.files
    view.cache = lsm.cache
    view.folder = lsm.folder
    view.checkpoint = lsm.checkpoint
    view.manifest = lsm.manifest
    view.versions = pinned
    view.compactions = lsm.compactions
    view.dead_ranges.filter = lsm.dead_ranges.filter
    view.dead_ranges.inherit(lsm.dead_ranges)
    return view


cdef Lsm view_of_present(Lsm lsm):
    cdef PinnedVersions pinned
    cdef Lsm view
    if not isinstance(lsm.versions, PinnedVersions):
        if lsm.active.count:
            lsm.freeze(None)
        return view_of_version(lsm, pin_current(lsm.versions))
    # A view cannot freeze its memtable, so that is shared.
    pinned = PinnedVersions.__new__(PinnedVersions)
    pinned.parent = (<PinnedVersions>lsm.versions).parent
    pinned.current = lsm.versions.hold()
    view = view_of_version(lsm, pinned)
    counted_hold(&lsm.active.counted)
    counted_release(&view.active.counted)
    view.active = lsm.active
    return view
