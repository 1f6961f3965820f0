"""The replies of Bloom filter commands."""

from everwrite.errors import TooLargeError


def truths(reply: list[object]) -> list[bool]:
    """One answer for each item. Raises TooLargeError if the reply ends with the error of a full filter."""
    if not isinstance(reply[-1], int):
        taken = len(reply) - 1
        raise TooLargeError(f"the filter does not scale, and is full: it has taken only the first {taken} of the items")
    return [*map(bool, reply)]
