"""Divides a large JSON document into writes of bounded size (docs/internals/formats/json.md)."""

from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

from everwrite.types.json.json_text import dump_json

__all__ = ["LargeContainer", "json_parts"]

# Estimates of the bytes that a value, and an array position in its name, take in a write.
_VALUE_BYTES: Final = 16
_POSITION_BYTES: Final = 24
# A text up to this size fits one write whatever its shape.
_SMALL_BYTES: Final = 16 << 10


class LargeContainer(NamedTuple):
    """An object or an array that is read as it is divided. `children` yields the step to each child, and the child."""

    empty: dict[str, Any] | list[Any]
    children: Iterator[tuple[str | int, Any]]


def json_parts(document: object, children_max: int, bytes_max: int) -> Iterator[tuple[bytes, bytes]]:
    """The locations and texts that, written in order, give a document. Repeating one changes nothing.

    A part adds at most `children_max` children to one container. Its values and their names have about `bytes_max`
    bytes at most, unless it is a single string.
    """
    if not isinstance(document, LargeContainer):
        text = dump_json(document)
        is_small = len(text) <= min(_SMALL_BYTES, bytes_max) or not isinstance(document, dict | list)
        if is_small or _measure(document, 0) <= bytes_max:
            yield b"[]", text
            return

    def fill(steps: list[str | int], container: Any, name_bytes: int) -> Iterator[tuple[bytes, bytes]]:
        batch: dict[str | int, Any] = {}
        done = size = 0

        def take() -> tuple[bytes, bytes]:
            nonlocal done, size
            children = batch if isinstance(_emptied(container), dict) else [*batch.values()]
            part = dump_json([*steps, {"append": done}]), dump_json(children)
            done, size = done + len(batch), 0
            batch.clear()
            return part

        for step, child, child_name_bytes in _children(container, name_bytes):
            child_size = bytes_max + 1 if isinstance(child, LargeContainer) else _measure(child, child_name_bytes)
            if batch and (len(batch) == children_max or size + child_size > bytes_max):
                yield take()
            if child_size > bytes_max and isinstance(child, dict | list | LargeContainer):
                batch[step] = _emptied(child)
                yield take()
                yield from fill([*steps, step], child, child_name_bytes)
            else:
                batch[step], size = child, size + child_size
        if batch:
            yield take()

    yield b"[]", dump_json(_emptied(document))
    yield from fill([], document, 0)


def _emptied(container: object) -> object:
    return container.empty if isinstance(container, LargeContainer) else type(container)()


def _children(container: Any, name_bytes: int) -> Iterable[tuple[str | int, Any, int]]:
    """The step to each child, the child, and the size of its name."""
    if isinstance(container, LargeContainer):
        children: Iterable[tuple[str | int, Any]] = container.children
    else:
        children = container.items() if isinstance(container, dict) else enumerate(container)
    for step, child in children:
        yield step, child, name_bytes + (len(step) if isinstance(step, str) else _POSITION_BYTES)


def _measure(value: Any, name_bytes: int) -> int:
    """The estimated size of a write of `value`."""
    size = name_bytes + _VALUE_BYTES
    if not isinstance(value, dict | list):
        return size + len(value) if isinstance(value, str) else size
    return size + sum(_measure(child, child_name_bytes) for _, child, child_name_bytes in _children(value, name_bytes))
