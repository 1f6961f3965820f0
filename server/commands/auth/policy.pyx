"""The one authorization check; see policy.pxd."""

cimport cython
from cpython.bytearray cimport PyByteArray_AS_STRING
from libc.stdlib cimport free
from libc.stdint cimport int64_t, uint64_t
from libc.string cimport memchr, memcmp, strncasecmp

from everwrite.crdt.databases cimport DATABASES, database_number, database_number_of, without_database
from everwrite.server.commands.resp.dispatch cimport (
    FAMILY_WRITE, Call, Command, KeyWalk, arity_fits, command_of, keys_begin, keys_next,
)
from everwrite.server.commands.resp.glob cimport glob_literal_prefix, glob_match
from everwrite.server.commands.resp.replies cimport is_word
from everwrite.server.commands.resp.resp cimport Reply, reply_error, reply_raw
from everwrite.util.arguments cimport bytes_slice, bytes_slices, slice_bytes
from everwrite.util.coding cimport Slice, slice_of
from everwrite.util.decimals cimport parse_integer

import logging
from bisect import bisect_left
from everwrite.server.commands.resp.resp import Error, encode

cdef enum PatternKind:
    KEY_READ = 1
    KEY_WRITE = 2
    KEY_ANY = 3
    CHANNEL = 4
    FIRST_ARGUMENT = 8


cdef enum:
    WITH_SUBJECT = 2        # of `audited`: the third word is recorded too
    EVERY_DATABASE = 0xffff


cdef enum DatabaseUse:
    USES_SELECTED = 1
    USES_NAMED = 2
    USES_ALL = 4


cdef enum Trait:
    PLAIN, NO_AUTH, INTERNAL, READS_WITH_GET, READS_PATTERNS, SHOWS_ALL, ENCLOSES
    ONE_CHANNEL, CHANNELS, CHANNEL_PATTERNS


# By the flags of a row; the first that it has applies.
TRAITS = {
    "no_auth": NO_AUTH, "internal": INTERNAL, "reads_with_get": READS_WITH_GET, "reads_patterns": READS_PATTERNS,
    "shows_all": SHOWS_ALL, "wraps": ENCLOSES, "one_channel": ONE_CHANNEL, "channels": CHANNELS,
    "channel_patterns": CHANNEL_PATTERNS,
}
REASONS = {
    DENIED_COMMAND: "command", DENIED_DATABASE: "database", DENIED_KEY: "key", DENIED_CHANNEL: "channel",
    AUDITED: "admin",
}
DEFAULT = b"default"
_INDEXES = {}
# Copying a constant is faster than copying a struct whose fields were just written.
cdef Denial PERMITTED = _denial(ALLOWED, NULL)


cdef list _compile_user(Policy policy, Account* account, bytes name, user):
    """Returns the objects that `account` points to."""
    cdef list memory = [name]
    cdef size_t i
    account.name = bytes_slice(name)
    account.unrestricted, account.all_databases = user.unrestricted, user.all_databases
    account.selector_count = len(user.selectors)
    account.selectors = <Selector*>policy._allocate(memory, account.selector_count * sizeof(Selector))
    for i, selector in enumerate(user.selectors):
        policy._compile(memory, account.selectors + i, selector)
    return memory


