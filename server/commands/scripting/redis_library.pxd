"""The `redis` library of scripts: calling commands, building replies, registering functions."""

from cpython.ref cimport PyObject

from everwrite.server.commands.resp.dispatch cimport Call, Command
from everwrite.server.commands.resp.resp cimport Reply
from everwrite.server.commands.scripting.lua cimport State
from everwrite.util.coding cimport Buffer, Slice


cdef enum:
    # A script or function is a Lua array of these.
    ENTRY_NAME = 1          # of a script, its SHA-1
    ENTRY_FLAGS = 2         # a bit for each of FLAG_NAMES
    ENTRY_DESCRIPTION = 3   # or false
    ENTRY_FUNCTION = 4


cdef enum:
    FLAG_NO_WRITES = 1
    FLAG_ALLOW_OOM = 2
    # The script has no shebang, so EVAL_RO may run it without FLAG_NO_WRITES.
    FLAG_LEGACY = 1 << 8


cdef enum:
    # In the registry while a library loads: its entries as an array, and by name.
    SLOT_REGISTERED = 1


cdef class KeyScope:
    # Of the outermost command. A script has used a key whose local state may be stale, so its outcome is discarded.
    cdef bint stale
    # A script has exceeded the time limit, so later ones of the same transaction do not start.
    cdef bint timed_out
    # An earlier run may have been rolled back, and with it the stored copy of a script that is still compiled.
    cdef bint may_repeat
    # The command belongs to a causal session, so `note_session` has to be called.
    cdef bint in_session

    # Whether the running command may use any key.
    cdef bint is_open(self) noexcept nogil
    # The error if one of its commands may not use this stored key, else NULL.
    cdef const char* refusal(self, Slice key, const Command* command, const Slice* args, size_t count) noexcept nogil
    # It is about to list, count or delete all keys of the database with this id, or of ALL_DATABASES.
    cdef void use_all(self, int database) noexcept nogil
    # It has read or changed a stored key. This may make the run stale.
    cdef void note_session(self, Slice key, bint changed) noexcept nogil


cdef struct Session:
    # What the library works with; the `owner` of the state's limits.
    PyObject* store
    PyObject* scope         # a KeyScope
    bint active             # a script is running, rather than a library's top level
    bint read_only
    bint wrote              # it has run a write command
    Call call               # encloses the script's commands
    Reply reply             # of these, in the protocol that the script has chosen
    Buffer output
    Buffer arguments        # an array of Slice
    Buffer key
    Buffer refusal          # the error of ABORT_REFUSED


# `version`: major, minor and patch in one byte each.
cdef void push_redis_library(State* L, int version) noexcept nogil
# End the script, whatever it catches, and roll it back.
cdef int refuse_script(State* L, Slice error) noexcept nogil
