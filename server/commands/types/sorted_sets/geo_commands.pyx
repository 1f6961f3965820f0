"""The geo commands, on sorted sets whose scores are geohashes."""

from libc.math cimport llrint
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.stdio cimport snprintf
from libc.string cimport memset

from everwrite.crdt.state cimport KIND_SORTED_SET
from everwrite.keys.keyspace cimport Keyspace
from everwrite.types.sorted_sets.sorted_sets cimport (
    SCORE_NEW, SCORE_OLD, Members, Selection, members_close, members_next, members_open, op_sorted_set_score,
)
from everwrite.replica.store cimport Store
from everwrite.server.commands.types.sorted_sets.geohash cimport (
    AREA_RANGES_MAX, GEOHASH_BYTES, Area, Point, Polygon, ScoreRange, box_around, cover_area, distance_between,
    distance_within, is_indexable, point_of, polygon_center, polygon_contains, score_of, write_geohash,
)
from everwrite.server.commands.types.sorted_sets.scored_members cimport (
    Scored, ScoredList, scored_add, scored_at, scored_free, scored_init, scored_finish, scored_store,
)
from everwrite.server.commands.types.sorted_sets.sorted_set_commands cimport (
    ADD_COUNT_CHANGED, add_selection, reserve_selection,
)
from everwrite.server.commands.resp.dispatch cimport Call, KeyWalk, client_key, keys_begin, keys_next, note_lookup
from everwrite.server.commands.resp.replies cimport is_word, reply_error_about, reply_status
from everwrite.server.commands.resp.resp cimport (
    Reply, reply_array, reply_bulk, reply_error, reply_integer, reply_null, reply_raw,
)
from everwrite.server.commands.resp.values cimport integer_argument, parse_double, reply_null_array
from everwrite.util.coding cimport Slice, buffer_reserve, slice_equal, slice_of
from everwrite.util.decimals cimport parse_integer
from everwrite.util.status cimport Status


cdef enum Detail:
    WITH_DISTANCE = 1
    WITH_HASH = 2
    WITH_COORDINATES = 4


cdef struct GeoSearch:
    Slice key
    bint exists
    Area area
    Polygon polygon            # within the area, unless it has no vertices
    Point origin               # of the distances in a polygon
    double unit                # in meters
    int details
    int direction              # 1: nearest first; -1: farthest first; 0: unsorted
    int64_t count              # 0: all
    bint takes_any
    const Slice* target        # NULL: reply with the members
    bint stores_distances


# ---- arguments; False: the error was replied ----


cdef bint _reject(Call* call, const char* error) noexcept nogil:
    reply_error(call.reply, error)
    return False


cdef bint _reject_status(Call* call, int status) noexcept nogil:
    reply_status(call.reply, status)
    return False


cdef bint _point_argument(Call* call, size_t at, Point* point) noexcept nogil:
    cdef char error[704]
    if not (parse_double(call.args[at], &point.longitude) and parse_double(call.args[at + 1], &point.latitude)):
        return _reject(call, b"ERR value is not a valid float")
    if is_indexable(point[0]):
        return True
    snprintf(error, sizeof(error), b"ERR invalid longitude,latitude pair %f,%f", point.longitude, point.latitude)
    return _reject(call, error)


cdef bint _unit_argument(Call* call, size_t at, double* meters) noexcept nogil:
    if is_word(call.args[at], b"M"):
        meters[0] = 1.0
    elif is_word(call.args[at], b"KM"):
        meters[0] = 1000.0
    elif is_word(call.args[at], b"FT"):
        meters[0] = 0.3048
    elif is_word(call.args[at], b"MI"):
        meters[0] = 1609.34
    else:
        return _reject(call, b"ERR unsupported unit provided. please use M, KM, FT, MI")
    return True


cdef int _load_position(Keyspace keys, Slice key, Slice member, Point* point) noexcept nogil:
    cdef double score = 0.0
    cdef int status = op_sorted_set_score(keys, key, member, &score)
    point[0] = point_of(score)
    return status


# ---- replies ----


