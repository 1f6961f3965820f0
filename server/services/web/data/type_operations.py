"""The routes of counters, hashes, sets, sorted sets, lists, streams, HyperLogLogs and Bloom filters."""

import math
import re
from typing import Annotated, Final, Literal

import msgspec

from everwrite.server.services.web.data.operations import Call, Operations, Steps, json_reply, no_content, raw_reply
from everwrite.server.services.web.error_responses import ApiError
from everwrite.server.services.web.specs import LIMIT, LIMIT_DEFAULT, LIMIT_MAX, Binary, Parameter, binary, raw, switch

__all__ = ["OPERATIONS", "Page", "Score", "score_of"]

OPERATIONS: Final = Operations()
_SOME: Final = msgspec.Meta(min_length=1, max_length=LIMIT_MAX)
# JSON has no infinities.
Score = float | Literal["inf", "-inf"]
Side = Literal["left", "right"]


class Page[T](msgspec.Struct):
    """Some items. Pass `cursor` to get the next ones, until it is null; a page may be empty before that."""

    items: list[T]
    cursor: str | None


class _Body(msgspec.Struct, forbid_unknown_fields=True):
    pass


class Increment(_Body):
    """How much to add; negative to subtract."""

    by: Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)] = 1


class Counter(msgspec.Struct):
    """The value after the increment, as this region sees it."""

    value: int


class Field(_Body):
    """A field of a hash or of a stream entry."""

    name: Binary
    value: Binary


class Fields(_Body):
    """Fields as an object, or as a list if a name is not UTF-8."""

    fields: Annotated[dict[str, Binary], _SOME] | Annotated[list[Field], _SOME]


class Members(_Body):
    """Members to add."""

    members: Annotated[list[Binary], _SOME]


class Added(msgspec.Struct):
    """How many were not there before."""

    added: int


class Reservation(_Body):
    """The parameters of a Bloom filter. Without `scaling`, it takes at most `capacity` members."""

    error_rate: float
    capacity: int
    scaling: bool = True


class NewMembers(msgspec.Struct):
    """For each member, whether it was new in this region."""

    new: list[bool]


class ScoredMember(_Body):
    """A member of a sorted set."""

    member: Binary
    score: Score


class ScoredMembers(_Body):
    """Members to add, or to give a new score."""

    members: Annotated[list[ScoredMember], _SOME]


class Push(_Body):
    """Values to push, one after the other."""

    values: Annotated[list[Binary], _SOME]
    side: Side = "right"


class Length(msgspec.Struct):
    """The length of the list after the push."""

    length: int


class Pop(_Body):
    """How many values to remove at most, and from which end."""

    count: Annotated[int, msgspec.Meta(ge=1, le=LIMIT_MAX)] = 1
    side: Side = "left"


class Values(msgspec.Struct):
    """The values that were removed."""

    values: list[Binary]


class EntryId(msgspec.Struct):
    """The ID of a stream entry."""

    id: str


class Entry(EntryId):
    """A stream entry."""

    fields: list[Field]


class Count(msgspec.Struct):
    """The estimated number of distinct members."""

    count: int


def score_of(number: float) -> Score:
    """A number for JSON."""
    return number if math.isfinite(number) else "inf" if number > 0 else "-inf"


def _cursor(pattern: str) -> Parameter:
    def parse(text: str) -> bytes:
        if not re.fullmatch(pattern, text):
            raise ValueError("must be the cursor of the previous page")
        return text.encode()

    return Parameter("cursor", "The cursor of the previous page.", {"type": "string", "pattern": f"^{pattern}$"}, parse)


def _bound(name: str, description: str) -> Parameter:
    def parse(text: str) -> bytes:
        try:
            if not math.isnan(number := float(text)):
                return repr(number).encode()
        except ValueError:
            pass
        raise ValueError(f"must be a number, not {text[:40]!r}")

    return Parameter(name, description, {"type": "number"}, parse)


_PAGING: Final = (_cursor("[0-9]{1,18}"), LIMIT)
_BY_SCORE: Final = (
    _bound("min", "The lowest score."),
    _bound("max", "The highest score."),
    switch("reverse", "From the highest score down."),
)


def _scan(call: Call, name: bytes) -> tuple[bytes, ...]:
    return name, call.key, call.query.get("cursor", b"0"), b"COUNT", b"%d" % call.query.get("limit", LIMIT_DEFAULT)


def _scanned[T](items: list[T], cursor: bytes) -> Page[T]:
    return Page(items, None if cursor == b"0" else cursor.decode())


def _window(call: Call) -> tuple[int, int]:
    return int(call.query.get("cursor", 0)), call.query.get("limit", LIMIT_DEFAULT)


def _windowed[T](items: list[T], offset: int, limit: int) -> Page[T]:
    """The page of a reply that has one item more than `limit` unless it is the last."""
    return Page(items[:limit], str(offset + limit) if len(items) > limit else None)


