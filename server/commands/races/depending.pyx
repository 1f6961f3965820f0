"""The dependencies of commands; see depending.pxd."""

from libc.math cimport INFINITY
from libc.stdint cimport INT64_MAX, INT64_MIN, int64_t, uint64_t
from libc.string cimport memcpy

from everwrite.crdt.clock cimport vector_get
from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.scores cimport score_bits
from everwrite.crdt.state cimport head_context, head_count, head_deadline, head_kind
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.races.assumptions cimport AssumptionKind, element_cell, key_cell
from everwrite.keys.races.order_checks cimport Effect, current_time, depend_on, effect_bit
from everwrite.server.commands.races.steps cimport (
    Deferred, StepFlag, defer_dependency, has_steps, mark_step, step_flags,
)
from everwrite.server.commands.resp.dispatch cimport COMMANDS_MAX, Call, KeyWalk, keys_begin, keys_next
from everwrite.server.commands.resp.replies cimport is_word
from everwrite.server.commands.resp.resp cimport read_double
from everwrite.util.coding cimport Slice, slice_of
from everwrite.util.decimals cimport parse_integer

cdef enum:
    DEPENDENCIES_MAX = 10
    OPTIONS_END = 14    # a later argument is not taken for an option


cdef enum DependencyScope:
    # As DEPENDENCY_SCOPES.
    OF_KEYS, OF_FIRST_KEY, OF_SOURCES_OF_FIRST, OF_SOURCES_OF_LAST, OF_ELEMENTS, OF_REPLY, OF_SCORES, OF_LOWEST
    OF_HIGHEST, OF_KEPT_RANKS, OF_REMOVED_RANKS, OF_MAXLEN


cdef enum DependencyCondition:
    # As DEPENDENCY_CONDITIONS.
    IF_ANY, IF_UNCHANGED, IF_CHANGED, IF_COMBINED, IF_MIXED


cdef struct Dependency:
    # See `rules.Dependency`.
    uint64_t effects
    int scope
    int when
    char option[12]
    bint unless, at_once
    size_t first, step


cdef struct Dependencies:
    Dependency each[DEPENDENCIES_MAX]
    int count
    size_t count_min        # of the arguments, for any to apply
    bint only_in_groups     # none applies outside of a transaction
    bint increments
    uint64_t effects        # of all of them


cdef Dependencies dependency_rules[COMMANDS_MAX]
cdef uint64_t TTL_EFFECTS = effect_bit(Effect.EFFECT_TTL) | effect_bit(Effect.EFFECT_PERSIST)
cdef dict EFFECTS = {
    "add": Effect.EFFECT_ADD, "remove": Effect.EFFECT_REMOVE, "clear": Effect.EFFECT_CLEAR, "head": Effect.EFFECT_HEAD,
    "tail": Effect.EFFECT_TAIL, "insert": Effect.EFFECT_INSERT, "rescore": Effect.EFFECT_RESCORE,
    "ttl": Effect.EFFECT_TTL, "persist": Effect.EFFECT_PERSIST, "entry": Effect.EFFECT_ENTRY,
    "group": Effect.EFFECT_GROUP, "survivor": Effect.EFFECT_SURVIVOR, "write": Effect.EFFECT_ELEMENT_ADD,
    "reset": Effect.EFFECT_ELEMENT_RESET, "increment": Effect.EFFECT_ELEMENT_INCREMENT,
    "split": Effect.EFFECT_ELEMENT_SPLIT, "move": Effect.EFFECT_ELEMENT_MOVE,
}
cdef tuple DEPENDENCY_SCOPES = (
    "keys", "first key", "sources of first", "sources of last", "elements", "reply", "scores", "lowest", "highest",
    "kept ranks", "removed ranks", "maxlen",
)
cdef tuple DEPENDENCY_CONDITIONS = ("always", "unchanged", "changed", "combined", "mixed")


def define_dependencies(int index, row):
    """Take the dependencies of the `rows.Row` at an index of the table. Raises ValueError if they do not fit."""
    cdef Dependencies* rules = &dependency_rules[index]
    cdef Dependency* rule
    cdef bytes option
    rules.only_in_groups, rules.count_min = True, OPTIONS_END
    for given in row.depends:
        for option in given.options.encode().split() or [b""]:
            if rules.count == DEPENDENCIES_MAX or <size_t>len(option) >= sizeof(rule.option):
                raise ValueError(f"no room in the command table for {given}")
            rule = &rules.each[rules.count]
            for effect in given.effects.split():
                rule.effects |= effect_bit(EFFECTS[effect])
            rule.scope, rule.when = DEPENDENCY_SCOPES.index(given.of), DEPENDENCY_CONDITIONS.index(given.when)
            rule.first, rule.step, rule.unless, rule.at_once = given.first, given.step, given.unless, given.at_once
            memcpy(rule.option, <const char*>option, len(option))
            if not _needs_group(rule):
                rules.only_in_groups = False
                rules.count_min = min(rules.count_min, rule.first + 1 if option and not rule.unless else 0)
            rules.increments |= rule.when == IF_MIXED
            rules.effects |= rule.effects
            rules.count += 1


