"""The assumptions of commands; see assuming.pxd."""

from libc.stdint cimport int64_t, uint64_t
from libc.stdlib cimport calloc
from libc.string cimport memcpy

from everwrite.crdt.databases cimport REGION_TAG_MASK, without_database
from everwrite.keys.races.assumptions cimport AssumptionKind, element_cell, key_cell
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.store cimport Store
from everwrite.server.commands.races.depending cimport Preceding, note_dependencies, note_preceding
from everwrite.server.commands.resp.dispatch cimport COMMANDS_MAX, Call, Command, Family, KeyWalk, keys_begin, keys_next
from everwrite.server.commands.races.id_counters cimport IdCounter, IdCounters, note_increment, note_written_name
from everwrite.server.commands.resp.replies cimport is_word
from everwrite.util.coding cimport Reader, Slice, buffer_slice, get_slice, reader_left, reader_of, slice_equal, slice_of
from everwrite.util.decimals cimport parse_integer

cdef enum:
    ASSUMPTION_RULES_MAX = 8
    SCRIPT_READS_MAX = 64
    QUEUE_HINTS = 256
    QUEUE_HINT_MS = 2000


cdef enum AssumptionTarget:
    ON_KEYS = 0
    ON_FIRST_KEY = 1
    ON_LAST_KEY = 2
    ON_CHANGED = 3
    ON_NAMED = 4
    ON_EXISTENCE = 5


cdef enum AssumptionCondition:
    WHEN_ALWAYS = 0
    WHEN_COUNTED = 1
    WHEN_TRIMMED = 2
    WHEN_RANKED = 3
    WHEN_NESTED = 4


cdef enum CountUse:
    USE_POLL = 1
    USE_PUSH = 2
    USE_ACT = 3


cdef struct AssumptionRule:
    # See `rules.Assumption`.
    int kind
    int target
    int when
    char option[12]
    size_t first, last
    bint unless


cdef struct AssumptionRules:
    AssumptionRule each[ASSUMPTION_RULES_MAX]
    int count
    int use                 # a CountUse, or 0
    bint is_leaf, is_script


cdef struct ScriptRead:
    uint64_t key
    uint64_t cell
    int kind                # 0: only that the key exists
    bint existed


cdef struct QueueHint:
    uint64_t tag            # the hash of a member that was removed, or of a key that was polled
    uint64_t key
    int64_t at_ms


cdef struct AssumingState:
    bint in_script
    ScriptRead reads[SCRIPT_READS_MAX]      # the latest ones
    size_t read_count
    ScriptRead counted      # the script's last count, unless its kind is 0
    QueueHint hints[QUEUE_HINTS]
    int64_t removed_ms      # when the last member was noted there
    IdCounters counters


cdef AssumptionRules assumption_rules[COMMANDS_MAX]
cdef dict ASSUMPTION_KINDS = {
    "pop": AssumptionKind.ASSUMED_POP, "nx": AssumptionKind.ASSUMED_ABSENT, "revive": AssumptionKind.ASSUMED_PRESENT,
    "take": AssumptionKind.ASSUMED_TAKE, "update": AssumptionKind.ASSUMED_UPDATE, "id": AssumptionKind.ASSUMED_ID,
    "deleted": AssumptionKind.ASSUMED_DELETED, "ttl": AssumptionKind.ASSUMED_TTL,
    "has ttl": AssumptionKind.ASSUMED_HAS_TTL,
}
cdef tuple ASSUMPTION_TARGETS = ("keys", "first key", "last key", "changed", "named", "existence")
cdef tuple ASSUMPTION_CONDITIONS = ("always", "counted", "trimmed", "ranked", "nested")
cdef tuple COUNT_USES = ("", "poll", "push", "act")


