"""A backtracking matcher for the patterns of the Lua 5.1 manual, section 5.4.1."""

from libc.stddef cimport ptrdiff_t
from libc.stdint cimport uint8_t
from libc.string cimport memcmp, strpbrk

from everwrite.server.commands.scripting.limits cimport Limits, check_limits, limits_of, spend
from everwrite.server.commands.scripting.lua cimport (
    TFUNCTION, TNUMBER, TSTRING, TTABLE, UPVALUE_1, UPVALUE_2, UPVALUE_3, State, StringBuilder, check_slice, lua, pop,
    set_function, to_slice,
)
from everwrite.util.coding cimport Slice

cdef extern from "<string.h>" nogil:
    void* memmem(const void* haystack, size_t haystack_size, const void* needle, size_t needle_size)

ctypedef const uint8_t* Text

cdef enum:
    CAPTURES_MAX = 32
    DEPTH_MAX = 1000
    # Instead of the size of a capture:
    OPEN = -1
    POSITION = -2


cdef struct Matcher:
    State* L
    Limits* limits
    Text start
    Text end
    int depth
    int captures
    Text capture_start[CAPTURES_MAX]
    ptrdiff_t capture_size[CAPTURES_MAX]


# -- single characters. A pattern ends at its first NUL.

cdef bint _in_class(uint8_t c, uint8_t name) noexcept nogil:
    """Whether `c` matches `%name`, in the C locale."""
    cdef uint8_t lower = name | 32
    cdef bint letter = c'a' <= c | 32 <= c'z', digit = c'0' <= c <= c'9', found
    if lower == c'a':
        found = letter
    elif lower == c'd':
        found = digit
    elif lower == c'w':
        found = letter or digit
    elif lower == c's':
        found = c == c' ' or 9 <= c <= 13
    elif lower == c'l':
        found = c'a' <= c <= c'z'
    elif lower == c'u':
        found = c'A' <= c <= c'Z'
    elif lower == c'x':
        found = digit or c'a' <= c | 32 <= c'f'
    elif lower == c'p':
        found = 32 < c < 127 and not letter and not digit
    elif lower == c'c':
        found = c < 32 or c == 127
    elif lower == c'z':
        found = c == 0
    else:
        return c == name
    return found == (name == lower)


cdef bint _in_set(uint8_t c, Text item, Text item_end) noexcept nogil:
    cdef bint negated = item[1] == c'^', found = False
    cdef Text at = item + 1 + negated
    cdef Text bracket = item_end - 1
    while at < bracket and not found:
        if at[0] == c'%':
            found = _in_class(c, at[1])
            at += 2
        elif at[1] == c'-' and at + 2 < bracket:
            found = at[0] <= c <= at[2]
            at += 3
        else:
            found = at[0] == c
            at += 1
    return found != negated


cdef Text _item_end(Matcher* m, Text item) noexcept nogil:
    """The end of the character class that starts at `item`."""
    cdef Text at = item + 1
    if item[0] == c'%':
        if at[0] == 0:
            lua.fail(m.L, b"malformed pattern (ends with '%%')")
        return at + 1
    if item[0] != c'[':
        return at
    at += at[0] == c'^'
    while True:
        if at[0] == 0:
            lua.fail(m.L, b"malformed pattern (missing ']')")
        at += 2 if at[0] == c'%' and at[1] else 1
        if at[0] == c']':
            return at + 1


cdef inline bint _accepts(Matcher* m, Text at, Text item, Text item_end) noexcept nogil:
    spend(m.L, m.limits, item_end - item)
    if at >= m.end:
        return False
    if item[0] == c'%':
        return _in_class(at[0], item[1])
    if item[0] == c'[':
        return _in_set(at[0], item, item_end)
    return item[0] == c'.' or item[0] == at[0]


# -- sequences. Each function returns the end of the match, or NULL.

cdef Text _balanced(Matcher* m, Text at, Text pair) noexcept nogil:
    cdef size_t depth = 1
    if pair[0] == 0 or pair[1] == 0:
        lua.fail(m.L, b"unbalanced pattern")
    if at >= m.end or at[0] != pair[0]:
        return NULL
    while at + 1 < m.end:
        spend(m.L, m.limits, 1)
        at += 1
        if at[0] == pair[1]:
            depth -= 1
            if depth == 0:
                return at + 1
        elif at[0] == pair[0]:
            depth += 1
    return NULL


cdef Text _backreference(Matcher* m, Text at, int index) noexcept nogil:
    cdef ptrdiff_t size
    if not 0 <= index < m.captures or m.capture_size[index] == OPEN:
        lua.fail(m.L, b"invalid capture index")
    size = m.capture_size[index]
    if size == POSITION or m.end - at < size:
        return NULL
    spend(m.L, m.limits, size)
    return at + size if memcmp(at, m.capture_start[index], size) == 0 else NULL


cdef Text _open_capture(Matcher* m, Text at, Text pattern) noexcept nogil:
    cdef bint position = pattern[1] == c')'
    if m.captures == CAPTURES_MAX:
        lua.fail(m.L, b"too many captures")
    m.capture_start[m.captures] = at
    m.capture_size[m.captures] = POSITION if position else OPEN
    m.captures += 1
    at = _attempt(m, at, pattern + 1 + position)
    m.captures -= at == NULL
    return at


