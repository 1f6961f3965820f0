"""The one authorization check: may a user run a command on these databases, keys and channels?

It is driven by the command table and closed by default: a row that no rule allows is denied, and so is an unknown user.
"""

cimport cython
from libc.stdint cimport uint8_t

from everwrite.crdt.databases cimport DATABASES
from everwrite.server.commands.resp.dispatch cimport COMMANDS_MAX, KEY_SPECS_MAX, Call, Command
from everwrite.server.commands.resp.resp cimport Reply
from everwrite.util.coding cimport Slice


cdef enum Verdict:
    ALLOWED = 0
    DENIED_COMMAND = 1
    DENIED_DATABASE = 2
    DENIED_KEY = 3
    DENIED_CHANNEL = 4
    DENIED_ANONYMOUS = 5
    AUDITED = 6                 # allowed, and to be recorded


cdef struct Denial:
    int verdict
    int databases               # the denied ones, a bit mask
    const Command* command
    Slice subject               # the key or channel; of an audited command, what it changes


cdef struct Pattern:
    Slice text
    int kind                    # of keys: the access mask; else a PatternKind
    int command                 # of a first argument
    bint is_prefix              # a literal and one final star; `text` is the literal


cdef struct Selector:
    uint8_t commands[COMMANDS_MAX >> 3]     # a bitmap
    int databases               # a bit mask
    Pattern* patterns
    size_t pattern_count


cdef struct Account:
    Slice name
    bint unrestricted
    bint all_databases          # in each selector
    Selector* selectors
    size_t selector_count


@cython.final
cdef class Policy:
    cdef Account* accounts      # sorted by name
    cdef size_t account_count
    cdef list memory            # owns what `accounts` points to
    cdef readonly bint requires_login
    cdef readonly bint restricts_default
    cdef uint8_t access[COMMANDS_MAX][KEY_SPECS_MAX]
    cdef uint8_t traits[COMMANDS_MAX]
    cdef uint8_t audited[COMMANDS_MAX]
    cdef uint8_t database_use[COMMANDS_MAX]
    cdef int shown[DATABASES]   # by number, a mask of that database and of the one whose keys it shows
    cdef object on_event

    # `user` empty: unrestricted. `database`: the selected one's id. Keys may be in stored or client form.
    cdef Denial judge(
        self, Slice user, int database, const Command* command, const Slice* args, size_t count
    ) noexcept nogil
    # Whether the call's user may write its keys.
    cdef Denial judge_keys(self, const Command* command, const Call* call) noexcept nogil
    # As `judge`, for a command that a client has sent; it may also be AUDITED.
    cdef Denial judge_client(
        self, bint anonymous, Slice user, int database, const Command* command, const Slice* args, size_t count
    ) noexcept nogil
    # Record a verdict other than ALLOWED, and reply with the error of a denial. `context` is what ACL LOG shows.
    cdef void report(
        self, Denial denial, Slice user, size_t client_id, const char* context, Reply* reply
    ) noexcept nogil

    cdef const Account* _find(self, Slice name) noexcept nogil
    cdef int _databases_of(self, int database, const Command* command, const Slice* args, size_t count) noexcept nogil
    cdef Denial _judge_selector(
        self, const Selector* selector, int databases, const Command* command, const Slice* args, size_t count
    ) noexcept nogil
    cdef void _report(
        self, Denial denial, Slice user, size_t client_id, const char* context, Reply* reply
    ) noexcept with gil
    cdef void* _allocate(self, list memory, size_t size) except NULL
    cdef int _compile(self, list memory, Selector* into, selector) except -1


# The `Call.authorize` of a `Policy`, for commands that run inside others.
cdef bint authorize_nested(void* policy, const Command* command, Call* call) noexcept nogil