def define_assumptions(int index, row):
    """Take the assumptions of the `rows.Row` at an index of the command table. Raises ValueError if they do not fit."""
    cdef AssumptionRules* rules = &assumption_rules[index]
    cdef AssumptionRule* rule
    cdef bytes option
    rules.is_leaf, rules.is_script = row.is_leaf, "@scripting" in row.categories and row.writes
    rules.use = COUNT_USES.index(row.count_use)
    for assumption in row.assumes:
        for option in assumption.options.encode().split() or [b""]:
            if rules.count == ASSUMPTION_RULES_MAX or <size_t>len(option) >= sizeof(rule.option):
                raise ValueError(f"no room in the command table for the assumptions of {row.name}")
            rule = &rules.each[rules.count]
            rule.kind, rule.target = ASSUMPTION_KINDS[assumption.kind], ASSUMPTION_TARGETS.index(assumption.on)
            rule.first, rule.last, rule.unless = assumption.first, assumption.last, assumption.unless
            rule.when = ASSUMPTION_CONDITIONS.index(assumption.when)
            memcpy(rule.option, <const char*>option, len(option))
            rules.count += 1


cdef void run_assuming(Store store, const Command* command, Call* call) noexcept nogil:
    cdef const AssumptionRules* rules = &assumption_rules[command.index]
    cdef Preceding before
    if store.keyspace.assumptions.command_state == NULL:
        store.keyspace.assumptions.command_state = calloc(1, sizeof(AssumingState))
    cdef AssumingState* state = <AssumingState*>store.keyspace.assumptions.command_state
    if state == NULL or call.database & REGION_TAG_MASK:
        command.run(store, call)
    elif rules.is_script:
        state.in_script = True
        command.run(store, call)
        state.in_script = store.keyspace.assumptions.counts_ttl_changes = False
        state.read_count = state.counted.kind = 0
    elif call.internal or not rules.is_leaf:
        command.run(store, call)
    elif command.family == Family.FAMILY_WRITE:
        before.in_script = state.in_script
        note_preceding(store.keyspace, call, &before)
        _run_write(store, command, call, state)
        note_dependencies(store.keyspace, call, &before)
    else:
        if rules.use == USE_POLL and (is_word(call.args[2], b"-INF") or _is_score_zero(call)):
            _put_hint(store.keyspace, state, ~key_cell(call.args[1]), key_cell(call.args[1]))
        if state.in_script:
            _note_reads(store.keyspace, call, rules.each[0].target, state)
        command.run(store, call)


cdef bint _consumes(const Call* call, bint keeps) noexcept nogil:
    """Whether a range, which is kept or removed, takes a number of elements. Otherwise it caps the size."""
    cdef int64_t start = 0, stop = 0
    if not (parse_integer(call.args[call.count - 2], &start) and parse_integer(call.args[call.count - 1], &stop)):
        return False
    if keeps:
        return (start > 0 or stop < -1) and not ((start < 0) == (stop < 0) and start > stop)
    return (start < 0) == (stop < 0)


cdef bint _rule_applies(const AssumptionRule* rule, const Call* call) noexcept nogil:
    cdef size_t i
    if rule.when == WHEN_NESTED:
        return not (is_word(call.args[2], b"$") or is_word(call.args[2], b"."))
    if rule.when >= WHEN_TRIMMED:
        return _consumes(call, rule.when == WHEN_TRIMMED)
    if not rule.option[0]:
        return True
    for i in range(rule.first, min(rule.last + 1, call.count) if rule.last else call.count):
        if is_word(call.args[i], rule.option):
            return not rule.unless
    return rule.unless


