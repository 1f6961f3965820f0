"""Reading a JSON document; see json_view.pxd."""

cimport cython
from libc.stdint cimport INT64_MAX, int64_t, uint8_t, uint64_t
from libc.string cimport memcmp

from everwrite.crdt.clock cimport Dot, vector_covers
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.state cimport (
    KIND_JSON, SPACE_USER, Element, ElementDot, Replacement, Row, element_add_dot, element_has_increments,
    element_live, head_count, head_kind, row_fraction, row_live,
)
from everwrite.crdt.visibility cimport live_elements_view
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.ranks cimport rank_find, rank_of
from everwrite.keys.sizes cimport element_bytes
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.types.json.json_format cimport (
    JSON_ARRAY, JSON_DEPTH_MAX, JSON_OBJECT, JSON_RUN, JSON_RUN_ARRAY_MAX, json_container_of, json_is_trace,
    json_last_step, json_order_of, json_text_of,
)
from everwrite.types.json.json_runs cimport JsonRun, json_implied_write, json_run_of, json_run_write
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, get_slice, get_u8, put_bytes, put_slice, put_u8,
    reader_left, reader_of, slice_of, store_varint,
)
from everwrite.util.status cimport Status

from bisect import bisect_left

from everwrite.errors import ClosedError, JsonError, TooLargeError
from everwrite.types.json.json_text import decode_json, dump_json, fraction_type

__all__ = ["ROOT_LOCATION", "JsonNode", "JsonView", "location_of"]

ROOT_LOCATION = b"[]"
# Increments are counted in the units of fixed_point.pxd.
JSON_UNIT = 100_000_000_000_000_000

cdef enum:
    JSON_WALKED_MAX = 32        # children that are walked rather than found by rank
    JSON_ELEMENT_BYTES = 19     # what an element is charged beside its name and values
    JSON_WALK_STEPS = 4         # what opening a walk is charged


@cython.final
cdef class JsonNode:
    """A value of a document, as it was when it was found. `name` identifies it."""

    @property
    def type(self):
        """One of "object", "array", "string", "integer", "number", "boolean" and "null"."""
        if self.container:
            return "object" if self.container == JSON_OBJECT else "array"
        cdef char first = self.text[0]
        if first == c'"':
            return "string"
        if first == c't' or first == c'f':
            return "boolean"
        if first == c'n':
            return "null"
        return "number" if b"." in self.text or b"e" in self.text else "integer"

    @property
    def key(self):
        """Its name in its object."""
        return self.step[1:].decode("utf-8", "replace")

    cdef JsonNode below(self, bytes step):
        cdef JsonNode child = JsonNode.__new__(JsonNode)
        child.parent, child.depth, child.step = self, self.depth + 1, step
        child.name = _depth_byte(child.depth) + self.path + step
        child.path = self.path + json_sliced(step)
        child.losers, child.hidden = b"", self.hidden
        return child

    cdef bytes children_prefix(self):
        return _depth_byte(self.depth + 1) + self.path + _depth_byte(self.container)

    cdef bint encloses(self, Slice name) noexcept:
        cdef size_t size = len(self.path)
        return name.data[0] > self.depth and name.size > size and memcmp(name.data + 1, <char*>self.path, size) == 0


cdef JsonNode json_root_node():
    cdef JsonNode root = JsonNode.__new__(JsonNode)
    root.name = b"\0"
    root.step = root.path = root.losers = root.hidden = b""
    return root


cdef inline bytes _depth_byte(uint8_t value):
    return (<char*>&value)[:1]


cdef bytes json_sliced(bytes step):
    cdef uint8_t length[10]
    return <bytes>(<char*>length)[: store_varint(length, len(step))] + step


cdef list json_steps_of(bytes name):
    cdef Reader r = reader_of(bytes_slice(name))
    cdef int depth = get_u8(&r)
    steps = [slice_bytes(get_slice(&r)) for _ in range(depth - 1)]
    return [*steps, slice_bytes(slice_of(r.at, reader_left(&r)))] if depth else []