@cython.final
cdef class Policy:
    """The compiled rules of all users. At first everyone may do everything.

    Thread safety: none; one thread sets the users and runs the commands.
    """

    def __cinit__(self):
        # Not at module level: the table imports its handlers, and those of scripts import this module.
        from everwrite.server.commands.handlers.command_table import TABLE
        for index, row in enumerate(TABLE):
            _INDEXES[row.name.encode()] = index
            self.traits[index] = ([TRAITS[flag] for flag in TRAITS if flag in row.flags] or [PLAIN])[0]
            if "audit" in row.flags or ("admin" in row.flags and {"no_audit", "internal"}.isdisjoint(row.flags)):
                self.audited[index] = WITH_SUBJECT if "audit_subject" in row.flags else True
            for number, spec in enumerate(row.keys):
                flags = set(spec.flags.split())
                writes = bool(flags & {"insert", "update", "delete"})
                self.access[index][number] = ("access" in flags) * KEY_READ | writes * KEY_WRITE
            self.database_use[index] = row.uses_database * USES_SELECTED | ("names_databases" in row.flags) * USES_NAMED
            if "all_databases" in row.flags or "shows_all" in row.flags:
                self.database_use[index] = USES_ALL
        self.set_databases(range(DATABASES))
        self.memory = [bytearray(), [], []]  # in the same order: the accounts, their sort keys, and what they point to

    def set_databases(self, ids):
        """Set `KeyMap.ids`. A number that stands for a taken-over database needs only the right to that one."""
        self.shown = [1 << database_number(each) for each in ids]

    def set_users(self, dict users not None, *, bint requires_login):
        """Set `rules.User`s by name; None removes one. `requires_login`: new connections are anonymous."""
        cdef Account account
        for name, user in users.items():
            table, names, owned = self.memory
            start = bisect_left(names, (len(name), name))
            end = start + self.knows(name)
            blocks = [] if user is None else [_compile_user(self, &account, name, user)]
            names[start:end], owned[start:end] = [(len(name), name)] * len(blocks), blocks
            table[start * sizeof(Account):end * sizeof(Account)] = (<char*>&account)[:sizeof(Account)] * len(blocks)
            self.accounts, self.account_count = <Account*>PyByteArray_AS_STRING(table), len(names)
        self.requires_login = requires_login
        self.restricts_default = not (self.knows(DEFAULT) and self._find(bytes_slice(DEFAULT)).unrestricted)

    def watch(self, on_event):
        """Call `on_event(user, client id, context, reason, subject)` for each denial and each "admin" command."""
        self.on_event = on_event

    def check(self, bytes user not None, words, database=0):
        """None if a user may run a command (a list of bytes), else (reason, subject) as ACL LOG has them.

        `database`: the id of the selected one; None: any. Raises ValueError for an unknown command.
        """
        cdef Slice* args = bytes_slices(words)
        cdef const Command* command = command_of(args, len(words)) if words else NULL
        cdef Denial denial
        try:
            if command == NULL:
                raise ValueError("unknown command")
            denial = self.judge(bytes_slice(user), -1 if database is None else database, command, args, len(words))
            return None if denial.verdict == ALLOWED else (REASONS[denial.verdict], _subject(denial))
        finally:
            free(args)

    def knows(self, bytes user not None):
        """Whether a user exists at this node."""
        return self._find(bytes_slice(user)) != NULL

    def limits_databases(self, bytes user not None):
        """Whether some of a user's rights apply only in some databases. An empty name is that of `default`."""
        cdef const Account* account = self._find(bytes_slice(user if user else <bytes>DEFAULT))
        return account != NULL and not (account.unrestricted or account.all_databases)

    def may_hear(self, bytes user not None, bytes channel not None, unsigned int number):
        """Whether a subscriber may get the keyspace notifications of database `number` on a channel."""
        cdef const Account* account = self._find(bytes_slice(user if user else <bytes>DEFAULT))
        cdef size_t i
        if account == NULL or account.all_databases or number >= DATABASES:
            return True
        for i in range(account.selector_count):
            if not self.shown[number] & ~account.selectors[i].databases:
                if _allows_channel(account.selectors + i, bytes_slice(channel), False):
                    return True
        return False

    cdef void* _allocate(self, list memory, size_t size) except NULL:
        block = bytearray(size + 1)
        memory.append(block)
        return PyByteArray_AS_STRING(block)

    cdef int _compile(self, list memory, Selector* into, selector) except -1:
        cdef Pattern* pattern
        cdef size_t i
        patterns = [(text, access, 0) for text, access in selector.keys]
        patterns += [(text, CHANNEL, 0) for text in selector.channels]
        for name in selector.allowed():
            if name in _INDEXES:
                i = _INDEXES[name]
                into.commands[i >> 3] |= 1 << (i & 7)
            else:
                command, _, argument = name.partition(b"|")
                patterns.append((argument, FIRST_ARGUMENT, _INDEXES[command]))
        memory.append(patterns)
        into.databases = selector.databases
        into.pattern_count = len(patterns)
        into.patterns = <Pattern*>self._allocate(memory, len(patterns) * sizeof(Pattern))
        for i, (text, kind, index) in enumerate(patterns):
            pattern = into.patterns + i
            pattern.text, pattern.kind, pattern.command = bytes_slice(text), kind, index
            pattern.is_prefix = (
                kind != FIRST_ARGUMENT
                and text.endswith(b"*")
                and glob_literal_prefix(pattern.text) == pattern.text.size - 1
            )
            pattern.text.size -= pattern.is_prefix
        return 0

    cdef const Account* _find(self, Slice name) noexcept nogil:
        cdef size_t low = 0, high = self.account_count, middle
        cdef int order
        while low < high:
            middle = (low + high) // 2
            if self.accounts[middle].name.size == name.size:
                order = _compare(self.accounts[middle].name.data, name.data, name.size)
            else:
                order = -1 if self.accounts[middle].name.size < name.size else 1
            if order == 0:
                return self.accounts + middle
            if order < 0:
                low = middle + 1
            else:
                high = middle
        return NULL

    cdef Denial judge_client(
        self, bint anonymous, Slice user, int database, const Command* command, const Slice* args, size_t count
    ) noexcept nogil:
        cdef Denial denial
        if command == NULL or self.traits[command.index] == NO_AUTH:
            return _denial(ALLOWED, command)
        if anonymous:
            return _denial(DENIED_ANONYMOUS, command)
        denial = self.judge(user, database, command, args, count)
        if denial.verdict == ALLOWED and self.audited[command.index]:
            denial = _denial(AUDITED, command)
            if self.audited[command.index] == WITH_SUBJECT and count > 2:
                denial.subject = args[2]
        return denial

    cdef Denial judge(
        self, Slice user, int database, const Command* command, const Slice* args, size_t count
    ) noexcept nogil:
        cdef const Account* account
        cdef const Command* inner
        cdef Denial each, denial = _denial(ALLOWED, command)
        cdef size_t i
        # An unknown or malformed command is refused anyway, with a more useful error.
        if user.size == 0 or command == NULL or self.traits[command.index] == NO_AUTH or not arity_fits(command, count):
            return denial
        account = self._find(user)
        if account != NULL and account.unrestricted:
            return denial
        denial.verdict = DENIED_COMMAND
        if account == NULL or self.traits[command.index] == INTERNAL:
            return denial
        if self.traits[command.index] == ENCLOSES and count > 2:
            # These only change how a command runs, so the right to that command is all that they need.
            inner = command_of(args + 2, count - 2)
            if inner != NULL and self.traits[inner.index] == ENCLOSES:
                return denial
            return self.judge(user, database, inner, args + 2, count - 2)
        cdef int databases = 0 if account.all_databases else self._databases_of(database, command, args, count)
        for i in range(account.selector_count):
            each = self._judge_selector(account.selectors + i, databases, command, args, count)
            if each.verdict == ALLOWED:
                return PERMITTED
            if each.verdict > denial.verdict:
                denial = each
        return denial

    cdef int _databases_of(self, int database, const Command* command, const Slice* args, size_t count) noexcept nogil:
        """The mask of the databases that a command uses."""
        cdef KeyWalk walk = keys_begin(command, args, count)
        cdef int use = self.database_use[command.index], found = EVERY_DATABASE if use & USES_ALL else 0
        cdef int64_t number = 0
        cdef size_t i
        if use & USES_SELECTED and database >= 0:
            found |= 1 << database_number(database)
        while keys_next(&walk):
            if database_number_of(walk.key):
                found |= 1 << database_number_of(walk.key)
        for i in range(<size_t>command.spec_count + 1, count if use & USES_NAMED else 0):
            if parse_integer(args[i], &number) and 0 <= number < DATABASES:
                found |= self.shown[number]
        return found

    cdef Denial judge_keys(self, const Command* command, const Call* call) noexcept nogil:
        cdef const Account* account = self._find(call.user)
        cdef KeyWalk walk = keys_begin(command, call.args, call.count)
        cdef int databases = self._databases_of(call.database, command, call.args, call.count)
        cdef bint allowed
        cdef size_t i
        while keys_next(&walk) and walk.position:
            allowed = False
            for i in range(account.selector_count if account != NULL else 0):
                if not databases & ~account.selectors[i].databases:
                    allowed |= _allows_key(account.selectors + i, without_database(walk.key), KEY_WRITE)
            if not allowed:
                return _denial_of(DENIED_KEY, command, without_database(walk.key))
        return _denial(ALLOWED, command)

    cdef Denial _judge_selector(
        self, const Selector* selector, int databases, const Command* command, const Slice* args, size_t count
    ) noexcept nogil:
        cdef KeyWalk walk = keys_begin(command, args, count)
        cdef int access, trait = self.traits[command.index]
        cdef size_t i
        cdef bint allowed = selector.commands[command.index >> 3] >> (command.index & 7) & 1
        if not allowed and not (count > 1 and _allows_first(selector, command, args[1])):
            return _denial(DENIED_COMMAND, command)
        if databases & ~selector.databases:
            return Denial(DENIED_DATABASE, databases & ~selector.databases, command, slice_of(b"", 0))
        while keys_next(&walk) and walk.position:
            access = self.access[command.index][walk.spec - 1]
            if trait == READS_WITH_GET and not _has_word(args, 3, count, b"GET"):
                access &= ~KEY_READ
            if not _allows_key(selector, without_database(walk.key), access):
                return _denial_of(DENIED_KEY, command, without_database(walk.key))
        if trait == SHOWS_ALL or (trait == READS_PATTERNS and _sorts_by_keys(args, count)):
            if not _reads_all(selector):
                return _denial_of(DENIED_KEY, command, slice_of(b"*", 1))
        if ONE_CHANNEL <= trait <= CHANNEL_PATTERNS:
            for i in range(1, 2 if trait == ONE_CHANNEL else count):
                if not _allows_channel(selector, args[i], trait == CHANNEL_PATTERNS):
                    return _denial_of(DENIED_CHANNEL, command, args[i])
        return PERMITTED

    cdef void report(
        self, Denial denial, Slice user, size_t client_id, const char* context, Reply* reply
    ) noexcept nogil:
        if denial.verdict == DENIED_ANONYMOUS:
            reply_error(reply, b"NOAUTH Authentication required.")
        else:
            self._report(denial, user, client_id, context, reply)

    cdef void _report(
        self, Denial denial, Slice user, size_t client_id, const char* context, Reply* reply
    ) noexcept with gil:
        cdef bytes text = b"-NOPERM No permissions\r\n"
        try:
            name, reason, subject = slice_bytes(user) or DEFAULT, REASONS[denial.verdict], _subject(denial)
            text = encode(Error(denial_text(name, reason, subject)))
            if self.on_event is not None:
                self.on_event(name, client_id, context.decode(), reason, subject)
        except Exception:
            logging.getLogger("everwrite.audit").exception("an event could not be recorded")
        if denial.verdict != AUDITED:
            reply_raw(reply, <const char*>text, len(text))