cdef void _run_write(Store store, const Command* command, Call* call, AssumingState* state) noexcept nogil:
    cdef const AssumptionRules* rules = &assumption_rules[command.index]
    cdef uint64_t live = store.keyspace.live_keys, changes = _value_changes(store.keyspace)
    cdef size_t reply_start = call.reply.out.size
    cdef int i, applying = 0
    for i in range(rules.count):
        if not _rule_applies(&rules.each[i], call):
            continue
        if rules.each[i].target == ON_CHANGED:
            store.keyspace.assumptions.of_elements = rules.each[i].kind
        elif rules.each[i].when == WHEN_COUNTED:
            applying |= 1 << i
        # The delete of an absent key can be a change, but takes nothing unless it wins.
        elif rules.each[i].kind != AssumptionKind.ASSUMED_TAKE or command.creates or (
            store.keyspace.begin(call.args[1]) > 0 or store.keyspace.delete_wins(call.args[1])
        ):
            applying |= 1 << i
    command.run(store, call)
    store.keyspace.assumptions.of_elements = 0
    if _value_changes(store.keyspace) == changes or call.aborted:
        return
    if state.read_count:
        _assume_reads(store.keyspace, command, call, state, store.keyspace.live_keys < live)
    if rules.use:
        _assume_used_counts(store.keyspace, call, rules.use == USE_PUSH, state)
    for i in range(rules.count if applying else 0):
        if rules.each[i].kind == AssumptionKind.ASSUMED_ID:
            _assume_issued_id(store.keyspace, call, rules.each[i].target == ON_NAMED, reply_start, &state.counters)
            return
        if rules.each[i].when == WHEN_COUNTED:
            if call.reply.out.size > reply_start + 1 and call.reply.out.data[reply_start + 1] != c'0':
                _note_count(store.keyspace, call, &rules.each[i], state)
        elif applying >> i & 1:
            _assume_keys(store.keyspace, command, call, &rules.each[i])
    if store.keyspace.live_keys > live and command.only_key:
        _assume_used_id(store.keyspace, call.args[command.only_key], &state.counters)


cdef inline uint64_t _value_changes(Keyspace keys) noexcept nogil:
    return keys.user_change_count - keys.assumptions.ttl_changes


cdef void _assume_keys(
    Keyspace keys, const Command* command, const Call* call, const AssumptionRule* rule
) noexcept nogil:
    cdef KeyWalk walk = keys_begin(command, call.args, call.count)
    while keys_next(&walk):
        if rule.target == ON_KEYS or (rule.target == ON_FIRST_KEY and walk.found == 1):
            keys.assumptions.add(rule.kind, walk.key, keys.clock.last)
    if rule.target == ON_LAST_KEY:
        keys.assumptions.add(rule.kind, walk.key, keys.clock.last)


# -- counts

cdef inline bint _is_score_zero(const Call* call) noexcept nogil:
    return is_word(call.args[2], b"0") and (
        is_word(call.args[0], b"ZRANGEBYSCORE") or (call.count > 4 and is_word(call.args[4], b"BYSCORE"))
    )


cdef void _put_hint(Keyspace keys, AssumingState* state, uint64_t tag, uint64_t key) noexcept nogil:
    state.hints[tag % QUEUE_HINTS] = QueueHint(tag, key, keys.clock.now_ms())


cdef void _assume_hinted(Keyspace keys, const AssumingState* state, uint64_t tag) noexcept nogil:
    cdef const QueueHint* hint = &state.hints[tag % QUEUE_HINTS]
    if hint.tag == tag and keys.clock.now_ms() <= hint.at_ms + QUEUE_HINT_MS:
        keys.assumptions.put(AssumptionKind.ASSUMED_POP, hint.key, keys.clock.last)


cdef bint _is_strict(Keyspace keys, Slice key) noexcept nogil:
    cdef Reader r = reader_of(buffer_slice(&keys.assumptions.strict))
    cdef Slice prefix, name = without_database(key)
    while reader_left(&r) and not r.failed:
        prefix = get_slice(&r)
        if slice_equal(prefix, slice_of(name.data, min(name.size, prefix.size))):
            return True
    return False


