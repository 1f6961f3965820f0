"""Conflicts within a JSON document; see json_conflicts.pxd."""

from libc.stdint cimport uint8_t

from everwrite.crdt.change cimport ELEMENT_WRITE, PART_ELEMENT, Change, Part, part_next
from everwrite.crdt.clock cimport Dot, dot_compare, get_dot
from everwrite.crdt.state cimport KIND_JSON, Element, ElementDot, Replacement
from everwrite.keys.conflicts cimport CONTENT_BYTES_MAX, RULE_LWW, Written, note_part
from everwrite.keys.keyspace cimport Keyspace
from everwrite.types.json.json_format cimport json_container_of, json_is_run, json_is_trace
from everwrite.types.json.json_view cimport JsonNode, JsonView, json_has_dot, json_root_node, json_sliced, json_steps_of
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport (
    Buffer, Reader, buffer_slice, empty_slice, get_slice, put_bytes, put_slice, put_u64, reader_left, reader_of,
)
from everwrite.util.status cimport Status

from everwrite.errors import JsonError, TooLargeError
from everwrite.types.json.json_text import dump_json
from everwrite.types.json.json_view import location_of


cdef const ElementDot* _write_with(const Element* element, Dot dot) noexcept nogil:
    cdef size_t i
    for i in range(element.size):
        if dot_compare(element.dots[i].dot, dot) == 0:
            return &element.dots[i]
    return NULL


cdef inline bint _loses_to(const ElementDot* write, const ElementDot* winner) noexcept nogil:
    """A trace loses, with the edits below it, only if the winner is no container of its type."""
    return write != winner and not (
        json_is_trace(write.value) and json_container_of(write.value) == json_container_of(winner.value)
    )


cdef int mark_json_losers(Keyspace keys) noexcept nogil:
    cdef const ElementDot* winner = &keys.element.dots[0]
    cdef const ElementDot* write
    cdef size_t i
    cdef int failed = 0
    if json_is_run(keys.name):
        return Status.OK
    for i in range(1, keys.element.size):
        if json_is_trace(winner.value) or not json_is_trace(keys.element.dots[i].value):
            winner = &keys.element.dots[i]
    for i in range(keys.element.size):
        write = &keys.element.dots[i]
        if _loses_to(write, winner) and (
            _write_with(&keys.their_element, write.dot) != NULL or _write_with(&keys.their_element, winner.dot) != NULL
        ):
            keys.notes.losers_kind = KIND_JSON
            failed |= put_slice(&keys.notes.losers, keys.name)
            failed |= put_u64(&keys.notes.losers, write.dot.origin)
            failed |= put_u64(&keys.notes.losers, write.dot.timestamp)
    return Status.ERR_MEMORY if failed else Status.OK


cdef int note_json_losers(Keyspace keys, const Change* change) noexcept with gil:
    cdef JsonView view = JsonView.__new__(JsonView)
    cdef Reader r = reader_of(buffer_slice(&keys.notes.losers))
    cdef Dot dot
    view.keys = keys
    keys.notes.losers.size = 0
    try:
        while reader_left(&r):
            name = slice_bytes(get_slice(&r))
            dot = get_dot(&r)
            _note_json_loser(view, change, name, dot)
    except JsonError:
        pass    # a peer's malformed number must not stop replication
    except Exception as error:
        return view.status_of(error)
    return Status.OK


cdef int _note_json_loser(JsonView view, const Change* change, bytes name, Dot dot) except -1:
    cdef JsonNode node = json_root_node()
    cdef ElementDot lost
    cdef bytes step
    lost.dot = dot
    for step in json_steps_of(name):
        if view.load(node) is None or node.container != step[0] or json_has_dot(node.hidden, &lost):
            return 0
        node = node.below(step)
    view.check(view.keys.load_element(KIND_JSON, bytes_slice(name)))
    cdef const ElementDot* winner = view.winner(node.hidden)
    cdef const ElementDot* write = _write_with(&view.keys.element, dot)
    if write == NULL or winner == NULL or not _loses_to(write, winner):
        return 0
    view.keys.conflicts_lww += 1
    if not view.keys.notes.wanted:
        return 0
    cdef Dot newest = winner.dot
    cdef uint8_t traced = json_container_of(write.value) if json_is_trace(write.value) else 0
    view.resolve(node)
    cdef bytes shown = node.text or (b"{...}" if node.container == JSON_OBJECT else b"[...]")
    # Noting the whole container for each edit that arrives would be quadratic.
    cdef bint arrives = traced and dot_compare(dot, change.dot) == 0
    cdef JsonView reader = _bounded_view(view.keys)
    cdef bytes content = _edits_in(reader, change) if arrives else _lost_content(reader, node, dot, traced)
    if content == b"":
        return 0    # such as the repair of an expiry that restores traces alone
    cdef Written won = Written(newest, False, bytes_slice(shown))
    cdef Written loser = Written(dot, False, empty_slice() if content is None else bytes_slice(content))
    return view.check(note_part(view.keys, RULE_LWW, KIND_JSON, &won, &loser))


cdef JsonView _bounded_view(Keyspace keys):
    """A view that gives up on a value that is far too large for a note."""
    cdef JsonView view = JsonView.__new__(JsonView)
    view.keys, view.bytes_left = keys, 64 * CONTENT_BYTES_MAX
    return view


cdef bytes _lost_content(JsonView view, JsonNode shown, Dot dot, uint8_t traced):
    """The location and text of what an update wrote at a node, or of the `traced` container; None if too large."""
    cdef JsonNode node = json_root_node() if shown.parent is None else shown.parent.below(shown.step)
    try:
        if traced:
            node.container = traced
        else:
            view.only = Replacement(dot, dot.timestamp - 1)
            view.load(node)
        text = dump_json(view.read(node))
    except TooLargeError:
        return None
    return json_sliced(location_of(node.name)) + json_sliced(text) if len(text) <= CONTENT_BYTES_MAX else None


cdef bytes _edits_in(JsonView view, const Change* change):
    """As `put_json_edits`; None if they are too large."""
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    cdef JsonNode node = None
    cdef bytearray content = bytearray()
    while part_next(&r, &part) == 1:
        if part.tag != PART_ELEMENT or part.kind != KIND_JSON or not part.flags or json_is_run(part.name):
            continue
        if part.flags & ELEMENT_WRITE and json_is_trace(part.value) or node is not None and node.encloses(part.name):
            continue
        node = json_root_node()
        for step in json_steps_of(slice_bytes(part.name)):
            node = node.below(step)
        view.only = Replacement(change.dot if part.flags & ELEMENT_WRITE else Dot(0, 0), change.dot.timestamp - 1)
        try:
            if view.load(node) is not None:
                content += json_sliced(location_of(node.name)) + json_sliced(dump_json(view.read(node)))
        except (TooLargeError, JsonError):
            return None
        if len(content) > CONTENT_BYTES_MAX:
            return None
    return bytes(content)


cdef int put_json_edits(Keyspace keys, const Change* change, Buffer* into) noexcept with gil:
    cdef JsonView view = _bounded_view(keys)
    try:
        content = _edits_in(view, change)
    except Exception as error:
        return view.status_of(error)
    if content is None:
        return 0
    return Status.ERR_MEMORY if put_bytes(into, <char*>content, len(content)) else 1