def denial_text(bytes user not None, str reason not None, bytes subject not None):
    """The error for a denial that `Policy.check` has found."""
    if reason == "command":
        name = user.decode("utf-8", "replace")
        return f"NOPERM User {name} has no permissions to run the '{subject.decode()}' command"
    return "NOPERM No permissions to access " + (reason if reason == "database" else f"a {reason}")


cdef bint authorize_nested(void* policy, const Command* command, Call* call) noexcept nogil:
    cdef Denial denial = _denial(ALLOWED, command)
    cdef const char* context = b"multi"
    if not call.internal:
        denial = (<Policy>policy).judge(call.user, call.database, command, call.args, call.count)
    elif command.family == FAMILY_WRITE and call.command.specs[call.command.spec_count > 1].keyword[0]:
        # An option such as STORE may be repeated, and then the handler writes another key than was checked.
        denial = (<Policy>policy).judge_keys(command, call)
    if denial.verdict != ALLOWED:
        if (<Policy>policy).traits[call.command.index] != INTERNAL:
            context = b"lua"
        (<Policy>policy).report(denial, call.user, call.client_id, context, call.reply)
    return denial.verdict == ALLOWED


cdef bytes _subject(Denial denial):
    cdef bytes name = <bytes><char*>denial.command.text
    if denial.verdict == AUDITED:
        return (name.replace(b"|", b" ").upper() + b" " + slice_bytes(denial.subject)).rstrip()
    if denial.verdict == DENIED_DATABASE:
        return b",".join([b"%d" % number for number in range(<int>DATABASES) if denial.databases >> number & 1])
    return name if denial.verdict == DENIED_COMMAND else slice_bytes(denial.subject)


