"""The files of this folder as one extension, so that Cython reads the engine's headers once."""

include "faulty_files.pyx"
include "key_access.pyx"
include "lsm_cursor.pyx"
include "partition_sizes.pyx"
include "positions.pyx"
include "stream_access.pyx"
include "watched_files.pyx"
