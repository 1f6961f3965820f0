"""Opening a store's directory: its identity, its tables and checkpoint, and the replay of the log after that."""

from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.identity_file cimport IdentityFile
from everwrite.replica.receiving.staging cimport Staging


# Fill an empty keyspace from the locked directory `path`. `tables`: options of `Lsm`. `store_id` is that of a new or
# copied store. `staging` gets the progress of unfinished resyncs. `ask_peers`: an `AskPeers`, or None.
# Returns how many bytes of a torn write were cut off the log.
cdef object recover(
    Keyspace keys, IdentityFile identity_file, files, path, store_id, dict tables, segment_bytes, bint sync_always,
    boot_id, pack_bytes, Staging staging, ask_peers,
)
# Replace all that no table holds by a replay of the log. Needs the flush lock and the lock. An error fails the store.
cdef int rebuild_memory(Keyspace keys) except -1
# The system entry that marks a store whose log may have uncommitted writes.
cdef bytes ledger_name(store_id)
# Drop all that no table holds. `checkpoint` is that of the tables, or None. Needs the lock, and that no flush runs.
cdef int reset_to_checkpoint(Keyspace keys, dict checkpoint) except -1
cdef bint is_node_directory(files, path) except -1