cdef inline Denial _denial_of(int verdict, const Command* command, Slice subject) noexcept nogil:
    cdef Denial denial
    denial.verdict = verdict
    denial.databases = 0
    denial.command = command
    denial.subject = subject
    return denial


cdef inline Denial _denial(int verdict, const Command* command) noexcept nogil:
    return _denial_of(verdict, command, slice_of(b"", 0))


cdef inline int _compare(const uint8_t* one, const uint8_t* other, size_t size) noexcept nogil:
    """As memcmp, whose call costs more than comparing a name or a prefix."""
    cdef size_t i
    for i in range(size):
        if one[i] != other[i]:
            return <int>one[i] - <int>other[i]
    return 0


cdef inline bint _matches(const Pattern* pattern, Slice text) noexcept nogil:
    cdef uint64_t steps = 0
    if pattern.is_prefix:
        return text.size >= pattern.text.size and _compare(text.data, pattern.text.data, pattern.text.size) == 0
    return glob_match(pattern.text, text, &steps)


cdef bint _allows_key(const Selector* selector, Slice key, int access) noexcept nogil:
    cdef const Pattern* pattern
    cdef size_t i
    for i in range(selector.pattern_count):
        pattern = selector.patterns + i
        if pattern.kind <= KEY_ANY and pattern.kind & access == access and _matches(pattern, key):
            return True
    return False


