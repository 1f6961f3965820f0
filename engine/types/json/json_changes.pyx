"""The values that a change has edited in a JSON document; see json_changes.pxd."""

from libc.stdint cimport INT64_MAX, int64_t

from everwrite.crdt.change cimport ELEMENT_WRITE, PART_ELEMENT, Change, Part, part_next
from everwrite.crdt.state cimport KIND_JSON, ElementDot, head_count
from everwrite.keys.keyspace cimport Keyspace
from everwrite.types.json.json_format cimport JSON_OBJECT, json_is_trace
from everwrite.types.json.json_view cimport JSON_OVERHEAD_MAX, JsonNode, JsonView, json_steps_of
from everwrite.util.arguments cimport slice_bytes
from everwrite.util.coding cimport Reader, reader_of

from everwrite.errors import TooLargeError
from everwrite.types.json.json_text import dump_json


cdef JsonView _loaded_view(Keyspace keys):
    cdef JsonView view = JsonView.__new__(JsonView)
    view.keys = keys
    return view


cdef bytes document_text(Keyspace keys, int64_t bytes_max):
    cdef JsonView view = _loaded_view(keys)
    # A value and its separator take two bytes at least.
    if <int64_t>head_count(&keys.head, KIND_JSON) > bytes_max // 2 + 1:
        return None
    view.bytes_left = min(bytes_max, INT64_MAX - JSON_OVERHEAD_MAX) + JSON_OVERHEAD_MAX
    try:
        text = dump_json(view.read(view.load_root()))
    except TooLargeError:
        return None
    return text if len(text) <= bytes_max else None


cdef dict json_edited_values(Keyspace keys, const Change* change):
    cdef JsonView view = _loaded_view(keys)
    cdef JsonNode root = view.load_root(), node = None
    cdef Reader r
    cdef Part part
    cdef dict texts = {}
    cdef bint shows, writes
    if not _is_written_object(view, root):
        return None
    # Writes first: a written value stands for the removals below it, which precede it in the change.
    for writes in (True, False):
        r = reader_of(change.parts)
        while part_next(&r, &part) == 1:
            if part.tag != PART_ELEMENT or part.kind != KIND_JSON or (part.flags & ELEMENT_WRITE != 0) != writes:
                continue
            if writes and json_is_trace(part.value) or node is not None and node.encloses(part.name):
                continue
            node, pointer, shows = root, b"", True
            for step in json_steps_of(slice_bytes(part.name)):
                if step[0] != JSON_OBJECT:
                    break
                node = node.below(step)
                pointer += b"/" + step[1:].replace(b"~", b"~0").replace(b"/", b"~1")
                shows = view.load(node) is not None
                if not (shows and _is_written_object(view, node)):
                    break
            if node is root:
                return None
            if pointer not in texts:
                texts[pointer] = dump_json(view.read(node)) if shows else None
    return texts


cdef bint _is_written_object(JsonView view, JsonNode node) noexcept:
    """Of the node that was loaded last."""
    cdef const ElementDot* write = view.winner(node.hidden)
    return node.container == JSON_OBJECT and write != NULL and not json_is_trace(write.value)
