"""Read-only views of a map. They share its block cache, so they need the lock of its store."""

from everwrite.storage.lsm cimport Lsm
from everwrite.storage.versions cimport PinnedVersions


# An Lsm that shows the pinned version and nothing else.
cdef Lsm view_of_version(Lsm lsm, PinnedVersions pinned)
# An Lsm that shows what `lsm` holds now, and may outlive it. If `lsm` is a view, nothing more may be written to it.
cdef Lsm view_of_present(Lsm lsm)