cdef inline bint _needs_group(const Dependency* rule) noexcept nogil:
    return rule.when >= IF_COMBINED or rule.scope == OF_REPLY


cdef inline bint _needs_preceding(const Dependencies* rules, const Call* call) noexcept nogil:
    cdef int i
    if rules.only_in_groups or call.count < rules.count_min:
        return False
    for i in range(rules.count):
        if not _needs_group(&rules.each[i]) and _options_match(call, &rules.each[i]):
            return True
    return False


cdef inline uint64_t _last_write(Keyspace keys) noexcept nogil:
    """The time of this store's last write of the loaded key; 0: every node has that."""
    cdef uint64_t written = head_context(&keys.head, keys.own_origin)
    return written * (written > vector_get(keys.key_horizon(), keys.own_origin))


cdef void note_preceding(Keyspace keys, const Call* call, Preceding* before) noexcept nogil:
    cdef KeyWalk walk
    before.changes, before.live_keys, before.key_count = keys.user_change_count, keys.live_keys, 0
    if not _needs_preceding(&dependency_rules[call.command.index], call):
        return
    walk = keys_begin(call.command, call.args, call.count)
    while before.key_count < DEPENDING_KEYS_MAX and keys_next(&walk) and walk.position:
        before.written[before.key_count] = _last_write(keys) if keys.begin(walk.key) >= 0 else 0
        before.key_count += 1


cdef void note_dependencies(Keyspace keys, const Call* call, const Preceding* before) noexcept nogil:
    cdef const Dependencies* rules = &dependency_rules[call.command.index]
    cdef bint changed = keys.user_change_count != before.changes
    if changed and not (before.key_count or has_steps()):
        return
    cdef KeyWalk walk = keys_begin(call.command, call.args, call.count)
    cdef uint64_t written
    cdef int i
    while keys_next(&walk) and walk.position:
        if changed and has_steps():
            _follow_steps(keys, call, walk.key, before)
        elif not changed and rules.count and keys.begin(walk.key) == 0 and keys.expired:
            _depend_on_expiry(keys, rules, key_cell(walk.key))
        written = before.written[walk.found - 1] if walk.found <= before.key_count else 0
        for i in range(rules.count):
            if _dependency_applies(call, &rules.each[i], changed):
                _depend(keys, call, &rules.each[i], &walk, written, changed)


cdef void _follow_steps(Keyspace keys, const Call* call, Slice name, const Preceding* before) noexcept nogil:
    """A transaction that has read a value takes it by deleting or overwriting it."""
    cdef uint64_t key = key_cell(name)
    cdef int flags = step_flags(name)
    cdef bint ends = keys.live_keys < before.live_keys or (not before.in_script and is_word(call.args[0], b"SET"))
    if call.command.creates:
        mark_step(name, StepFlag.STEP_REFILLED if flags & StepFlag.STEP_FILLED else StepFlag.STEP_FILLED)
        if not dependency_rules[call.command.index].increments:
            mark_step(name, StepFlag.STEP_ASSIGNED)
    if flags & StepFlag.STEP_READ and (ends or _wins_unseen(keys, name)) and not _is_temporary(keys, name):
        keys.assumptions.put(AssumptionKind.ASSUMED_TAKE, key, keys.clock.last)
        defer_dependency(Deferred(key, key, effect_bit(Effect.EFFECT_TAKEN), 0, 0))
        _depend_if_filled(key, StepFlag.STEP_REFILLED if call.command.creates else StepFlag.STEP_FILLED)


cdef void _depend_on_expiry(Keyspace keys, const Dependencies* rules, uint64_t key) noexcept nogil:
    """A command that finds the loaded key expired can count as before a SET or DEL, unless it follows a write."""
    cdef uint64_t effects = effect_bit(Effect.EFFECT_RENEWAL), written = _last_write(keys)
    if written and not _is_deleted_by(keys, written):
        effects = TTL_EFFECTS | effect_bit(Effect.EFFECT_REMOVE)
    elif _only_sets_ttl(rules):
        effects = effect_bit(Effect.EFFECT_BOUNDED_TTL)     # any other extension overwrites it
    depend_on(keys, key, key, effects, current_time(keys))


