"""Editing a JSON document; see json_edits.pxd."""

cimport cython
from libc.math cimport isfinite
from libc.stdint cimport INT64_MAX, int64_t, uint8_t, uint64_t

from everwrite.crdt.change cimport ELEMENT_WRITE, REGISTER_TOMBSTONE, put_register
from everwrite.crdt.clock cimport Dot, vector_covers
from everwrite.crdt.positions cimport Place, place_at_end, place_between, place_name
from everwrite.crdt.state cimport (
    DECIMAL_ROW, KIND_JSON, KIND_NONE, MAX_KEY, Element, ElementDot, Row, element_clear, element_live, head_count,
    register_deadline, rows_find,
)
from everwrite.keys.changes.change_log cimport GROUP_BYTES_LIMIT
from everwrite.keys.delete_wins cimport may_yield
from everwrite.keys.deltas cimport (
    delta_begin, delta_begin_total, delta_end, put_element, put_element_total, put_removals, put_tombstone,
    remove_last_elements, restart_of,
)
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.walk cimport Walk, walk_free
from everwrite.types.json.json_format cimport (
    JSON_ARRAY, JSON_BITMAP_BYTES, JSON_DEPTH_MAX, JSON_MASK, JSON_OBJECT, JSON_RUN_ITEMS, JSON_RUN_PATH_MAX,
    JSON_TEXT_MAX, JSON_VALUES_MAX, json_has_bit, json_is_trace, json_order_of, json_step_valid, json_tag_of,
    json_text_of,
)
from everwrite.types.json.json_runs cimport (
    RunMask, json_add_mask, json_masks_of, json_run_name, json_run_write, json_runs_for,
)
from everwrite.types.json.json_view cimport (
    JsonNode, JsonView, json_counted, json_has_dot, json_root_node, json_sliced,
)
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Slice, buffer_slice, empty_slice, slice_of, store_varint

from everwrite import errors
from everwrite.crdt.positions import renumbering
from everwrite.errors import JsonError, TooLargeError
from everwrite.types.json.json_text import dump_json, fraction_type, parse_json
from everwrite.types.json.json_view import JSON_UNIT

__all__ = ["JsonDocument", "checked_number"]

# An increment that the counter's 17 decimals would distort by more than this part of it is a write instead.
cdef double JSON_INCREMENT_ERROR_MAX = 1e-9


cdef inline bytes _json_write(uint64_t order, bytes text):
    cdef uint8_t prefix[10]
    return <bytes>(<char*>prefix)[: store_varint(prefix, order)] + text


cdef bytes _scalar_text(value):
    """Raises TypeError for what JSON does not have, and `JsonError` for a number out of range."""
    if isinstance(value, int) and not -0x8000000000000000 <= value <= 0xFFFFFFFFFFFFFFFF:
        value = float(value) if value.bit_length() < 1024 else float("inf")
    if isinstance(value, float):
        if not isfinite(value):
            raise JsonError("invalid JSON: a number is out of range")
        value = float(value)
    elif value is not None and not isinstance(value, (str, int)):
        raise TypeError(f"JSON has no {type(value).__name__}: use dict, list, str, int, float, bool or None")
    cdef bytes text = dump_json(value)
    if len(text) > JSON_TEXT_MAX:
        raise TooLargeError(f"a JSON string may have {JSON_TEXT_MAX >> 20} MiB")
    return text


cdef bytes _member_step(key):
    if not isinstance(key, str):
        raise TypeError(f"the names in a JSON object are str, not {type(key).__name__}")
    try:
        return b"{" + key.encode()
    except UnicodeEncodeError:
        raise JsonError("invalid JSON: a name is not valid Unicode") from None


cdef inline Slice _position_in(JsonNode item) noexcept:
    return empty_slice() if item is None else slice_of(<char*>item.step + 1, len(item.step) - 1)


cdef inline bint _is_replaceable(Keyspace keys, Dot dot) noexcept:
    """Removing a trace or mask that a replica may lack would fail the guard there, and make it pull the document."""
    return dot.origin == keys.own_origin or vector_covers(keys.background(), dot.origin, dot.timestamp)


