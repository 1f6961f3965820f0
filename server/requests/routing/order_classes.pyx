"""The classes of commands; see order_classes.pxd."""

cimport cython
from libc.stdint cimport uint64_t
from libc.stdlib cimport free, qsort
from libc.string cimport memchr, strcmp, strncpy

from everwrite.keys.changes.change_cursor cimport user_key_hash
from everwrite.server.commands.resp.dispatch cimport (
    FAMILY_WRITE, Command, KeyWalk, arity_fits, command_of, keys_begin, keys_next,
)
from everwrite.server.commands.resp.replies cimport is_word
from everwrite.server.commands.resp.resp cimport Parsed, parser_free, parser_init, parser_next, parser_restart
from everwrite.server.requests.connections.connection cimport buffer_reset, monotonic_ns
from everwrite.util.arguments cimport bytes_slices, slice_bytes
from everwrite.util.coding cimport Slice, buffer_free, buffer_init, put_bytes, slice_equal

import msgspec

from everwrite.errors import EverwriteError
from everwrite.server.commands.handlers.command_table import TABLE
from everwrite.server.commands.handlers.merges import BELOW_ROOT, FILTERED, LONGEST_TTL, PATH_OPTIONS, Outcome
from everwrite.server.commands.scripting.read_only import is_read_only

cdef enum:
    # As `merges.Order`.
    LOCAL, HOME, CLAIM, SCRIPT, ENCLOSED

cdef enum:
    PACKED = -2                     # `commands_at` of EW.BATCH, whose commands are in MessagePack
    EXEC_VERSIONS = 3
    # After SCRIPT FLUSH the leader no longer knows a script, and must not disagree with this node for long.
    READ_ONLY_NS = 1_000_000_000


cdef bint _has_option(const OrderRule* rule, const Command* command, const Slice* args, size_t count) noexcept nogil:
    cdef size_t at
    cdef int i
    for at in range(rule.options_at, count if rule.option_count else 0):
        if rule.scores and (args[at].size == 0 or args[at].data[0] < c'A'):
            break
        if command.only_key and is_word(args[at], b"FIELDS"):
            break
        for i in range(rule.option_count):
            if is_word(args[at], rule.options[i]):
                return True
    return False


cdef bint _has_path(const Command* command, const Slice* args, size_t count) noexcept nogil:
    """Whether a key is followed by a JSON path other than the root."""
    cdef KeyWalk walk = keys_begin(command, args, count)
    cdef Slice path
    while keys_next(&walk) and walk.position + 1 < count:
        path = args[walk.position + 1]
        if path.size != 1 or path.data[0] not in b"$.":
            return True
    return False


cdef bint _has_word(const Slice* args, size_t count, const char* word) noexcept nogil:
    cdef size_t at
    for at in range(2, count):
        if is_word(args[at], word):
            return True
    return False


cdef bint _repeats_first_key(const Command* command, const Slice* args, size_t count) noexcept nogil:
    cdef KeyWalk walk = keys_begin(command, args, count)
    keys_next(&walk)
    cdef Slice first = walk.key
    while keys_next(&walk):
        if slice_equal(walk.key, first):
            return True
    return False


cdef int _compare(const void* left, const void* right) noexcept nogil:
    cdef uint64_t one = (<const uint64_t*>left)[0], other = (<const uint64_t*>right)[0]
    return (one > other) - (one < other)


