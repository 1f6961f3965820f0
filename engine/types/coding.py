"""How the parameters of an operation become a command's words, and its reply the result. It needs no native code."""

from collections.abc import Callable, Iterable, Mapping
from types import NoneType
from typing import Annotated, Any, get_args, get_origin

from everwrite.util.integers import int64

__all__ = ["checked_bytes", "coder_of", "nothing", "reader_of", "redis_range", "required"]


def checked_bytes(value: object) -> bytes:
    """Raise TypeError unless the value is bytes."""
    # Text would silently depend on an encoding, and an integer isn't what it would be read back as.
    if not isinstance(value, bytes):
        raise TypeError(f"keys and values are bytes, got {type(value).__name__}: {value!r}")
    return value


_CODERS: dict[object, Callable[[Any], Any]] = {
    bytes: checked_bytes,
    int: int64,
    float: float,
    Iterable[bytes]: lambda items: map(checked_bytes, items),
    Mapping[bytes, bytes]: lambda pairs: [checked_bytes(each) for pair in pairs.items() for each in pair],
}


def coder_of(annotation: object) -> Callable[[Any], Any]:
    """The function that checks and codes a parameter. `Annotated[type, function]` names its own."""
    coder = get_args(annotation)[1] if get_origin(annotation) is Annotated else _CODERS.get(annotation)
    if coder is None:
        raise TypeError(f"a parameter of type {annotation} has no coding: declare it as Annotated[type, function]")
    return coder


def nothing(reply: Any) -> None:
    """Ignore a reply."""


def reader_of(annotation: Any) -> Callable[[Any], Any]:
    """The function that converts a reply to a result of this type. A container's items stay as they are."""
    if annotation is None:
        return nothing
    if get_args(annotation)[1:] == (NoneType,):
        read = reader_of(get_args(annotation)[0])
        return lambda reply: None if reply is None else read(reply)
    constructor: Callable[[Any], Any] = get_origin(annotation) or annotation
    return constructor


def required(reply: Any, error: type[LookupError], detail: object) -> Any:
    """The reply. Raises the error if it is null or an empty array."""
    if reply is None or reply == []:
        raise error(detail)
    return reply


def redis_range(start: int | None, stop: int | None) -> tuple[int, int]:
    """The slice `[start:stop]` as Redis's indexes, of which the second is included."""
    if stop == 0:
        return 1, 0
    return int64(start or 0), -1 if stop is None else int64(stop - 1)