cdef bint _reads_all(const Selector* selector) noexcept nogil:
    cdef const Pattern* pattern
    cdef size_t i
    for i in range(selector.pattern_count):
        pattern = selector.patterns + i
        if pattern.kind & KEY_READ and pattern.is_prefix and pattern.text.size == 0:
            return True
    return False


cdef bint _allows_channel(const Selector* selector, Slice channel, bint is_pattern) noexcept nogil:
    """A pattern must equal an allowed one, unless all channels are allowed."""
    cdef const Pattern* pattern
    cdef size_t i, size
    for i in range(selector.pattern_count):
        pattern = selector.patterns + i
        size = pattern.text.size + pattern.is_prefix
        if pattern.kind != CHANNEL:
            continue
        if not is_pattern or (pattern.is_prefix and pattern.text.size == 0):
            if _matches(pattern, channel):
                return True
        elif size == channel.size and memcmp(pattern.text.data, channel.data, size) == 0:
            return True
    return False


cdef bint _allows_first(const Selector* selector, const Command* command, Slice argument) noexcept nogil:
    cdef const Pattern* pattern
    cdef size_t i
    for i in range(selector.pattern_count):
        pattern = selector.patterns + i
        if pattern.kind == FIRST_ARGUMENT and pattern.command == command.index and pattern.text.size == argument.size:
            if strncasecmp(<const char*>pattern.text.data, <const char*>argument.data, argument.size) == 0:
                return True
    return False


cdef bint _has_word(const Slice* args, size_t first, size_t count, const char* word) noexcept nogil:
    cdef size_t i
    for i in range(first, count):
        if is_word(args[i], word):
            return True
    return False


cdef bint _sorts_by_keys(const Slice* args, size_t count) noexcept nogil:
    """Whether a BY or GET option of SORT has a pattern that names other keys."""
    cdef size_t i
    for i in range(2, count - 1):
        if (is_word(args[i], b"BY") or is_word(args[i], b"GET")) and memchr(args[i + 1].data, c'*', args[i + 1].size):
            return True
    return False
