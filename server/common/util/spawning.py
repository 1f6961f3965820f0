"""Starting a task in the nursery of another part of a node, which may be stopping."""

from collections.abc import Awaitable, Callable

import trio

__all__ = ["spawn"]


def spawn[*Arguments](
    nursery: trio.Nursery, function: Callable[[*Arguments], Awaitable[object]], *arguments: *Arguments
) -> None:
    """`nursery.start_soon`, which does nothing once the nursery has closed.

    A node cancels all its parts at once, and they end in any order. The task would have been cancelled too.
    """
    try:
        nursery.start_soon(function, *arguments)
    except RuntimeError as error:
        if "closed to new arrivals" not in str(error):
            raise