def _flat(body: Fields) -> list[bytes]:
    pairs = body.fields.items() if isinstance(body.fields, dict) else ((each.name, each.value) for each in body.fields)
    return [raw(each) for pair in pairs for each in pair]


def _fields(flat: list[bytes]) -> list[Field]:
    return [Field(binary(name), binary(value)) for name, value in zip(flat[::2], flat[1::2], strict=True)]


def _missing(what: str) -> ApiError:
    return ApiError(404, "not_found", f"there is no such {what}")


@OPERATIONS.add("POST /v1/keys/{key}/counter", "INCRBY {} 1", body=Increment, response=Counter)
def increment(call: Call) -> Steps:
    """Increment a counter."""
    return json_reply(Counter((yield b"INCRBY", call.key, b"%d" % call.body.by)))


@OPERATIONS.add("GET /v1/keys/{key}/hash", "HSCAN {} 0", query=_PAGING, response=Page[Field])
def list_fields(call: Call) -> Steps:
    """List the fields of a hash."""
    cursor, flat = yield _scan(call, b"HSCAN")
    return json_reply(_scanned(_fields(flat), cursor))


@OPERATIONS.add("POST /v1/keys/{key}/hash", "HSET {} field value", body=Fields, response=Added)
def set_fields(call: Call) -> Steps:
    """Set fields of a hash."""
    return json_reply(Added((yield b"HSET", call.key, *_flat(call.body))))


@OPERATIONS.add("GET /v1/keys/{key}/hash/{field}", "HGET {} field", response=bytes)
def get_field(call: Call) -> Steps:
    """Read a field of a hash."""
    value = yield b"HGET", call.key, call.name
    if value is None:
        raise _missing("field")
    return raw_reply(value)


@OPERATIONS.add("PUT /v1/keys/{key}/hash/{field}", "HSET {} field value", body=bytes)
def put_field(call: Call) -> Steps:
    """Write a field of a hash."""
    yield b"HSET", call.key, call.name, call.body
    return no_content()


@OPERATIONS.add("DELETE /v1/keys/{key}/hash/{field}", "HDEL {} field")
def delete_field(call: Call) -> Steps:
    """Delete a field of a hash."""
    yield b"HDEL", call.key, call.name
    return no_content()


@OPERATIONS.add("GET /v1/keys/{key}/set", "SSCAN {} 0", query=_PAGING, response=Page[Binary])
def list_members(call: Call) -> Steps:
    """List the members of a set."""
    cursor, members = yield _scan(call, b"SSCAN")
    return json_reply(_scanned([binary(member) for member in members], cursor))


@OPERATIONS.add("POST /v1/keys/{key}/set", "SADD {} member", body=Members, response=Added)
def add_members(call: Call) -> Steps:
    """Add members to a set."""
    return json_reply(Added((yield b"SADD", call.key, *map(raw, call.body.members))))


@OPERATIONS.add("GET /v1/keys/{key}/set/{member}", "SISMEMBER {} member")
def has_member(call: Call) -> Steps:
    """Test for a member of a set: 204 or 404."""
    if not (yield b"SISMEMBER", call.key, call.name):
        raise _missing("member")
    return no_content()


@OPERATIONS.add("PUT /v1/keys/{key}/set/{member}", "SADD {} member")
def put_member(call: Call) -> Steps:
    """Add one member to a set."""
    yield b"SADD", call.key, call.name
    return no_content()


@OPERATIONS.add("DELETE /v1/keys/{key}/set/{member}", "SREM {} member")
def delete_member(call: Call) -> Steps:
    """Remove a member from a set."""
    yield b"SREM", call.key, call.name
    return no_content()


@OPERATIONS.add("GET /v1/keys/{key}/zset", "ZRANGE {} 0 0", query=[*_BY_SCORE, *_PAGING], response=Page[ScoredMember])
def list_scores(call: Call) -> Steps:
    """List the members of a sorted set by score."""
    offset, limit = _window(call)
    low, high = call.query.get("min", b"-inf"), call.query.get("max", b"inf")
    bounds = (high, low, b"REV") if call.query.get("reverse") else (low, high)
    found = yield b"ZRANGE", call.key, *bounds, b"BYSCORE", b"LIMIT", b"%d" % offset, b"%d" % (limit + 1), b"WITHSCORES"
    members = [ScoredMember(binary(member), score_of(score)) for member, score in found]
    return json_reply(_windowed(members, offset, limit))


@OPERATIONS.add("POST /v1/keys/{key}/zset", "ZADD {} 0 member", body=ScoredMembers, response=Added)
def set_scores(call: Call) -> Steps:
    """Add members to a sorted set, or change their scores."""
    words = [word for each in call.body.members for word in (str(each.score).encode(), raw(each.member))]
    return json_reply(Added((yield b"ZADD", call.key, *words)))


@OPERATIONS.add("GET /v1/keys/{key}/zset/{member}", "ZSCORE {} member", response=ScoredMember)
def get_score(call: Call) -> Steps:
    """Get the score of a member of a sorted set."""
    score = yield b"ZSCORE", call.key, call.name
    if score is None:
        raise _missing("member")
    return json_reply(ScoredMember(binary(call.name), score_of(score)))


