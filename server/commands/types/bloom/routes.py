"""The HTTP routes of Bloom filters."""

from typing import Final

import msgspec

from everwrite.server.services.web.data.operations import Call, Operations, Steps
from everwrite.server.services.web.data.shapes import Body, Count, Members
from everwrite.server.services.web.error_responses import ApiError, not_found
from everwrite.server.services.web.specs import raw

OPERATIONS: Final = Operations()


class Reservation(Body):
    """The parameters of a Bloom filter. Without `scaling`, it takes at most `capacity` members."""

    error_rate: float
    capacity: int
    scaling: bool = True


class NewMembers(msgspec.Struct):
    """For each member, whether it was new in this region."""

    new: list[bool]


@OPERATIONS.add("GET /v1/keys/{key}/bloom", "BF.CARD {}", response=Count)
def count_filtered(call: Call) -> Steps:
    """Count the members of a Bloom filter."""
    return Count((yield b"BF.CARD", call.key))


@OPERATIONS.add("PUT /v1/keys/{key}/bloom", "BF.RESERVE {} 0.01 100", body=Reservation)
def reserve_filter(call: Call) -> Steps:
    """Create an empty Bloom filter."""
    body = call.body
    yield b"BF.RESERVE", call.key, b"%r" % body.error_rate, b"%d" % body.capacity, *[b"NONSCALING"] * (not body.scaling)


@OPERATIONS.add("POST /v1/keys/{key}/bloom", "BF.MADD {} member", body=Members, response=NewMembers)
def add_filtered(call: Call) -> Steps:
    """Add members to a Bloom filter. One that does not scale takes those that fit, and then answers 409."""
    replies = yield b"BF.MADD", call.key, *map(raw, call.body.members)
    if not isinstance(replies[-1], int):
        raise ApiError(409, "filter_full", f"the filter is full: it has taken the first {len(replies) - 1} members")
    return NewMembers([*map(bool, replies)])


@OPERATIONS.add("GET /v1/keys/{key}/bloom/{member}", "BF.EXISTS {} member")
def has_filtered(call: Call) -> Steps:
    """Test for a member of a Bloom filter: 204 if it may have been added, or 404."""
    if not (yield b"BF.EXISTS", call.key, call.name):
        raise not_found("there is no such member")
