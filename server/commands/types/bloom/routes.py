"""The HTTP routes of Bloom filters."""

from typing import Final, Self

import msgspec

from everwrite.server.services.web.data.operations import Call, Steps
from everwrite.server.services.web.data.shapes import Body, Count, Members
from everwrite.server.services.web.data.type_routes import TypeRoutes, command_of, right_of
from everwrite.server.services.web.error_responses import ApiError
from everwrite.types.bloom.generated_client import BloomFilter

OPERATIONS: Final = TypeRoutes()


class Reservation(Body):
    """The parameters of a Bloom filter. Without `scaling`, it takes at most `capacity` members."""

    error_rate: float
    capacity: int
    scaling: bool = True


class NewMembers(msgspec.Struct):
    """For each member, whether it was new in this region."""

    new: list[bool]

    @classmethod
    def of(cls, call: Call, reply: list[object]) -> Self:
        """Raises `ApiError` if the filter is full."""
        if not isinstance(reply[-1], int):
            raise ApiError(409, "filter_full", f"the filter is full: it has taken the first {len(reply) - 1} members")
        return cls([*map(bool, reply)])


OPERATIONS.expose("GET /v1/keys/{key}/bloom", BloomFilter.count, "Count the members of a Bloom filter.", response=Count)


@OPERATIONS.add("PUT /v1/keys/{key}/bloom", right_of(BloomFilter.reserve), body=Reservation)
def reserve_filter(call: Call) -> Steps:
    """Create an empty Bloom filter."""
    yield command_of(BloomFilter.reserve, call, **msgspec.structs.asdict(call.body))


OPERATIONS.expose(
    "POST /v1/keys/{key}/bloom",
    BloomFilter.add,
    "Add members to a Bloom filter. One that does not scale takes those that fit, and then answers 409.",
    body=Members,
    response=NewMembers,
)
OPERATIONS.expose(
    "GET /v1/keys/{key}/bloom/{member}",
    BloomFilter._contains_one,
    "Test for a member of a Bloom filter: 204 if it may have been added, or 404.",
)