@cython.final
cdef class OrderClasses:
    """Classifies commands. It looks scripts up in a `Catalog`, and treats an unknown one as writing."""

    def __cinit__(self, catalog):
        cdef OrderRule* rule
        self.catalog = catalog
        parser_init(&self.parser)
        buffer_init(&self.uses)
        for index, row in enumerate(TABLE):
            rule = &self.rules[index]
            options = [] if row.merge is None else row.merge.other_class
            rule.order = 0 if row.merge is None else row.merge.order
            rule.by_path, rule.by_sha = BELOW_ROOT in options, "script_sha" in row.flags
            rule.by_filter, rule.may_only_read = FILTERED in options, row.name == "bitfield"
            for at, spec in enumerate(row.keys):
                gets = row.merge is LONGEST_TTL and "access" in spec.flags
                rule.read_specs |= (gets or not row.writes or "RO" in spec.flags) << at
            rule.scores = "score member" in row.syntax or "longitude" in row.syntax
            rule.commands_at = PACKED if callable(row.run) else row.commands_at
            rule.options_at = min(abs(row.arity), len(row.syntax.partition("[")[0].split()) + 1)
            rule.options_at = 2 if rule.by_path or rule.by_filter else rule.options_at
            rule.stores = (
                row.merge is not None and row.merge.outcome is Outcome.ORDERED and "destination" in row.syntax
            )
            rule.options_at = rule.options_at if options else 0 if rule.stores else <size_t>-1
            for option in sorted({*options} - {*PATH_OPTIONS})[:OPTIONS_MAX]:
                strncpy(rule.options[rule.option_count], option.encode(), sizeof(rule.options[0]) - 1)
                rule.option_count += 1

    def __dealloc__(self):
        parser_free(&self.parser)
        buffer_free(&self.uses)

    def orders(self, words):
        """Whether a command, given as a list of bytes, is ordered."""
        cdef Slice* args = bytes_slices(words)
        cdef const Command* command = command_of(args, len(words))
        cdef bint found = command != NULL and arity_fits(command, len(words))
        found = found and self.is_ordered(command, args, len(words))
        free(args)
        return found

    cdef bint _is_ordered(self, const Command* command, const Slice* args, size_t count, bint enclosed) noexcept nogil:
        cdef const OrderRule* rule = &self.rules[command.index]
        cdef bint found
        if rule.stores:
            return _repeats_first_key(command, args, count)
        if rule.order == LOCAL or rule.order == HOME:
            found = _has_option(rule, command, args, count) or (rule.by_path and _has_path(command, args, count))
            found = found or (rule.by_filter and memchr(args[2].data, c'?', args[2].size) != NULL)
            return found != (rule.order == HOME)
        if rule.order == CLAIM:
            return not enclosed
        if rule.order == SCRIPT:
            # In a transaction, it counts as reading and writing its keys.
            return enclosed or self._script_writes(args[1], rule.by_sha)
        if enclosed:
            return False    # it is refused there
        if rule.commands_at == 0:
            args, count = args + 2, count - 2
            command = command_of(args, count)
            if command == NULL or not arity_fits(command, count):
                return False
            rule = &self.rules[command.index]
            return self._is_ordered(command, args, count, rule.order == ENCLOSED and rule.commands_at == 0)
        if strcmp(command.text, b"ew.exec") == 0 and args[<int>EXEC_VERSIONS].size:
            return True
        self.kinds = 0
        found = self._add_packed(args[2]) if rule.commands_at == PACKED else self._add_text(args[rule.commands_at])
        found = found or self._reads_what_it_writes()
        buffer_reset(&self.uses)
        return found

    # -- scripts

    cdef bint _script_writes(self, Slice script, bint by_sha) noexcept nogil:
        cdef uint64_t name = user_key_hash(script) + by_sha
        cdef Verdict* verdict = &self.verdicts[name % VERDICTS]
        if verdict.script == name and (verdict.read_only_until_ns == 0 or monotonic_ns() < verdict.read_only_until_ns):
            return verdict.read_only_until_ns == 0
        return self._judge_script(script, by_sha, verdict, name)

    cdef bint _judge_script(self, Slice script, bint by_sha, Verdict* verdict, uint64_t name) noexcept with gil:
        try:
            body = self.catalog.script(slice_bytes(script).lower()) if by_sha else slice_bytes(script)
        except EverwriteError:
            body = None
        if body is None:
            return True
        verdict[0] = Verdict(name, monotonic_ns() + READ_ONLY_NS if is_read_only(body) else 0)
        return verdict.read_only_until_ns == 0

    # -- transactions

    cdef bint _add_text(self, Slice text) noexcept nogil:
        cdef size_t at = 0, consumed = 0
        cdef bint found = False
        while at < text.size and not found:
            if parser_next(&self.parser, text.data + at, text.size - at, &consumed) != Parsed.PARSE_COMMAND:
                break
            found = self._add(self.parser.args, self.parser.count)
            at += consumed
        parser_restart(&self.parser)
        return found

    cdef bint _add_packed(self, Slice packed) noexcept with gil:
        cdef Slice* args
        cdef bint found = False
        try:
            for words in filter(None, msgspec.msgpack.decode(slice_bytes(packed), type=list[list[bytes]])):
                args = bytes_slices(words)
                found = found or self._add(args, len(words))
                free(args)
        except (msgspec.MsgspecError, MemoryError):
            return True
        return found

    cdef bint _add(self, const Slice* args, size_t count) noexcept nogil:
        """Note the keys of an enclosed command. Returns whether it makes its transaction an ordered one."""
        cdef const Command* command = command_of(args, count)
        cdef KeyWalk walk
        cdef uint64_t use
        if command == NULL or command.family > FAMILY_WRITE or not arity_fits(command, count):
            return False
        if command.family == FAMILY_WRITE and self._is_ordered(command, args, count, True):
            return True
        cdef const OrderRule* rule = &self.rules[command.index]
        cdef int read_specs = rule.read_specs | (rule.may_only_read and not _has_word(args, count, b"SET"))
        walk = keys_begin(command, args, count)
        while keys_next(&walk) and walk.position:
            use = user_key_hash(walk.key) << 1 | ~read_specs >> (walk.spec - 1) & 1
            self.kinds |= 1 << (use & 1)
            if put_bytes(&self.uses, &use, sizeof(use)) < 0:
                return True
        return False

    cdef bint _reads_what_it_writes(self) noexcept nogil:
        cdef uint64_t* uses = <uint64_t*>self.uses.data
        cdef size_t i, count = self.uses.size // sizeof(uint64_t)
        if self.kinds != 3:
            return False
        qsort(uses, count, sizeof(uint64_t), _compare)
        for i in range(1, count):
            if uses[i - 1] ^ uses[i] == 1:
                return True
        return False