@cython.final
cdef class JsonDocument(JsonView):
    """Reads and edits one document.

    An edit takes nodes that no earlier edit has removed or replaced. It raises `TooLargeError` beyond the limits of a
    document, and `TypeError` or `JsonError` for a value that JSON does not have; it has then changed nothing.
    """

    # ---- parts of a change ----

    cdef int begin_edit(self, JsonNode parent, bint anew=False) except -1:
        """Begin a change below `parent`, or with None of the root; `anew` as for `delta_begin_total`."""
        cdef JsonNode node = parent
        if not self.writable:
            raise errors.LocalProtocolError("the document is open for reading only")
        while node is not None:
            if node.losers:
                # Resolve the conflict for good, so that items can be found by rank again.
                self.reload()
                self.check(delta_begin(self.keys))
                self.check(self.keys.load_element(KIND_JSON, bytes_slice(node.name)))
                self.put_removal(bytes_slice(node.name), node.losers)
                self.remove_below(node, node.losers)
                self.check(delta_end(self.keys))
                node.losers = b""
            node = node.parent
        self.reload()
        self.added = self.removed = 0
        self.masks = {}
        self.check(delta_begin_total(self.keys, anew))
        self.check(put_removals(self.keys, KIND_JSON))
        while parent is not None:
            self.put_trace(parent)
            parent = parent.parent
        return 0

    cdef int end_edit(self) except -1:
        cdef int64_t held = 0 if self.absent else head_count(&self.keys.head, KIND_JSON)
        if not self.restoring and self.added > self.removed and held + self.added - self.removed > JSON_VALUES_MAX:
            raise TooLargeError(f"a JSON document may have {JSON_VALUES_MAX} values")
        for name, bits in self.masks.items():
            _put_mask(self, name, bits)
        self.check(delta_end(self.keys))
        self.expired = self.absent = False
        return 0

    cdef int load_removed(self, JsonNode node) except -1:
        """Load an element whose writes the change removes. That puts an implied write into the change's guard."""
        return _mask_item(self, node, False) if self.load_writes(node.name) else 0

    cdef int put_trace(self, JsonNode node) except -1:
        cdef Element* element = &self.keys.element
        cdef ElementDot write
        cdef bytes trace = _json_write(node.order, b"{" if node.container == JSON_OBJECT else b"[")
        cdef size_t i, kept = 0
        self.check(self.keys.load_element(KIND_JSON, bytes_slice(node.name)))
        for i in range(element.size):
            write = element.dots[i]
            if json_is_trace(write.value) and _is_replaceable(self.keys, write.dot):
                element.dots[kept] = write
                kept += 1
        element.size, element.row_count = kept, 0
        return self.check(
            put_element(self.keys, KIND_JSON, bytes_slice(node.name), ELEMENT_WRITE, bytes_slice(trace), 0, True)
        )

    cdef int put_removal(self, Slice name, bytes dots) except -1:
        """Remove the loaded element, or only its writes with these `dots`."""
        cdef Element* element = &self.keys.element
        cdef size_t i, kept = 0
        if dots is not None:
            for i in range(element.size):
                if json_has_dot(dots, &element.dots[i]):
                    element.dots[kept] = element.dots[i]
                    kept += 1
            element.size, element.row_count = kept, 0
        if element.size or element.row_count:
            self.removed += 1
            self.check(put_element(self.keys, KIND_JSON, name, 0, empty_slice(), 0, True))
        return 0

    cdef int remove_below(self, JsonNode node, bytes dots) except -1:
        """`put_removal` for every element below a node, also for those that do not show."""
        cdef Walk walk
        cdef Slice rest
        cdef bytes prefix
        cdef bint found
        cdef int depth
        for depth in range(node.depth + 1, JSON_DEPTH_MAX + 1):
            prefix, found = bytes([depth]) + node.path, False
            try:
                self.open_walk(&walk, prefix)
                while self.next_live(&walk, &rest):
                    found = True
                    self.put_removal(slice_of(rest.data - len(prefix), rest.size + len(prefix)), dots)
            finally:
                walk_free(&walk, self.keys.lsm)
            if not found:
                break
        return 0

    cdef int put_value(self, int depth, bytes path, bytes step, uint64_t order, value) except -1:
        """Write a value and all below it, in place of the loaded element. `path` is that of its parent."""
        cdef uint8_t first = <uint8_t>depth
        cdef bytes name = <bytes>(<char*>&first)[:1] + path + step
        cdef bint is_object = isinstance(value, dict), is_array = isinstance(value, (list, tuple))
        cdef bytes write = _json_write(order, b"{}" if is_object else b"[]" if is_array else _scalar_text(value))
        cdef Place place
        cdef uint64_t index = 0
        self.added += 1
        if self.added > JSON_VALUES_MAX:
            raise TooLargeError(f"a JSON document may have {JSON_VALUES_MAX} values")
        if depth + (is_object or is_array) > JSON_DEPTH_MAX:
            raise TooLargeError(f"JSON may be nested {JSON_DEPTH_MAX} levels deep")
        if len(name) > MAX_KEY:
            raise TooLargeError(f"the names and array positions that lead to a JSON value may have {MAX_KEY} bytes")
        if self.keys.delta.size > GROUP_BYTES_LIMIT:
            raise TooLargeError(f"the values of a JSON write and their paths may have {GROUP_BYTES_LIMIT >> 20} MiB")
        self.check(put_element(self.keys, KIND_JSON, bytes_slice(name), ELEMENT_WRITE, bytes_slice(write), 0, True))
        element_clear(&self.keys.element)
        if depth and (is_object or is_array):
            path += json_sliced(step)
        if is_object:
            for key, member in value.items():
                self.put_value(depth + 1, path, _member_step(key), index, member)
                index += 1
        elif is_array:
            # New positions, or a concurrent edit of an old item would land on another one.
            self.check(place_between(empty_slice(), empty_slice(), self.keys.own_origin, self.keys.clock.last, &place))
            if self.keys.writes_json_runs and len(path) <= JSON_RUN_PATH_MAX and (runs := json_runs_for(value)):
                self.added += len(value)
                if self.added > JSON_VALUES_MAX:
                    raise TooLargeError(f"a JSON document may have {JSON_VALUES_MAX} values")
                return self.check(put_json_runs(self.keys, bytes([depth + 1]) + path, &place, runs))
            for item in value:
                self.put_value(depth + 1, path, _item_step(self, &place, index, len(value)), 0, item)
                index += 1
        return 0

    cdef int replace(self, JsonNode node, value, bint sets_root=False) except -1:
        """Write a node, which need not exist. `sets_root`: it is the root, and a client overwrites it."""
        self.begin_edit(node.parent)
        if node.parent is not None and not self.expired:
            self.remove_below(node, None)
            self.load_removed(node)
            self.removed += element_live(&self.keys.element)
        else:
            self.removed = 0 if self.expired else head_count(&self.keys.head, KIND_JSON)
            if self.removed or sets_root:
                # One clear removes the old elements, however many they are.
                self.check(delta_begin(self.keys))
                self.check(put_root_removals(self.keys) if sets_root else put_removals(self.keys, KIND_NONE))
            element_clear(&self.keys.element)
        self.put_value(node.depth, b"" if node.parent is None else node.parent.path, node.step, node.order, value)
        return self.end_edit()

    # ---- for Python ----

    def set(self, JsonNode node, value):
        """Replace the value of a node; None stands for the root, and creates the key if necessary."""
        self.replace(json_root_node() if node is None else node, value, node is None or node.parent is None)

    def add(self, JsonNode node not None, key, value):
        """Add a member that an object does not have."""
        if node.container != JSON_OBJECT:
            raise errors.LocalProtocolError("only an object has members")
        self.reload()
        self.replace(_new_child(self, node, _member_step(key)), value)

    def fill(self, JsonNode node not None, members):
        """Give an empty object its members, by one change."""
        self.begin_edit(node)
        element_clear(&self.keys.element)
        for index, (key, value) in enumerate(members.items()):
            self.put_value(node.depth + 1, node.path, _member_step(key), index, value)
        self.end_edit()

    def insert(self, JsonNode node not None, JsonNode left, JsonNode right, values):
        """Insert a sequence of values into an array, between adjacent items; None stands for the array's end there."""
        cdef Slice before = _position_in(left), behind = _position_in(right)
        cdef Place place
        cdef uint64_t index = 0
        if node.container != JSON_ARRAY:
            raise errors.LocalProtocolError("only an array has items")
        self.begin_edit(node)
        cdef uint64_t origin = self.keys.own_origin, now = self.keys.clock.last
        if right is None:
            self.check(place_at_end(before, False, origin, now, &place))
        elif left is None:
            self.check(place_at_end(behind, True, origin, now, &place))
        else:
            self.check(place_between(before, behind, origin, now, &place))
        # Half of the room for names is left to the values inside the items.
        if 2 * place.path.size + len(node.path) > MAX_KEY:
            if moves := _renumber_array(self, node, slice_bytes(place.path), slice_bytes(before)):
                return self.insert(node, _moved_item(left, moves), _moved_item(right, moves), values)
        element_clear(&self.keys.element)
        for value in values:
            self.put_value(node.depth + 1, node.path, _item_step(self, &place, index, len(values)), 0, value)
            index += 1
        self.end_edit()

    def remove(self, nodes, bint emptied=False):
        """Remove nodes, none of which lies below another, as one change. The root deletes the key, unless `emptied`."""
        cdef JsonNode node
        if not nodes:
            return
        self.begin_edit(None)
        for node in nodes:
            if node.parent is None:
                self.check(remove_last_elements(self.keys) if emptied else put_tombstone(self.keys))
                self.absent = True
                return
            self.load_removed(node)
            self.put_removal(bytes_slice(node.name), None)
            self.remove_below(node, None)
        self.end_edit()

    def increment(self, JsonNode node not None, amount):
        """Add an int or a float to a number, and return the result. Concurrent increments add up.

        Raises `errors.OverflowError` if integers leave the signed 64-bit range, or floats the finite one.
        """
        cdef const ElementDot* write
        cdef const Row* row
        cdef Row own = Row(0, 0, 0, 0, 0, 0, 0, 0, 0, 0, False)
        self.reload()
        cdef bint masks = self.load_writes(node.name)
        cdef Dot run = self.implied_dot
        write = self.winner(b"" if node.parent is None else node.parent.hidden)
        base = None if write == NULL else slice_bytes(json_text_of(write.value))
        exact, shown = json_counted(&self.keys.element, base)
        result = checked_number(shown + amount)
        # An increment of a number that the open transaction has written must lose together with that write.
        if write != NULL and self.keys.atomic and write.dot.origin == self.keys.own_origin:
            if write.dot.timestamp > self.keys.counts.timestamp:
                self.replace(node, result)
                return result
        row = rows_find(self.keys.element.rows, self.keys.element.row_count, self.keys.own_origin)
        cdef int anew = restart_of(self.keys, row, self.keys.element.rows + self.keys.element.row_count)
        cdef bint decimal = type(result) is float
        if row != NULL and not anew:
            own, masks = row[0], False      # this origin's first increment has marked the item
        # As for INCRBYFLOAT, the change records the decimal difference, so one region gets the results of doubles.
        difference = (fraction_type()(repr(result)) - exact) * JSON_UNIT if decimal else amount * JSON_UNIT
        units = round(difference)
        live = <int64_t>(<uint64_t>own.total - <uint64_t>own.floor_total)
        whole, fraction = divmod(live * JSON_UNIT + (own.fraction & ~DECIMAL_ROW) + units, JSON_UNIT)
        if whole.bit_length() > 63 or abs(units - difference) / JSON_UNIT > abs(amount) * JSON_INCREMENT_ERROR_MAX:
            self.replace(node, result)
            return result
        self.begin_edit(node.parent, anew)
        own.total = <int64_t>(<uint64_t>own.floor_total + <uint64_t><int64_t>whole)
        own.fraction = <uint64_t>fraction | DECIMAL_ROW if decimal or own.fraction else 0
        self.check(put_element_total(
            self.keys, KIND_JSON, bytes_slice(node.name), own.total, anew, 0, own.fraction, &run if masks else NULL
        ))
        if masks:
            _mask_item(self, node, True)
        self.end_edit()
        return float(exact + fraction_type()(units, JSON_UNIT)) if decimal and units != difference else result