cdef inline bint _only_sets_ttl(const Dependencies* rules) noexcept nogil:
    return rules.effects != 0 and not rules.effects & ~TTL_EFFECTS


cdef inline bint _is_deleted_by(Keyspace keys, uint64_t timestamp) noexcept nogil:
    return keys.head.tombstone and keys.head.dot.timestamp == timestamp and not head_kind(&keys.head)


cdef void _depend_if_filled(uint64_t key, int needs) noexcept nogil:
    defer_dependency(Deferred(key, key, effect_bit(Effect.EFFECT_ADD) | effect_bit(Effect.EFFECT_REMOVE), 0, needs))


cdef bint _is_temporary(Keyspace keys, Slice key) noexcept nogil:
    """Whether the transaction has stored the key's value itself."""
    return keys.begin(key) >= 0 and keys.head.replacement.dot.timestamp > keys.counts.timestamp and (
        keys.head.replacement.dot.origin == keys.own_origin
    )


cdef bint _wins_unseen(Keyspace keys, Slice key) noexcept nogil:
    """Whether the last write was a winning delete of this key, which may have been missing."""
    return keys.delete_wins(key) and keys.begin(key) == 0 and keys.head.deleted.timestamp == keys.clock.last


cdef bint _dependency_applies(const Call* call, const Dependency* rule, bint changed) noexcept nogil:
    if (rule.when == IF_UNCHANGED and changed) or (rule.when == IF_CHANGED and not changed):
        return False
    return (has_steps() or not _needs_group(rule)) and _options_match(call, rule)


cdef bint _options_match(const Call* call, const Dependency* rule) noexcept nogil:
    cdef size_t i
    if not rule.option[0]:
        return True
    for i in range(2, min(call.count, <size_t>OPTIONS_END)):
        if is_word(call.args[i], rule.option):
            return not rule.unless
    return rule.unless


cdef void _record_dependency(Keyspace keys, Deferred dependency) noexcept nogil:
    if has_steps():
        defer_dependency(dependency)
    else:
        depend_on(keys, dependency.key, dependency.cell, dependency.effects, dependency.timestamp)


cdef void _depend(
    Keyspace keys, const Call* call, const Dependency* rule, const KeyWalk* walk, uint64_t written, bint changed
) noexcept nogil:
    cdef uint64_t key = key_cell(walk.key)
    cdef int others = StepFlag.STEP_REFILLED if changed and call.command.creates else StepFlag.STEP_FILLED
    cdef Deferred made = Deferred(key, key, rule.effects, written, others if rule.when == IF_COMBINED else 0)
    cdef size_t i
    cdef int kind
    if rule.when == IF_MIXED:
        made.needs = StepFlag.STEP_ASSIGNED
    if rule.scope in (OF_SOURCES_OF_FIRST, OF_SOURCES_OF_LAST):
        _depend_on_source(keys, call, key, rule.scope == OF_SOURCES_OF_LAST, others, written, changed)
        return
    if rule.scope == OF_FIRST_KEY and walk.found > 1:
        return
    if rule.at_once:
        made.timestamp = current_time(keys)
        if changed and rule.scope == OF_FIRST_KEY and keys.begin(walk.key) >= 0:
            made.timestamp = head_context(&keys.head, keys.own_origin)  # its write of the other key came later
    elif not (written or has_steps()):
        return
    if rule.scope == OF_ELEMENTS:
        # Pairs end with the element.
        i = rule.first if rule.step != 2 else rule.first + (call.count - 1 - min(rule.first, call.count - 1)) % 2
        while i < call.count:
            made.cell = element_cell(key, call.args[i])
            _record_dependency(keys, made)
            i += rule.step if rule.step else call.count
        return
    if rule.scope == OF_REPLY:
        mark_step(walk.key, StepFlag.STEP_READ)
    if rule.scope == OF_SCORES:
        made.effects |= _limit_scores(keys, key, _score_bound(call.args[2]), _score_bound(call.args[3]))
    elif rule.scope <= OF_FIRST_KEY and (rule.at_once or (changed and call.command.creates)):
        pass
    elif (kind := keys.begin(walk.key)) <= 0:
        if _only_sets_ttl(&dependency_rules[call.command.index]) and rule.effects and _is_deleted_by(keys, written):
            return      # it counts as made with the delete, before whatever survives that
        # Unless more writes follow, none is left for another region's addition to precede.
        _depend_if_filled(key, StepFlag.STEP_FILLED)
        made.effects &= effect_bit(Effect.EFFECT_REMOVE) | effect_bit(Effect.EFFECT_TTL)
        if rule.scope >= OF_KEPT_RANKS:
            made.effects |= _trim_effects(keys, call, rule.scope, key, 0) & effect_bit(Effect.EFFECT_OVER_CAP)
        if not changed and not keys.expired and head_deadline(&keys.head):
            made.effects |= effect_bit(Effect.EFFECT_ADD)   # which would get the TTL of the emptied key
    elif rule.scope == OF_LOWEST:
        made.effects |= _limit_scores(keys, key, -INFINITY, keys.order.score_before)
    elif rule.scope == OF_HIGHEST:
        made.effects |= _limit_scores(keys, key, keys.order.score_before, INFINITY)
    elif rule.scope >= OF_KEPT_RANKS:
        made.effects |= _trim_effects(keys, call, rule.scope, key, head_count(&keys.head, kind) - TRAITS[kind].summary)
    if made.effects:
        _record_dependency(keys, made)


