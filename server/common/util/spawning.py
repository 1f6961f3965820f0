"""Starting tasks: one for each item, or one in the nursery of another part of a node, which may be stopping."""

from collections.abc import Awaitable, Callable, Iterable

import trio

__all__ = ["map_concurrently", "spawn"]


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


async def map_concurrently[Item, Result](
    function: Callable[[Item], Awaitable[Result]], items: Iterable[Item]
) -> list[Result]:
    """Call `function` with each item, in the tasks of one nursery. The results are in the order of the items."""
    results: dict[int, Result] = {}

    async def run(index: int, item: Item) -> None:
        results[index] = await function(item)

    async with trio.open_nursery() as nursery:
        for index, item in enumerate(items):
            nursery.start_soon(run, index, item)
    return [results[index] for index in range(len(results))]