@OPERATIONS.add("DELETE /v1/keys/{key}/zset/{member}", "ZREM {} member")
def delete_score(call: Call) -> Steps:
    """Remove a member from a sorted set."""
    yield b"ZREM", call.key, call.name
    return no_content()


@OPERATIONS.add("GET /v1/keys/{key}/list", "LRANGE {} 0 0", query=_PAGING, response=Page[Binary])
def list_values(call: Call) -> Steps:
    """Read a list from the left."""
    offset, limit = _window(call)
    values = yield b"LRANGE", call.key, b"%d" % offset, b"%d" % (offset + limit)
    return json_reply(_windowed([binary(value) for value in values], offset, limit))


@OPERATIONS.add("POST /v1/keys/{key}/list", "RPUSH {} value", body=Push, response=Length)
def push(call: Call) -> Steps:
    """Push values onto a list."""
    command = b"LPUSH" if call.body.side == "left" else b"RPUSH", call.key, *map(raw, call.body.values)
    call.authorize(command)
    return json_reply(Length((yield command)))


@OPERATIONS.add("POST /v1/keys/{key}/list/pop", "LPOP {}", body=Pop, response=Values)
def pop(call: Call) -> Steps:
    """Remove and return values from one end of a list."""
    command = b"LPOP" if call.body.side == "left" else b"RPOP", call.key, b"%d" % call.body.count
    call.authorize(command)
    return json_reply(Values([binary(value) for value in (yield command) or ()]))


@OPERATIONS.add(
    "GET /v1/keys/{key}/stream",
    "XRANGE {} - +",
    query=[_cursor("[0-9]{1,20}-[0-9]{1,20}"), LIMIT],
    response=Page[Entry],
)
def list_entries(call: Call) -> Steps:
    """Read a stream, oldest entry first. Any entry's ID is a valid cursor."""
    limit = call.query.get("limit", LIMIT_DEFAULT)
    start = b"(" + call.query["cursor"] if "cursor" in call.query else b"-"
    found = yield b"XRANGE", call.key, start, b"+", b"COUNT", b"%d" % (limit + 1)
    entries = [Entry(entry_id.decode(), _fields(flat)) for entry_id, flat in found[:limit]]
    return json_reply(Page(entries, entries[-1].id if len(found) > limit else None))


@OPERATIONS.add("POST /v1/keys/{key}/stream", "XADD {} * field value", body=Fields, response=EntryId)
def add_entry(call: Call) -> Steps:
    """Append an entry to a stream."""
    return json_reply(EntryId((yield b"XADD", call.key, b"*", *_flat(call.body)).decode()))


@OPERATIONS.add("GET /v1/keys/{key}/hyperloglog", "PFCOUNT {}", response=Count)
def count_distinct(call: Call) -> Steps:
    """Estimate the number of distinct members of a HyperLogLog."""
    return json_reply(Count((yield b"PFCOUNT", call.key)))


@OPERATIONS.add("POST /v1/keys/{key}/hyperloglog", "PFADD {} member", body=Members)
def add_distinct(call: Call) -> Steps:
    """Add members to a HyperLogLog."""
    yield b"PFADD", call.key, *map(raw, call.body.members)
    return no_content()


@OPERATIONS.add("GET /v1/keys/{key}/bloom", "BF.CARD {}", response=Count)
def count_filtered(call: Call) -> Steps:
    """Count the members of a Bloom filter."""
    return json_reply(Count((yield b"BF.CARD", call.key)))


@OPERATIONS.add("PUT /v1/keys/{key}/bloom", "BF.RESERVE {} 0.01 100", body=Reservation)
def reserve_filter(call: Call) -> Steps:
    """Create an empty Bloom filter."""
    body = call.body
    yield b"BF.RESERVE", call.key, b"%r" % body.error_rate, b"%d" % body.capacity, *[b"NONSCALING"] * (not body.scaling)
    return no_content()


@OPERATIONS.add("POST /v1/keys/{key}/bloom", "BF.MADD {} member", body=Members, response=NewMembers)
def add_filtered(call: Call) -> Steps:
    """Add members to a Bloom filter. One that does not scale takes those that fit, and then answers 409."""
    replies = yield b"BF.MADD", call.key, *map(raw, call.body.members)
    if not isinstance(replies[-1], int):
        raise ApiError(409, "filter_full", f"the filter is full: it has taken the first {len(replies) - 1} members")
    return json_reply(NewMembers([*map(bool, replies)]))


@OPERATIONS.add("GET /v1/keys/{key}/bloom/{member}", "BF.EXISTS {} member")
def has_filtered(call: Call) -> Steps:
    """Test for a member of a Bloom filter: 204 if it may have been added, or 404."""
    if not (yield b"BF.EXISTS", call.key, call.name):
        raise _missing("member")
    return no_content()