def location_of(bytes name not None):
    """Where an element lies, as a JSON array of member names and of items as {"position": hexadecimal}."""
    return dump_json([
        step[1:].decode("utf-8", "replace") if step[0] == JSON_OBJECT else {"position": step[1:].hex()}
        for step in json_steps_of(name)
    ])


cdef bint json_has_dot(bytes dots, const ElementDot* write) noexcept:
    cdef size_t i
    for i in range(<size_t>len(dots) // sizeof(Dot)):
        if memcmp(<const char*>dots + i * sizeof(Dot), &write.dot, sizeof(Dot)) == 0:
            return True
    return False


cdef inline Slice _with_prefix(Slice rest, bytes prefix) noexcept:
    """The whole name of the element at which a walk stands."""
    return slice_of(rest.data - len(prefix), rest.size + len(prefix))


cdef inline bint _is_json_number(Slice text) noexcept:
    return text.size and (text.data[0] == c'-' or c'0' <= text.data[0] <= c'9')


cdef tuple json_counted(const Element* element, bytes text):
    cdef const Row* row
    cdef size_t i
    exact = 0 if text is None else decode_json(text)
    if type(exact) is float:
        exact = fraction_type()(repr(exact))
    for i in range(element.row_count):
        row = &element.rows[i]
        if row_live(row):
            exact += <int64_t>(<uint64_t>row.total - <uint64_t>row.floor_total)
            if row.fraction or row.floor_fraction:
                exact += fraction_type()(row_fraction(row), JSON_UNIT)
    return exact, exact if type(exact) is int and -0x8000000000000000 <= exact <= 0xFFFFFFFFFFFFFFFF else float(exact)


cdef bytes _json_scalar(const Element* element, const ElementDot* write):
    """The text that an element shows, unless `write`, its winner or NULL, is a container."""
    cdef bytes text = None if write == NULL else slice_bytes(json_text_of(write.value))
    if element.row_count and element_has_increments(element) and (text is None or _is_json_number(bytes_slice(text))):
        return dump_json(json_counted(element, text)[1])
    return text


cdef inline uint64_t _json_order(const ElementDot* write) noexcept:
    return <uint64_t>INT64_MAX if write == NULL else json_order_of(write.value)


cdef class JsonView:
    """Reads one document. Every method raises `TooLargeError` once the operation has exceeded its budget."""

    def __cinit__(self):
        self.steps_left = self.bytes_left = INT64_MAX
        buffer_init(&self.implied_value)

    def __dealloc__(self):
        buffer_free(&self.implied_value)

    cdef int check(self, int status) except? -1:
        if status < 0:
            self.failure = status
        return self.keys.errors.check(status)

    cdef int status_of(self, error) noexcept:
        if self.failure:
            return self.failure
        if isinstance(error, TooLargeError):
            return Status.ERR_TOO_LARGE
        return Status.ERR_MEMORY if isinstance(error, MemoryError) else Status.ERR_DECODE

    cdef int open(self, Keyspace keys, bytes key) except -1:
        self.keys, self.key = keys, key
        self.check(keys.begin_as(bytes_slice(key), KIND_JSON))
        self.expired, self.absent = keys.expired, keys.absent
        return 0

    cdef int reload(self) except -1:
        if self.keys is None:
            raise ClosedError("the document is closed")
        self.check(self.keys.load(SPACE_USER, bytes_slice(self.key)))
        self.keys.expired = self.expired
        self.keys.absent = self.expired or not head_kind(&self.keys.head)
        return 0

    cdef int charge(self, int64_t steps, int64_t size) except -1:
        self.steps_left -= steps
        self.bytes_left -= size
        if self.steps_left < 0 or self.bytes_left < 0:
            raise TooLargeError("the path visits or selects too much: narrow it")
        return 0

    # ---- elements ----

    cdef int open_walk(self, Walk* walk, bytes prefix, bint reverse=False) except -1:
        """Begin a walk along the elements whose names have a prefix; `walk_free` is due even after an error."""
        cdef bytes edge = prefix + b"\xff" if reverse else prefix
        self.check(self.keys.walk_elements(KIND_JSON, walk))
        walk.now_ms, walk.reverse = live_elements_view(KIND_JSON), reverse
        if put_bytes(&walk.prefix, <char*>prefix, len(prefix)) | put_bytes(&walk.edge, <char*>edge, len(edge)):
            raise MemoryError("out of memory")
        return self.charge(JSON_WALK_STEPS, len(prefix))

    cdef bint next_live(self, Walk* walk, Slice* rest) except -1:
        """Load the next live element; False at the end."""
        while self.check(walk_next(walk, self.keys.lsm, rest)):
            self.check(walk_element(walk, self.keys.lsm, &self.keys.element))
            if element_live(&self.keys.element):
                self.charge(1, element_bytes(&self.keys.element, rest[0]) + JSON_ELEMENT_BYTES)
                return True
        return False

    cdef bint imply(self, Slice name) except -1:
        """Add to the loaded element the write that a run implies for it. Returns whether there is one."""
        self.implied_value.size = 0
        self.check(put_u8(&self.implied_value, 0))
        if not self.check(json_implied_write(self.keys, name, &self.implied_dot, &self.implied_value)):
            return False
        self.check(element_add_dot(&self.keys.element, self.implied_dot, buffer_slice(&self.implied_value)))
        return True

    cdef bint load_writes(self, bytes name) except -1:
        """Load an element with its implied write. Returns whether it has one."""
        self.check(self.keys.load_element(KIND_JSON, bytes_slice(name)))
        return self.imply(bytes_slice(name))

    cdef JsonRun shown_run(self, Slice name, bytes hidden, bint counted):
        """As `json_run_of` the loaded element; None if that does not show."""
        cdef const ElementDot* write = json_run_write(&self.keys.element)
        if write == NULL or self.is_hidden(write, hidden):
            return None
        cdef JsonRun run = json_run_of(&self.keys.element, slice_bytes(json_last_step(name)), counted)
        cdef int64_t steps = min(<int64_t>JSON_STEPS_PER_VALUE * run.count, self.steps_spare)
        if self.runs_met is None:
            self.runs_met = set()
        if steps > 0 and slice_bytes(name) not in self.runs_met:
            self.runs_met.add(slice_bytes(name))
            self.steps_left += steps
            self.steps_spare -= steps
        return run

    cdef list load_runs(self, JsonNode array, bint counted):
        """The runs that a node shows, in order; `counted` as for `json_run_of`."""
        if array.container != JSON_ARRAY:
            return []
        cdef bytes prefix = _depth_byte(array.depth + 1) + array.path + b"#"
        cdef int64_t bytes_left = self.bytes_left
        cdef Walk walk
        cdef Slice rest
        runs = []
        try:
            self.open_walk(&walk, prefix)
            while self.next_live(&walk, &rest):
                if (run := self.shown_run(_with_prefix(rest, prefix), array.hidden, counted)) is not None:
                    runs.append(run)
        finally:
            walk_free(&walk, self.keys.lsm)
        self.bytes_left = bytes_left    # only the items that the caller takes are charged
        return runs

    cdef bint is_hidden(self, const ElementDot* write, bytes hidden) noexcept:
        return json_has_dot(hidden, write) or self.only.dot.timestamp and not (
            write.dot.origin == self.only.dot.origin
            and self.only.after < write.dot.timestamp <= self.only.dot.timestamp
        )

    cdef const ElementDot* winner(self, bytes hidden) noexcept:
        """The loaded element's newest write, else its newest trace, else NULL."""
        cdef const ElementDot* trace = NULL
        cdef const ElementDot* write
        cdef size_t i
        for i in range(self.keys.element.size, 0, -1):
            write = &self.keys.element.dots[i - 1]
            if self.is_hidden(write, hidden):
                continue
            if not json_is_trace(write.value):
                return write
            if trace == NULL:
                trace = write
        return trace

    cdef const ElementDot* shown_write(self, Slice name, bytes hidden) except? NULL:
        """As `winner`, with the implied write, which is older than any stored one."""
        cdef const ElementDot* write = self.winner(hidden)
        return self.winner(hidden) if (write == NULL or json_is_trace(write.value)) and self.imply(name) else write

    cdef bytes losers(self, const ElementDot* winner, bytes hidden):
        cdef const ElementDot* write
        cdef bytes dots = b""
        cdef size_t i
        for i in range(self.keys.element.size):
            write = &self.keys.element.dots[i]
            if write != winner and not json_is_trace(write.value) and not json_has_dot(hidden, write):
                dots += (<const char*>&write.dot)[: sizeof(Dot)]
        return dots

    cdef bint shows(self, const ElementDot* winner) noexcept:
        if self.only.dot.timestamp:
            self.keys.element.row_count = 0
        return winner != NULL or element_has_increments(&self.keys.element)

    cdef JsonNode resolve(self, JsonNode node):
        """Fill a new node from the loaded element; None if that does not show."""
        cdef const ElementDot* write = self.shown_write(bytes_slice(node.name), node.hidden)
        if not self.shows(write):
            return None
        node.order = _json_order(write)
        node.container = 0 if write == NULL else json_container_of(write.value)
        if node.container:
            node.losers = self.losers(write, node.hidden)
            node.hidden += node.losers
        else:
            node.text = _json_scalar(&self.keys.element, write)
            self.charge(0, len(node.text))
        return node

    cdef JsonNode load(self, JsonNode node):
        self.charge(1, len(node.name) + len(node.path))
        self.check(self.keys.load_element(KIND_JSON, bytes_slice(node.name)))
        return self.resolve(node)

    cdef JsonNode load_root(self):
        cdef JsonNode root = json_root_node()
        if self.load(root) is None:
            # For a moment, while the repairs of an expiry conflict arrive.
            root.container = JSON_OBJECT
        return root

    cdef list load_children(self, JsonNode node, Py_ssize_t limit, bint reverse, JsonNode first=None):
        """Up to `limit` children of a container in the order of their names; if not in `reverse`, from `first`."""
        cdef list children = self.load_stored(node, limit, reverse, first), runs = self.load_runs(node, True)
        cdef JsonNode child
        if not runs:
            return children
        cdef RunItems implied = RunItems(runs)
        cdef Py_ssize_t at, start = 0 if first is None else bisect_left(implied, first.step)
        if reverse:
            start = max(implied.size - limit, 0)
        by_step = {(<JsonNode>each).step: each for each in children}
        for at in range(start, start + min(limit, implied.size - start)):
            child = implied.node(node, at)
            self.charge(1, 2 * len(child.name) + len(child.text))
            by_step.setdefault(child.step, child)
        return [by_step[step] for step in sorted(by_step, reverse=reverse)[:limit]]

    cdef list load_stored(self, JsonNode node, Py_ssize_t limit, bint reverse, JsonNode first=None):
        """As `load_children`, but only those that have an element."""
        cdef bytes tag = _depth_byte(node.container), prefix = node.children_prefix()
        cdef Walk walk
        cdef Slice rest
        children = []
        try:
            self.open_walk(&walk, prefix, reverse)
            if first is not None and put_bytes(&walk.edge, <char*>first.step + 1, len(first.step) - 1):
                raise MemoryError("out of memory")
            while len(children) < limit and self.next_live(&walk, &rest):
                self.charge(0, 2 * len(prefix))     # a node has two copies of its path
                if (child := self.resolve(node.below(tag + slice_bytes(rest)))) is not None:
                    children.append(child)
        finally:
            walk_free(&walk, self.keys.lsm)
        return children

    cdef uint64_t rank(self, bytes name) except? 0:
        cdef uint64_t rank = 0
        self.check(rank_of(self.keys, KIND_JSON, bytes_slice(name), &rank))
        return rank

    cdef JsonNode stored_item(self, JsonNode node, int64_t index):
        """As `item`, among the items that have an element."""
        cdef int64_t passed = ~index if index < 0 else index
        cdef list items
        if <uint64_t>passed >= head_count(&self.keys.head, KIND_JSON):
            return None
        if node.hidden or passed < JSON_WALKED_MAX:
            items = self.load_stored(node, passed + 1, index < 0)
            return items[passed] if passed < len(items) else None
        cdef bytes prefix = node.children_prefix()
        index += <int64_t>self.rank(prefix + b"\xff" if index < 0 else prefix)
        self.charge(JSON_WALKED_MAX, 0)
        if index < 0 or not self.check(rank_find(self.keys, KIND_JSON, index)):
            return None
        cdef bytes name = slice_bytes(buffer_slice(&self.keys.order.place_found))
        return self.load(node.below(name[len(prefix) - 1 :])) if name.startswith(prefix) else None

    cdef object read(self, JsonNode node):
        if not node.container:
            self.charge(1, len(node.text))
            return decode_json(node.text)
        value = {} if node.container == JSON_OBJECT else []
        cdef dict parents = {b"": (value, node.hidden)}
        cdef int levels = 0
        while parents and node.depth + levels < JSON_DEPTH_MAX:
            parents = _read_level(self, _depth_byte(node.depth + levels + 1) + node.path, levels, parents)
            levels += 1
        return value

    # ---- for Python ----

    @property
    def root(self):
        """The root's node; None if the key does not exist."""
        self.reload()
        return None if self.absent else self.load_root()

    def spend(self, int64_t steps):
        """Charge work that the caller does to the operation's budget."""
        self.charge(steps, 0)

    def value(self, JsonNode node not None):
        """The value of a node, with everything below it."""
        self.reload()
        return self.read(node)

    def member(self, JsonNode node not None, str key not None):
        """A member of an object; None if there is none, or `node` is no object."""
        self.reload()
        if node.container != JSON_OBJECT:
            return None
        return self.load(node.below(b"{" + key.encode("utf-8", "surrogatepass")))

    def children(self, JsonNode node not None):
        """The members of an object in the order in which they were added, or the items of an array; else none."""
        self.reload()
        cdef list children = self.load_children(node, INT64_MAX, False) if node.container else []
        if node.container == JSON_OBJECT:
            children.sort(key=_node_order)
        return children

    def members(self, JsonNode node not None, str first not None, Py_ssize_t count):
        """Up to `count` members of an object in the order of their names, from the name `first` on."""
        self.reload()
        if node.container != JSON_OBJECT:
            return []
        return self.load_stored(node, count, False, node.below(b"{" + first.encode("utf-8", "surrogatepass")))

    def length(self, JsonNode node not None):
        """The number of children of a container."""
        self.reload()
        return ChildIndex(self, node, self.load_runs(node, False)).length()

    def is_longer(self, JsonNode node not None, int64_t count):
        """Whether a container has more than `count` children. Unlike `length`, it never builds the index of ranks."""
        self.reload()
        return len(self.load_children(node, count + 1, False)) > count

    def item(self, JsonNode node not None, int64_t index):
        """An item of an array, from the end if `index` is negative; None if there is none, or `node` is no array."""
        self.reload()
        if node.container != JSON_ARRAY:
            return None
        if runs := self.load_runs(node, False):
            return ChildIndex(self, node, runs).item(index)
        return self.stored_item(node, index)

    def items(self, JsonNode node not None, int64_t start, Py_ssize_t count):
        """Up to `count` adjacent items of an array."""
        first = self.item(node, start)
        return [] if first is None else self.load_children(node, count, False, first)


@cython.final
cdef class RunItems:
    """The selected items of an array's runs, as a sorted sequence of their steps."""

    cdef list runs
    cdef Py_ssize_t size

    def __init__(self, list runs not None):
        cdef JsonRun run
        self.runs = runs
        for run in runs:
            self.size += run.size

    def __len__(self):
        return self.size

    def __getitem__(self, Py_ssize_t at):
        cdef JsonRun run = self.locate(&at)
        return run.item_step(at)

    cdef JsonRun locate(self, Py_ssize_t* at):
        """The run of an item; *at becomes its index there."""
        cdef JsonRun run
        for run in self.runs:
            if 0 <= at[0] < run.size:
                return run
            at[0] -= run.size
        raise IndexError("no run has this item")

    cdef JsonNode node(self, JsonNode array, Py_ssize_t at):
        cdef JsonRun run = self.locate(&at)
        cdef JsonNode item = array.below(run.item_step(at))
        item.text = run.item_text(at)
        return item


@cython.final
cdef class ChildIndex:
    """Counts and finds a container's children: those with an element by rank, and the others by their runs' masks."""

    cdef JsonView view
    cdef JsonNode node
    cdef RunItems implied       # the items without an element
    cdef list listed            # the other children; None if they are found by rank

    def __init__(self, JsonView view not None, JsonNode node not None, list runs not None):
        self.view, self.node, self.implied = view, node, RunItems(runs)
        if node.hidden or _has_unmasked_item(view, node, self.implied):
            self.implied, self.listed = RunItems([]), view.load_children(node, INT64_MAX, False)
        elif len(first := view.load_stored(node, JSON_WALKED_MAX, False)) < JSON_WALKED_MAX:
            self.listed = first

    cdef int64_t length(self) except -1:
        if self.listed is not None:
            return self.implied.size + len(self.listed)
        cdef bytes prefix = self.node.children_prefix()
        return self.implied.size + self.view.rank(prefix + b"\xff") - self.view.rank(prefix)

    cdef JsonNode item(self, int64_t index):
        cdef int64_t middle, found, low = 0, high = self.implied.size, length = self.length()
        if index < 0:
            index += length
        if not 0 <= index < length:
            return None
        cdef int64_t before = self.view.rank(self.node.children_prefix()) if self.listed is None else 0
        steps = [(<JsonNode>each).step for each in self.listed or ()]
        # Search for the number of implied items before the index.
        low, high = max(low, index - (length - high)), min(high, index + 1)
        while low < high:
            middle = (low + high) // 2
            if self.listed is None:
                found = middle + self.view.rank(self.node.below(self.implied[middle]).name) - before
            else:
                found = middle + bisect_left(steps, self.implied[middle])
            if found == index:
                return self.view.load(self.node.below(self.implied[middle]))
            low, high = (middle + 1, high) if found < index else (low, middle)
        return self.view.stored_item(self.node, index - low) if self.listed is None else self.listed[index - low]


cdef bint _has_unmasked_item(JsonView view, JsonNode array, RunItems implied) except -1:
    """Whether an edit has arrived before the mask, or the removal of the run, that its author had seen."""
    cdef Keyspace keys = view.keys
    cdef JsonRun run
    cdef Walk walk
    cdef Slice rest
    cdef size_t i, _i
    for i in range(keys.head.size if implied.size else 0):
        if keys.head.rows[i].origin != keys.own_origin:
            if not vector_covers(keys.background(), keys.head.rows[i].origin, keys.head.rows[i].context):
                break
    else:
        return False    # only another origin's unstable edit can be ahead
    cdef bytes step = b"", last = implied[implied.size - 1]
    try:
        view.open_walk(&walk, array.children_prefix())
        for _i in range(JSON_RUN_ARRAY_MAX):
            if step >= last or not view.next_live(&walk, &rest):
                return False
            step = b"[" + slice_bytes(rest)
            for run in implied.runs:
                if run.selects(bytes_slice(step)):
                    return True
    finally:
        walk_free(&walk, keys.lsm)
    # So many items were inserted that it is cheaper to look up those of the runs.
    for i in range(implied.size):
        view.charge(1, 0)
        view.check(keys.load_element(KIND_JSON, bytes_slice(array.below(implied[i]).name)))
        if element_live(&keys.element):
            return True
    return False


def _node_order(JsonNode node):
    return node.order


cdef dict _read_level(JsonView view, bytes prefix, int steps, dict parents):
    """Fill containers with their children, whose names are `prefix`, `steps` steps as slices, and one more.

    `parents` and the result, for the next level, map those steps to the container and the dots hidden in it.
    """
    cdef const ElementDot* write
    cdef Walk walk
    cdef Reader r
    cdef Slice rest, name
    cdef JsonRun run
    cdef uint8_t tag = 0, container
    cdef bytes path = None, hidden = None
    cdef list members = [], runs = []
    cdef dict found = {}
    cdef int _i
    parent = None
    try:
        view.open_walk(&walk, prefix)
        while view.next_live(&walk, &rest):
            name = _with_prefix(rest, prefix)
            if path is None or rest.size <= <size_t>len(path) or memcmp(rest.data, <char*>path, len(path)):
                _add_children(parent, members, runs)
                r = reader_of(rest)
                for _i in range(steps):
                    get_slice(&r)
                path = slice_bytes(slice_of(rest.data, r.at - rest.data))
                parent, hidden = parents.get(path, (None, b""))
                tag = JSON_OBJECT if type(parent) is dict else JSON_ARRAY
            rest = slice_of(rest.data + len(path), rest.size - len(path))
            if type(parent) is list and rest.size and rest.data[0] == JSON_RUN:
                if (run := view.shown_run(name, hidden, True)) is not None:
                    view.charge(run.size, len(run.text))    # the text has twice the stored size
                    runs.append(run)
                continue
            write = view.shown_write(name, hidden)
            if parent is None or rest.size == 0 or rest.data[0] != tag or not view.shows(write):
                continue
            container = 0 if write == NULL else json_container_of(write.value)
            if container:
                value = {} if container == JSON_OBJECT else []
                found[path + json_sliced(slice_bytes(rest))] = value, hidden + view.losers(write, hidden)
            else:
                value = decode_json(_json_scalar(&view.keys.element, write))
            if tag == JSON_OBJECT:
                key = (<const char*>rest.data)[1 : rest.size].decode("utf-8", "replace")
                members.append((_json_order(write), len(members), key, value))
            elif runs:
                members.append((slice_bytes(rest), value))
            else:
                (<list>parent).append(value)
    finally:
        walk_free(&walk, view.keys.lsm)
    _add_children(parent, members, runs)
    return found


cdef int _add_children(parent, list members, list runs) except -1:
    """Complete an object, or an array that has runs. The `members` of that are its other items, with their steps."""
    cdef JsonRun run
    cdef int at
    if not runs:
        members.sort()
        for _, _, key, value in members:
            parent[key] = value
    elif not members:
        for run in runs:
            parent.extend(run.numbers())
    else:
        items = dict(members)
        for run in runs:
            for at, value in enumerate(run.numbers()):
                items.setdefault(run.item_step(at), value)
        parent.extend([items[step] for step in sorted(items)])
    members.clear()
    runs.clear()
    return 0


# ---- for native callers ----


cdef int put_json_written(const Element* element, Buffer* into) noexcept with gil:
    cdef const ElementDot* write = NULL
    cdef uint8_t order[10]
    cdef size_t i
    for i in range(element.size):
        if write == NULL or json_is_trace(write.value) or not json_is_trace(element.dots[i].value):
            write = &element.dots[i]
    if write != NULL and json_container_of(write.value):
        return put_slice(into, write.value)
    try:
        value = <bytes>(<char*>order)[: store_varint(order, _json_order(write))] + _json_scalar(element, write)
    except JsonError:
        return put_slice(into, write.value)
    except MemoryError:
        return Status.ERR_MEMORY
    return put_slice(into, bytes_slice(value))


cdef int json_content(Keyspace keys, const Replacement* only, size_t limit, Buffer* into) noexcept with gil:
    cdef JsonView view = JsonView.__new__(JsonView)
    cdef JsonNode root
    view.keys, into.size = keys, 0
    if only != NULL:
        view.only = only[0]
    # Stops early in a large document. An element has less than 64 times the bytes of its text, unless it is deep.
    if limit < <size_t>INT64_MAX // 64:
        view.bytes_left = min(64 * limit, limit + JSON_OVERHEAD_MAX)
    try:
        root = view.load_root() if only == NULL else view.load(json_root_node())
        if root is None:
            return 1
        text = dump_json(view.read(root))
    except (TooLargeError, JsonError):
        return 0
    except Exception as error:
        return view.status_of(error)
    if <size_t>len(text) > limit:
        return 0
    return Status.ERR_MEMORY if put_slice(into, bytes_slice(ROOT_LOCATION)) | put_slice(into, bytes_slice(text)) else 1