cdef void _depend_on_source(
    Keyspace keys, const Call* call, uint64_t source, bint stores_last, int needs, uint64_t written, bint changed
) noexcept nogil:
    cdef KeyWalk walk = keys_begin(call.command, call.args, call.count)
    while keys_next(&walk) and stores_last:
        pass
    cdef uint64_t target = key_cell(walk.key)
    if target == source:
        return
    # A command that stores nothing counts as the earliest one, unless it follows a write of its source.
    if changed or written:
        keys.assumptions.put(Effect.LINK_TARGET, source, target)
        _record_dependency(keys, Deferred(source, source, effect_bit(Effect.EFFECT_ON_SOURCE), keys.clock.last, 0))
    if written and not changed:
        _record_dependency(keys, Deferred(target, target, effect_bit(Effect.EFFECT_ON_TARGET), written, 0))
    if not changed:
        # An empty result leaves no record to compete, so a transaction that then adds to the target needs the source.
        defer_dependency(Deferred(source, source, 0, 0, 0))
        defer_dependency(Deferred(target, source, effect_bit(Effect.EFFECT_ADD), 0, StepFlag.STEP_FILLED))
    _depend_if_filled(source, needs)
    # Later writes of the target are no part of the replacement, even after a delete.
    mark_step(walk.key, StepFlag.STEP_READ)


cdef double _score_bound(Slice text) noexcept nogil:
    cdef double score = 0.0
    cdef size_t skipped = text.size != 0 and text.data[0] == c'('
    read_double(slice_of(text.data + skipped, text.size - skipped), &score)
    return score


cdef uint64_t _limit_scores(Keyspace keys, uint64_t key, double low, double high) noexcept nogil:
    keys.assumptions.put(Effect.LIMIT_LOW, key, score_bits(low))
    keys.assumptions.put(Effect.LIMIT_HIGH, key, score_bits(high))
    return effect_bit(Effect.EFFECT_IN_RANGE)


cdef uint64_t _trim_effects(Keyspace keys, const Call* call, int scope, uint64_t key, uint64_t left) noexcept nogil:
    """What a trim depends on that has `left` elements: their number if it is a cap, else the end that it takes from."""
    cdef int64_t start = 0, stop = 0, cap = 0
    cdef size_t at = 2
    if scope == OF_MAXLEN:
        while at + 2 < call.count and not is_word(call.args[at], b"MAXLEN"):
            at += 1
        # An approximate cap is not an integer.
        if not parse_integer(call.args[at + 1 + (at + 2 < call.count and is_word(call.args[at + 1], b"="))], &cap):
            return 0
    elif not (parse_integer(call.args[2], &start) and parse_integer(call.args[3], &stop)):
        return 0
    elif scope == OF_REMOVED_RANKS:
        cap = -(stop + 1) if start == 0 and stop < 0 else start if stop == -1 else 0
    elif start == 0 and stop >= 0:
        cap = stop + (stop < INT64_MAX)
    elif stop == -1 and start < 0:
        cap = -(start + 1) + (start > INT64_MIN)
    elif stop == -1 or start == 0:
        _depend_if_filled(key, StepFlag.STEP_FILLED)    # it may take what the transaction has pushed
        return effect_bit(Effect.EFFECT_HEAD if start else Effect.EFFECT_TAIL) | effect_bit(Effect.EFFECT_REMOVE)
    if cap <= 0:
        return effect_bit(Effect.EFFECT_ADD) | effect_bit(Effect.EFFECT_REMOVE)
    # A full key may also have been trimmed by more than a concurrent removal would have left.
    keys.assumptions.put(Effect.LIMIT_SIZE, key, 0 if left >= <uint64_t>cap else <uint64_t>cap)
    return effect_bit(Effect.EFFECT_OVER_CAP)
