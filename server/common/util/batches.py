"""Cutting a sequence into batches of a limited size."""

from collections.abc import Callable, Iterable, Iterator

__all__ = ["batches_of"]


def batches_of[T](
    items: Iterable[T], bytes_of: Callable[[T], int], bytes_max: int, count_max: int
) -> Iterator[list[T]]:
    """Up to `count_max` consecutive items of at most `bytes_max` together. A larger item is a batch of its own."""
    batch, total = list[T](), 0
    for item in items:
        size = bytes_of(item)
        if batch and (total + size > bytes_max or len(batch) == count_max):
            yield batch
            batch, total = [], 0
        batch.append(item)
        total += size
    if batch:
        yield batch