def checked_number(result):
    """The result of arithmetic on a document's number. Raises `errors.OverflowError` if it is out of range."""
    if isfinite(result) if type(result) is float else -0x8000000000000000 <= result <= 0x7FFFFFFFFFFFFFFF:
        return result
    raise errors.OverflowError("the result is not a finite number or a signed 64-bit integer")


cdef bytes _item_step(JsonDocument document, const Place* place, uint64_t index, uint64_t count):
    document.check(place_name(place, index, count, &document.keys.encoded))
    return b"[" + slice_bytes(buffer_slice(&document.keys.encoded))


cdef int put_root_removals(Keyspace keys) noexcept nogil:
    cdef bint replaces = not keys.expired and head_count(&keys.head, KIND_JSON) != 0
    cdef int status = put_removals(keys, KIND_NONE if replaces else KIND_JSON)
    # A tombstone defeats the ordered edits that this store has not seen. It would also end a TTL from release 0.6.
    if keys.yields or not may_yield(keys) or (replaces and register_deadline(&keys.head)):
        return status
    return status or put_register(&keys.delta, REGISTER_TOMBSTONE, keys.head.dot, empty_slice())


cdef int put_json_runs(Keyspace keys, bytes prefix, const Place* place, list runs) except? -1:
    cdef uint64_t index = 0
    cdef bytes name, run
    cdef int status = 0
    for run in runs:
        status = status or place_name(place, index, index + 1, &keys.encoded)
        name = prefix + b"#" + slice_bytes(buffer_slice(&keys.encoded))
        status = status or put_element(keys, KIND_JSON, bytes_slice(name), ELEMENT_WRITE, bytes_slice(run), 0, False)
        index += JSON_RUN_ITEMS
    return status