cdef Text _close_capture(Matcher* m, Text at, Text pattern) noexcept nogil:
    cdef int index = m.captures - 1
    while index >= 0 and m.capture_size[index] != OPEN:
        index -= 1
    if index < 0:
        lua.fail(m.L, b"invalid pattern capture")
    m.capture_size[index] = at - m.capture_start[index]
    at = _attempt(m, at, pattern + 1)
    if at == NULL:
        m.capture_size[index] = OPEN
    return at


cdef Text _repetition(Matcher* m, Text at, Text item, Text suffix) noexcept nogil:
    """An item with one of the suffixes ? * + -, and the rest of the pattern."""
    cdef ptrdiff_t count = 0, least = suffix[0] == c'+'
    cdef Text found = NULL
    if suffix[0] == c'-':
        found = _attempt(m, at, suffix + 1)
        while found == NULL and _accepts(m, at, item, suffix):
            at += 1
            found = _attempt(m, at, suffix + 1)
        return found
    while (count == 0 or suffix[0] != c'?') and _accepts(m, at + count, item, suffix):
        count += 1
    while found == NULL and count >= least:
        found = _attempt(m, at + count, suffix + 1)
        count -= 1
    return found


cdef Text _sequence(Matcher* m, Text at, Text pattern) noexcept nogil:
    cdef Text after
    while at != NULL and pattern[0]:
        spend(m.L, m.limits, 1)
        if pattern[0] == c'(':
            return _open_capture(m, at, pattern)
        if pattern[0] == c')':
            return _close_capture(m, at, pattern)
        if pattern[0] == c'$' and pattern[1] == 0:
            return at if at == m.end else NULL
        if pattern[0] == c'%' and pattern[1] == c'b':
            at = _balanced(m, at, pattern + 2)
            after = pattern + 4
        elif pattern[0] == c'%' and c'0' <= pattern[1] <= c'9':
            at = _backreference(m, at, pattern[1] - c'1')
            after = pattern + 2
        elif pattern[0] == c'%' and pattern[1] == c'f':
            if pattern[2] != c'[':
                lua.fail(m.L, b"missing '[' after '%%f' in pattern")
            after = _item_end(m, pattern + 2)
            spend(m.L, m.limits, after - pattern)
            if _in_set(0 if at == m.start else (at - 1)[0], pattern + 2, after):
                return NULL
            if not _in_set(at[0], pattern + 2, after):
                return NULL
        else:
            after = _item_end(m, pattern)
            if after[0] in (c'?', c'*', c'+', c'-'):
                spend(m.L, m.limits, after - pattern)
                return _repetition(m, at, pattern, after)
            at = at + 1 if _accepts(m, at, pattern, after) else NULL
        pattern = after
    return at


cdef Text _attempt(Matcher* m, Text at, Text pattern) noexcept nogil:
    if m.depth == DEPTH_MAX:
        lua.fail(m.L, b"pattern too complex")
    spend(m.L, m.limits, 1)
    m.depth += 1
    at = _sequence(m, at, pattern)
    m.depth -= 1
    return at


cdef void _begin_match(Matcher* m, State* L, Slice subject) noexcept nogil:
    m.L = L
    m.limits = limits_of(L)
    m.start = subject.data
    m.end = subject.data + subject.size
    m.depth = 0


cdef inline Text _match_at(Matcher* m, Text at, Text pattern) noexcept nogil:
    m.captures = 0
    return _attempt(m, at, pattern)


# -- the library

cdef void _push_capture(Matcher* m, int index, Text start, Text end) noexcept nogil:
    """Push a capture. In a pattern without captures, the first one is the whole match."""
    if index == 0 and m.captures == 0:
        lua.pushlstring(m.L, <const char*>start, end - start)
    elif index >= m.captures:
        lua.fail(m.L, b"invalid capture index")
    elif m.capture_size[index] == OPEN:
        lua.fail(m.L, b"unfinished capture")
    elif m.capture_size[index] == POSITION:
        lua.pushnumber(m.L, m.capture_start[index] - m.start + 1)
    else:
        lua.pushlstring(m.L, <const char*>m.capture_start[index], m.capture_size[index])


cdef int _push_captures(Matcher* m, int least, Text start, Text end) noexcept nogil:
    cdef int index, count = max(m.captures, least)
    if not lua.checkstack(m.L, count + 2):
        lua.fail(m.L, b"stack overflow (too many captures)")
    for index in range(count):
        _push_capture(m, index, start, end)
    return count