cdef void _note_count(Keyspace keys, const Call* call, const AssumptionRule* rule, AssumingState* state) noexcept nogil:
    """A command has returned a positive count for its arguments from `rule.first` on, which are keys or members."""
    cdef bint of_keys = rule.first == 1, removes_member = not of_keys and rule.kind != AssumptionKind.ASSUMED_ABSENT
    cdef uint64_t key, cell
    cdef Slice name
    cdef size_t i
    if removes_member:
        key, state.removed_ms = key_cell(call.args[1]), <int64_t>(keys.clock.last >> 16)
        _assume_hinted(keys, state, ~key)
        _put_hint(keys, state, key_cell(call.args[rule.first]), key)
    for i in range(rule.first, call.count if state.in_script or keys.assumptions.strict.size else 0):
        name = call.args[i if of_keys else 1]
        key = key_cell(name)
        cell = element_cell(key, call.args[i]) if rule.target == ON_NAMED else key
        if _is_strict(keys, name):
            keys.assumptions.put(rule.kind, cell, keys.clock.last)
        elif state.in_script:
            state.counted = ScriptRead(key, cell, rule.kind, True)


cdef void _assume_used_counts(Keyspace keys, const Call* call, bint pushes, AssumingState* state) noexcept nogil:
    cdef size_t i
    if state.counted.kind and state.counted.key != key_cell(call.args[1]):
        keys.assumptions.put(state.counted.kind, state.counted.cell, keys.clock.last)
    if pushes and <int64_t>(keys.clock.last >> 16) <= state.removed_ms + QUEUE_HINT_MS:
        for i in range(2, call.count):
            _assume_hinted(keys, state, key_cell(call.args[i]))


# -- ids

cdef void _assume_issued_id(
    Keyspace keys, const Call* call, bint of_field, size_t reply_start, IdCounters* counters
) noexcept nogil:
    cdef Slice name = call.args[2] if of_field else without_database(call.args[1])
    cdef uint64_t cell = key_cell(call.args[1])
    cdef size_t size = call.reply.out.size - reply_start
    cdef int64_t result = 0
    if size < 4 or not parse_integer(slice_of(call.reply.out.data + reply_start + 1, size - 3), &result):
        return
    if of_field:
        cell = element_cell(cell, name)
    if note_increment(counters, cell, name, <uint64_t>result, keys.clock.last):
        keys.assumptions.put(AssumptionKind.ASSUMED_ID, cell, keys.clock.last)


cdef void _assume_used_id(Keyspace keys, Slice key, IdCounters* counters) noexcept nogil:
    cdef const IdCounter* counter = note_written_name(counters, key, keys.clock.last)
    if counter != NULL:
        keys.assumptions.put(AssumptionKind.ASSUMED_ID, counter.cell, counter.timestamp)


# -- scripts

cdef void _note_reads(Keyspace keys, const Call* call, int target, AssumingState* state) noexcept nogil:
    cdef KeyWalk walk = keys_begin(call.command, call.args, call.count)
    cdef ScriptRead read
    cdef size_t i
    keys.assumptions.counts_ttl_changes = True
    while keys_next(&walk) and walk.position:
        read.key = read.cell = key_cell(walk.key)
        read.existed = keys.begin(walk.key) > 0
        read.kind = AssumptionKind.ASSUMED_UPDATE
        if target == ON_EXISTENCE:
            read.kind = 0 if read.existed else <int>AssumptionKind.ASSUMED_ABSENT
        for i in range(2, call.count if target == ON_NAMED else 3):
            if target == ON_NAMED:
                read.cell = element_cell(read.key, call.args[i])
            state.reads[state.read_count % SCRIPT_READS_MAX] = read
            state.read_count += 1


cdef void _assume_reads(
    Keyspace keys, const Command* command, const Call* call, const AssumingState* state, bint deleted
) noexcept nogil:
    cdef KeyWalk walk = keys_begin(command, call.args, call.count)
    cdef const ScriptRead* read
    cdef uint64_t key
    cdef size_t i
    while keys_next(&walk):
        key = key_cell(walk.key)
        for i in range(min(state.read_count, <size_t>SCRIPT_READS_MAX)):
            read = &state.reads[i]
            if read.key == key and read.kind:
                keys.assumptions.put(read.kind, read.cell, keys.clock.last)
            if read.key == key and read.existed:
                keys.assumptions.put(
                    AssumptionKind.ASSUMED_TAKE if deleted else AssumptionKind.ASSUMED_PRESENT, key, keys.clock.last
                )