cdef int _mask_item(JsonDocument document, JsonNode item, bint counted) except -1:
    """Have the change mark an item of a run as removed, or as `counted`."""
    cdef int offset = document.check(json_run_name(bytes_slice(item.name), &document.keys.encoded)) - 1
    bits = document.masks.setdefault(slice_bytes(buffer_slice(&document.keys.encoded)), bytearray(sizeof(RunMask)))
    bits[counted * JSON_BITMAP_BYTES + offset // 8] |= 1 << offset % 8
    return 0


cdef int _put_mask(JsonDocument document, bytes name, bytearray bits) except -1:
    """Add bits to this origin's mask of a run, or remove the run with its last item."""
    cdef Keyspace keys = document.keys
    cdef RunMask* own = <RunMask*><char*>bits
    cdef ElementDot write
    cdef size_t i, kept = 0
    document.check(keys.load_element(KIND_JSON, bytes_slice(name)))
    cdef const ElementDot* run = json_run_write(&keys.element)
    if run == NULL:
        return 0    # it was a loser, which `begin_edit` has removed
    cdef RunMask seen = json_masks_of(&keys.element)
    for i in range(min(json_order_of(run.value), <size_t>JSON_RUN_ITEMS)):
        if not (json_has_bit(seen.removed, i) or json_has_bit(own.removed, i)):
            break
    else:
        return document.put_removal(bytes_slice(name), None)
    for i in range(keys.element.size):
        write = keys.element.dots[i]
        if json_tag_of(write.value) == JSON_MASK and _is_replaceable(keys, write.dot):
            json_add_mask(own, write.value)
            keys.element.dots[kept] = write
            kept += 1
    keys.element.size = kept
    cdef bytes mask = _json_write(0, b"!" + bytes(bits))
    return document.check(put_element(keys, KIND_JSON, bytes_slice(name), ELEMENT_WRITE, bytes_slice(mask), 0, True))


cdef dict _renumber_array(JsonDocument document, JsonNode array, bytes path, bytes left):
    """Use the begun change to shorten the positions around a place; see `renumbering`. Without moves it stays open."""
    cdef JsonNode item
    items = {item.step[1:]: item for item in document.load_children(array, INT64_MAX, False)}

    def items_under(prefix):
        for position in items:
            if position.startswith(prefix):
                text = dump_json(document.read(items[position]))
                elements = 1 + sum(map(text.count, b",[{"))     # at most
                yield position, len(text) + elements * (2 * len(array.path) + len(position) + len(prefix))

    moves = renumbering(path, left, items_under)
    for old, new in moves.items():
        item = items[old]
        document.check(document.keys.load_element(KIND_JSON, bytes_slice(item.name)))
        document.put_removal(bytes_slice(item.name), None)
        document.remove_below(item, None)
        _put_copy(document, item, array.below(b"[" + new))
    if moves:
        document.end_edit()
    return moves


cdef int _put_copy(JsonDocument document, JsonNode source, JsonNode target) except -1:
    """Nested items keep their positions, by which a concurrent edit of them is found again."""
    cdef JsonNode child
    text = dump_json(document.read(source)) if not source.container else b"{}"
    cdef bytes write = _json_write(source.order, b"[]" if source.container == JSON_ARRAY else text)
    document.check(
        put_element(document.keys, KIND_JSON, bytes_slice(target.name), ELEMENT_WRITE, bytes_slice(write), 0, False)
    )
    for child in document.load_children(source, INT64_MAX, False) if source.container else ():
        _put_copy(document, child, target.below(child.step))
    return 0


cdef JsonNode _moved_item(JsonNode item, dict moves):
    return item if item is None or item.step[1:] not in moves else item.parent.below(b"[" + moves[item.step[1:]])


cdef JsonNode _new_child(JsonDocument document, JsonNode parent, bytes step):
    cdef JsonNode child = parent.below(step)
    # The clock is past every update that the store has seen, so the member comes last.
    child.order = document.keys.clock.last + 1 if parent.container == JSON_OBJECT else 0
    return child


cdef int _append_part(JsonDocument document, list steps, int64_t before, children) except -1:
    """Add children to the container at `steps` (names and indexes), which earlier parts have given `before` of them."""
    cdef JsonNode node = document.root
    for step in steps:
        if node is not None:
            node = document.item(node, step) if type(step) is int else document.member(node, step)
    if node is None or type(children) is not {JSON_OBJECT: dict, JSON_ARRAY: list}.get(node.container):
        raise JsonError("the container of a part does not exist")
    cdef int64_t length = document.length(node)
    if length < before:
        raise JsonError("an earlier part is missing")
    document.restoring = True
    if node.container == JSON_OBJECT:
        for name, member in children.items():
            if document.member(node, name) is None:
                document.add(node, name, member)
    elif children and length < before + len(children):
        document.insert(node, document.item(node, -1), None, children)
    return 0


cdef list _location_steps(list found):
    steps = [b"[" + bytes.fromhex(each["position"]) if type(each) is dict else _member_step(each) for each in found]
    for step in steps:
        if not json_step_valid(bytes_slice(step)):
            raise JsonError("a location has an invalid position")
    return steps


cdef int op_json_write(Keyspace keys, Slice key, Slice location, Slice text) noexcept with gil:
    cdef JsonDocument document = JsonDocument.__new__(JsonDocument)
    cdef JsonNode node
    cdef bytes step
    cdef bint found
    document.writable = True
    try:
        steps, value = parse_json(slice_bytes(location)), parse_json(slice_bytes(text), any_size=True)
        if type(steps) is not list or len(steps) > JSON_DEPTH_MAX:
            raise JsonError("a location is an array of steps")
        document.keys, document.key = keys, slice_bytes(key)
        document.absent = document.check(keys.begin(key)) != KIND_JSON
        document.expired = keys.expired
        last = steps[len(steps) - 1] if steps else None
        if type(last) is dict and "append" in last:
            steps.pop()
            _append_part(document, steps, last["append"], value)
            return 1
        node = json_root_node()
        found = not document.absent and document.load(node) is not None
        for step in _location_steps(steps):
            if found and node.container != step[0]:
                document.replace(node, {} if step[0] == JSON_OBJECT else [])
                document.reload()
                found = False
            node.container = step[0]
            node = _new_child(document, node, step)
            found = found and document.load(node) is not None
        document.replace(node, value)
    except Exception as error:
        return document.status_of(error)
    return 1