cdef int _search(State* L, bint positions) noexcept nogil:
    cdef Matcher m
    cdef Slice subject = check_slice(L, 1), pattern = check_slice(L, 2)
    cdef ptrdiff_t first = lua.optinteger(L, 3, 1), size = subject.size
    cdef bint anchored = pattern.data[0] == c'^'
    cdef Text at
    cdef Text end = NULL
    _begin_match(&m, L, subject)
    at = m.start + min(max(first + size + 1 if first < 0 else first, 1) - 1, size)
    if positions and (lua.toboolean(L, 4) or strpbrk(<const char*>pattern.data, b"^$*+?.([%-") == NULL):
        m.captures = 0
        at = <Text>memmem(at, m.end - at, pattern.data, pattern.size)
        end = NULL if at == NULL else at + pattern.size
    else:
        end = _match_at(&m, at, pattern.data + anchored)
        while end == NULL and at < m.end and not anchored:
            at += 1
            end = _match_at(&m, at, pattern.data)
    if end == NULL:
        lua.pushnil(L)
        return 1
    if not positions:
        return _push_captures(&m, 1, at, end)
    lua.pushnumber(L, at - m.start + 1)
    lua.pushnumber(L, end - m.start)
    return 2 + _push_captures(&m, 0, at, end)


cdef int _find(State* L) noexcept nogil:
    return _search(L, True)


cdef int _match(State* L) noexcept nogil:
    return _search(L, False)


cdef int _next_match(State* L) noexcept nogil:
    """The iterator of gmatch. Upvalues: the subject, the pattern, and the offset to go on from."""
    cdef Matcher m
    cdef Text pattern = to_slice(L, UPVALUE_2).data
    cdef Text at
    cdef Text end
    _begin_match(&m, L, to_slice(L, UPVALUE_1))
    at = m.start + <size_t>lua.tonumber(L, UPVALUE_3)
    while at <= m.end:
        end = _match_at(&m, at, pattern)
        if end != NULL:
            lua.pushnumber(L, end - m.start + (end == at))
            lua.replace(L, UPVALUE_3)
            return _push_captures(&m, 1, at, end)
        at += 1
    return 0


cdef int _gmatch(State* L) noexcept nogil:
    check_slice(L, 1)
    check_slice(L, 2)
    lua.settop(L, 2)
    lua.pushnumber(L, 0)
    lua.pushcclosure(L, _next_match, 3)
    return 1


cdef void _expand(Matcher* m, StringBuilder* out, Text start, Text end) noexcept nogil:
    """Add the replacement string of gsub, with its references to captures filled in."""
    cdef Slice text = to_slice(m.L, 3)
    cdef size_t at = 0
    cdef bint escaped
    while at < text.size:
        spend(m.L, m.limits, 1)
        escaped = text.data[at] == c'%'
        at += escaped
        if escaped and text.data[at] == c'0':
            lua.addlstring(out, <const char*>start, end - start)
        elif escaped and c'1' <= text.data[at] <= c'9':
            _push_capture(m, text.data[at] - c'1', start, end)
            lua.addvalue(out)
        else:
            lua.addlstring(out, <const char*>text.data + at, 1)
        at += 1


cdef void _look_up(Matcher* m, StringBuilder* out, Text start, Text end) noexcept nogil:
    """Add the replacement that the function or table of gsub gives."""
    if lua.type(m.L, 3) == TFUNCTION:
        lua.pushvalue(m.L, 3)
        lua.call(m.L, _push_captures(m, 1, start, end), 1)
    else:
        _push_capture(m, 0, start, end)
        lua.gettable(m.L, 3)
    check_limits(m.L, m.limits)
    if not lua.toboolean(m.L, -1):
        pop(m.L, 1)
        lua.addlstring(out, <const char*>start, end - start)
    elif lua.isstring(m.L, -1):
        lua.addvalue(out)
    else:
        lua.fail(m.L, b"invalid replacement value (a %s)", lua.type_name(m.L, lua.type(m.L, -1)))


cdef int _gsub(State* L) noexcept nogil:
    cdef Matcher m
    cdef StringBuilder out
    cdef Slice subject = check_slice(L, 1)
    cdef Text pattern = check_slice(L, 2).data
    cdef Text at = subject.data
    cdef Text end
    cdef ptrdiff_t count = 0, most = lua.optinteger(L, 4, subject.size + 1)
    cdef int kind = lua.type(L, 3)
    cdef bint anchored = pattern[0] == c'^'
    if kind not in (TNUMBER, TSTRING, TFUNCTION, TTABLE):
        lua.argerror(L, 3, b"string/function/table expected")
    lua.settop(L, 3)
    _begin_match(&m, L, subject)
    lua.buffinit(L, &out)
    while count < most:
        end = _match_at(&m, at, pattern + anchored)
        if end != NULL:
            count += 1
            if kind in (TNUMBER, TSTRING):
                _expand(&m, &out, at, end)
            else:
                _look_up(&m, &out, at, end)
        if end != NULL and end > at:
            at = end
        elif at < m.end:
            lua.addlstring(&out, <const char*>at, 1)
            at += 1
        else:
            break
        if anchored:
            break
    lua.addlstring(&out, <const char*>at, m.end - at)
    lua.pushresult(&out)
    lua.pushnumber(L, count)
    return 2


cdef void add_pattern_functions(State* L) noexcept nogil:
    set_function(L, b"find", _find)
    set_function(L, b"match", _match)
    set_function(L, b"gmatch", _gmatch)
    set_function(L, b"gfind", _gmatch)
    set_function(L, b"gsub", _gsub)