cdef void _reply_distance(Reply* reply, double length) noexcept nogil:
    cdef char text[32]
    cdef long long scaled = llrint(length * 10000)
    reply_bulk(reply, slice_of(text, snprintf(text, sizeof(text), b"%lld.%04lld", scaled // 10000, scaled % 10000)))


cdef void _reply_degrees(Reply* reply, double degrees) noexcept nogil:
    cdef char text[32]
    cdef size_t size = snprintf(text, sizeof(text), b"%.17f", degrees)
    while text[size - 1] == c'0':
        size -= 1
    size -= text[size - 1] == c'.'
    if reply.protocol == 3:
        reply_raw(reply, b",", 1)
        reply_raw(reply, text, size)
        reply_raw(reply, b"\r\n", 2)
    else:
        reply_bulk(reply, slice_of(text, size))


cdef void _reply_point(Reply* reply, Point point) noexcept nogil:
    reply_array(reply, 2)
    _reply_degrees(reply, point.longitude)
    _reply_degrees(reply, point.latitude)


# ---- single members ----


cdef int _geoadd_option(Slice word) noexcept nogil:
    if is_word(word, b"NX"):
        return SCORE_NEW
    if is_word(word, b"XX"):
        return SCORE_OLD
    return ADD_COUNT_CHANGED if is_word(word, b"CH") else 0


cdef void run_geoadd(Store store, Call* call) noexcept nogil:
    cdef Selection given
    cdef Point point
    cdef size_t i, first = 2
    cdef int options = 0
    while first < call.count and _geoadd_option(call.args[first]):
        options |= _geoadd_option(call.args[first])
        first += 1
    if first == call.count or (call.count - first) % 3 or (options & SCORE_NEW and options & SCORE_OLD):
        _reject(call, b"ERR syntax error")
    elif reserve_selection(call, (call.count - first) // 3, &given):
        for i in range(given.count):
            if not _point_argument(call, first + 3 * i, &point):
                return
            given.members[i], given.scores[i] = call.args[first + 3 * i + 2], <double>score_of(point)
        add_selection(store.keyspace, call, &given, options)


cdef void _reply_positions(Keyspace keys, Call* call, bint as_geohashes) noexcept nogil:
    cdef uint8_t text[GEOHASH_BYTES]
    cdef Point point
    cdef size_t i, mark = call.reply.out.size
    cdef int status = keys.begin_as(call.args[1], KIND_SORTED_SET)
    if status >= 0:
        note_lookup(call, status > 0)
    reply_array(call.reply, call.count - 2)
    for i in range(2, call.count):
        status = _load_position(keys, call.args[1], call.args[i], &point)
        if status < 0:
            break
        if status and as_geohashes:
            write_geohash(text, point)
            reply_bulk(call.reply, slice_of(text, GEOHASH_BYTES))
        elif status:
            _reply_point(call.reply, point)
        elif as_geohashes:
            reply_null(call.reply)
        else:
            reply_null_array(call.reply)
    if status < 0:
        call.reply.out.size = mark
        reply_status(call.reply, status)


cdef void run_geopos(Store store, Call* call) noexcept nogil:
    _reply_positions(store.keyspace, call, False)


cdef void run_geohash(Store store, Call* call) noexcept nogil:
    _reply_positions(store.keyspace, call, True)


cdef void run_geodist(Store store, Call* call) noexcept nogil:
    cdef Point start, end
    cdef double unit = 1.0
    if call.count > 5:
        _reject(call, b"ERR syntax error")
        return
    if call.count == 5 and not _unit_argument(call, 4, &unit):
        return
    cdef int status = _load_position(store.keyspace, call.args[1], call.args[2], &start)
    if status > 0:
        status = _load_position(store.keyspace, call.args[1], call.args[3], &end)
    if status < 0:
        reply_status(call.reply, status)
        return
    note_lookup(call, not store.keyspace.absent)
    if status:
        _reply_distance(call.reply, distance_between(start, end) / unit)
    else:
        reply_null(call.reply)


# ---- parsing a search; False: the error was replied ----


cdef bint _begin_search(Keyspace keys, Call* call, size_t key_at, GeoSearch* search) noexcept nogil:
    cdef int status = keys.begin_as(call.args[key_at], KIND_SORTED_SET)
    if status < 0:
        return _reject_status(call, status)
    note_lookup(call, status > 0)
    memset(search, 0, sizeof(GeoSearch))
    search.key, search.exists, search.unit = call.args[key_at], status > 0, 1.0
    return True


cdef bint _center_on_member(Keyspace keys, Call* call, size_t at, GeoSearch* search) noexcept nogil:
    cdef int status = _load_position(keys, search.key, call.args[at], &search.area.center) if search.exists else 1
    if status == 0:
        return _reject(call, b"ERR could not decode requested zset member")
    return status > 0 or _reject_status(call, status)


cdef bint _radius_arguments(Call* call, size_t at, GeoSearch* search) noexcept nogil:
    cdef double radius = 0.0
    if not parse_double(call.args[at], &radius):
        return _reject(call, b"ERR need numeric radius")
    if radius < 0:
        return _reject(call, b"ERR radius cannot be negative")
    if not _unit_argument(call, at + 1, &search.unit):
        return False
    search.area = Area(search.area.center, radius * search.unit, radius * search.unit, True)
    return True


cdef bint _box_arguments(Call* call, size_t at, GeoSearch* search) noexcept nogil:
    cdef double width = 0.0, height = 0.0
    if not parse_double(call.args[at], &width):
        return _reject(call, b"ERR need numeric width")
    if not parse_double(call.args[at + 1], &height):
        return _reject(call, b"ERR need numeric height")
    if width < 0 or height < 0:
        return _reject(call, b"ERR height or width cannot be negative")
    if not _unit_argument(call, at + 2, &search.unit):
        return False
    search.area = Area(search.area.center, width * search.unit / 2, height * search.unit / 2, False)
    return True


cdef bint _polygon_arguments(Call* call, size_t at, GeoSearch* search) noexcept nogil:
    """The vertices go to `call.scratch`."""
    cdef int64_t i, count = 0
    if not parse_integer(call.args[at], &count):
        return _reject(call, b"ERR invalid number of vertices")
    if count < 3 or <size_t>count > (call.count - at - 1) // 2:
        return _reject(call, b"ERR GEOSEARCH BYPOLYGON must have at least 3 vertices")
    if buffer_reserve(call.scratch, count * sizeof(Point)) < 0:
        return _reject_status(call, Status.ERR_MEMORY)
    for i in range(count):
        if not _point_argument(call, at + 1 + 2 * i, <Point*>call.scratch.data + i):
            return False
    search.polygon = Polygon(<Point*>call.scratch.data, count)
    search.area, search.origin = box_around(&search.polygon), polygon_center(&search.polygon)
    return True


cdef bint _search_option(Call* call, Slice option, size_t* at, GeoSearch* search) noexcept nogil:
    """An option that all searches have. Moves `at` to its last argument."""
    if is_word(option, b"WITHDIST"):
        search.details |= Detail.WITH_DISTANCE
    elif is_word(option, b"WITHHASH"):
        search.details |= Detail.WITH_HASH
    elif is_word(option, b"WITHCOORD"):
        search.details |= Detail.WITH_COORDINATES
    elif is_word(option, b"ANY"):
        search.takes_any = True
    elif is_word(option, b"ASC"):
        search.direction = 1
    elif is_word(option, b"DESC"):
        search.direction = -1
    elif at[0] + 1 < call.count and is_word(option, b"COUNT"):
        at[0] += 1
        if not integer_argument(call.reply, call.args[at[0]], &search.count):
            return False
        return search.count > 0 or _reject(call, b"ERR COUNT must be > 0")
    else:
        return _reject(call, b"ERR syntax error")
    return True


cdef bint _is_key_position(Call* call, size_t at) noexcept nogil:
    cdef KeyWalk walk = keys_begin(call.command, call.args, call.count)
    while keys_next(&walk):
        if walk.position == at:
            return True
    return False


cdef Slice _as_sent(Call* call, size_t at) noexcept nogil:
    """An argument without the database's prefix, which whatever follows the word STORE or STOREDIST has got."""
    return client_key(call, call.args[at]) if _is_key_position(call, at) else call.args[at]


cdef bint _parse_radius_options(Call* call, size_t at, bint may_store, GeoSearch* search) noexcept nogil:
    cdef size_t targets[2]
    cdef Slice option
    targets[0] = targets[1] = 0
    while at < call.count:
        option = _as_sent(call, at)
        if may_store and at + 1 < call.count and (is_word(option, b"STORE") or is_word(option, b"STOREDIST")):
            at += 1
            search.stores_distances = is_word(option, b"STOREDIST")
            # Routing and ACLs have seen only the first key behind each keyword.
            if _is_key_position(call, at):
                targets[search.stores_distances] = at
            elif not targets[search.stores_distances] or not slice_equal(
                _as_sent(call, targets[search.stores_distances]), call.args[at]
            ):
                return _reject(call, b"ERR syntax error")
            search.target = call.args + targets[search.stores_distances]
        elif not _search_option(call, option, &at, search):
            return False
        at += 1
    return search.target == NULL or not search.details or _reject(
        call, b"ERR STORE option in GEORADIUS is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
    )


cdef bint _parse_search(Keyspace keys, Call* call, size_t at, GeoSearch* search) noexcept nogil:
    """The options of GEOSEARCH and GEOSEARCHSTORE."""
    cdef bint from_member = False, from_point = False, by_radius = False, by_box = False, valid = True
    cdef Slice option
    cdef size_t more
    while at < call.count:
        option, more = call.args[at], call.count - at - 1
        if more >= 3 and not (from_member or from_point or by_radius or by_box) and is_word(option, b"BYPOLYGON"):
            valid = _polygon_arguments(call, at + 1, search)
            at += 1 + 2 * search.polygon.count
        elif search.target != NULL and is_word(option, b"STOREDIST"):
            search.stores_distances = True
        elif search.polygon.count:
            valid = _search_option(call, option, &at, search)
        elif more and not from_point and is_word(option, b"FROMMEMBER"):
            valid = from_member = _center_on_member(keys, call, at + 1, search)
            at += 1
        elif more >= 2 and not from_member and is_word(option, b"FROMLONLAT"):
            valid = from_point = _point_argument(call, at + 1, &search.area.center)
            at += 2
        elif more >= 2 and not by_box and is_word(option, b"BYRADIUS"):
            valid = by_radius = _radius_arguments(call, at + 1, search)
            at += 2
        elif more >= 3 and not by_radius and is_word(option, b"BYBOX"):
            valid = by_box = _box_arguments(call, at + 1, search)
            at += 3
        else:
            valid = _search_option(call, option, &at, search)
        if not valid:
            return False
        at += 1
    if search.target != NULL and search.details:
        return _reject(call, b"ERR GEOSEARCHSTORE is not compatible with WITHDIST, WITHHASH and WITHCOORD options")
    if search.polygon.count:
        return True
    if not (from_member or from_point):
        reply_error_about(
            call.reply, b"ERR exactly one of FROMMEMBER or FROMLONLAT can be specified for ", call.args[0], b""
        )
        return False
    if not (by_radius or by_box):
        reply_error_about(call.reply, b"ERR exactly one of BYRADIUS and BYBOX can be specified for ", call.args[0], b"")
    return by_radius or by_box


# ---- searching ----


cdef double _match_distance(const GeoSearch* search, Point point) noexcept nogil:
    """Negative for a point that does not match."""
    if search.polygon.count == 0:
        return distance_within(&search.area, point)
    return distance_between(search.origin, point) if polygon_contains(&search.polygon, point) else -1


cdef int _find_matches(Keyspace keys, const GeoSearch* search, ScoredList* found) noexcept nogil:
    """`order` becomes a match's distance in meters."""
    cdef ScoreRange ranges[AREA_RANGES_MAX]
    cdef Members* members
    cdef Slice member
    cdef double score, meters
    # The nearest members can be anywhere in the area, so only ANY ends the search early.
    cdef uint64_t wanted = search.count if search.takes_any else <uint64_t>-1
    cdef int i, status
    for i in range(cover_area(&search.area, ranges) if search.exists else 0):
        status = members_open(keys, search.key, ranges[i].first, ranges[i].last, False, NULL, &members)
        while status > 0 and found.count < wanted:
            status = members_next(keys, members, &member, &score)
            meters = _match_distance(search, point_of(score)) if status > 0 else -1
            if meters >= 0:
                status = scored_add(found, member, score, meters) or 1
        members_close(keys, members)
        if status < 0:
            return status
    return Status.OK


cdef int _nearest_first(const void* left, const void* right) noexcept nogil:
    cdef const Scored* a = <const Scored*>left
    cdef const Scored* b = <const Scored*>right
    if a.order != b.order:
        return 1 if a.order > b.order else -1
    return (a.offset > b.offset) - (a.offset < b.offset)


cdef int _farthest_first(const void* left, const void* right) noexcept nogil:
    cdef int order = _nearest_first(left, right)
    return order if (<const Scored*>left).order == (<const Scored*>right).order else -order


cdef void _reply_match(Reply* reply, const GeoSearch* search, const Scored* match) noexcept nogil:
    cdef int details = search.details
    if details:
        reply_array(reply, 1 + (details & 1) + (details >> 1 & 1) + (details >> 2))
    reply_bulk(reply, match.member)
    if details & Detail.WITH_DISTANCE:
        _reply_distance(reply, match.order / search.unit)
    if details & Detail.WITH_HASH:
        reply_integer(reply, <int64_t>match.score)
    if details & Detail.WITH_COORDINATES:
        _reply_point(reply, point_of(match.score))


cdef void _answer_search(Store store, Call* call, const GeoSearch* search, ScoredList* found) noexcept nogil:
    cdef size_t i
    if search.direction < 0:
        scored_finish(found, _farthest_first)
    elif search.direction or (search.count and not search.takes_any):
        scored_finish(found, _nearest_first)
    else:
        scored_finish(found, NULL)
    if search.count:
        found.count = min(found.count, <size_t>search.count)
    if search.target == NULL:
        reply_array(call.reply, found.count)
        for i in range(found.count):
            _reply_match(call.reply, search, scored_at(found, i))
        return
    for i in range(found.count if search.stores_distances else 0):
        scored_at(found, i).score = scored_at(found, i).order / search.unit
    scored_store(store, call, search.target[0], found)


cdef void _run_search(Store store, Call* call, const GeoSearch* search) noexcept nogil:
    cdef ScoredList found
    if search.takes_any and not search.count:
        _reject(call, b"ERR the ANY argument requires COUNT argument")
        return
    scored_init(&found)
    cdef int status = _find_matches(store.keyspace, search, &found)
    if status < 0:
        reply_status(call.reply, status)
    else:
        _answer_search(store, call, search, &found)
    scored_free(&found)


cdef void _search_around_point(Store store, Call* call, bint may_store) noexcept nogil:
    cdef GeoSearch search
    if (
        _begin_search(store.keyspace, call, 1, &search)
        and _point_argument(call, 2, &search.area.center)
        and _radius_arguments(call, 4, &search)
        and _parse_radius_options(call, 6, may_store, &search)
    ):
        _run_search(store, call, &search)


cdef void _search_around_member(Store store, Call* call, bint may_store) noexcept nogil:
    cdef GeoSearch search
    if (
        _begin_search(store.keyspace, call, 1, &search)
        and _center_on_member(store.keyspace, call, 2, &search)
        and (not search.exists or _radius_arguments(call, 3, &search))
        and _parse_radius_options(call, 5, may_store, &search)
    ):
        _run_search(store, call, &search)


cdef void run_georadius(Store store, Call* call) noexcept nogil:
    _search_around_point(store, call, True)


cdef void run_georadius_ro(Store store, Call* call) noexcept nogil:
    _search_around_point(store, call, False)


cdef void run_georadiusbymember(Store store, Call* call) noexcept nogil:
    _search_around_member(store, call, True)


cdef void run_georadiusbymember_ro(Store store, Call* call) noexcept nogil:
    _search_around_member(store, call, False)


cdef void run_geosearch(Store store, Call* call) noexcept nogil:
    cdef GeoSearch search
    if _begin_search(store.keyspace, call, 1, &search) and _parse_search(store.keyspace, call, 2, &search):
        _run_search(store, call, &search)


cdef void run_geosearchstore(Store store, Call* call) noexcept nogil:
    cdef GeoSearch search
    if _begin_search(store.keyspace, call, 2, &search):
        search.target = call.args + 1
        if _parse_search(store.keyspace, call, 3, &search):
            _run_search(store, call, &search)
