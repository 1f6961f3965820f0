"""What the client's views share. Each type has its own in `everwrite/types/NAME/client.py`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Unpack

from everwrite.client.commands import Arg, Command, Options, answered, checked_bytes, make_command, nothing
from everwrite.client.modes import Modal, Mode, key_operation
from everwrite.util.integers import int64

if TYPE_CHECKING:
    from everwrite.client.operations import Operations


def optional[T](read: Callable[[Any], T]) -> Callable[[Any], T | None]:
    """A reader that leaves a null reply as None."""
    return lambda reply: None if reply is None else read(reply)


def required[T](read: Callable[[Any], T], missing: Callable[[], LookupError]) -> Callable[[Any], T]:
    """A reader that raises for a null or empty reply."""

    def checked(reply: Any) -> T:
        if reply is None or reply == []:
            raise missing()
        return read(reply)

    return checked


def redis_range(start: int | None, stop: int | None) -> tuple[int, int]:
    """The slice `[start:stop]` as Redis's indexes, of which the second is included."""
    if stop == 0:
        return 1, 0
    return int64(start or 0), -1 if stop is None else int64(stop - 1)


class View(Modal[Mode]):
    """One key as a data type. The key need not exist. Operations raise WrongTypeError if it has another type."""

    def __init__(self, client: Operations[Mode], key: bytes) -> None:
        self._client = client
        self._awaited = client._awaited
        self.key = key

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.key!r}>"

    @key_operation
    def clear(self, /, **options: Unpack[Options]) -> Command[None]:
        """Delete the key: what the node has seen of it is gone, concurrent additions stay."""
        return self._on("DEL", (), nothing, options)

    def _on[T](self, name: str, args: Iterable[Arg], read: Callable[[Any], T], options: Options) -> Command[T]:
        return make_command((name, checked_bytes(self.key), *args), read, options)

    def _on_all[T](
        self, name: str, items: Sequence[bytes], read: Callable[[Any], T], options: Options, idle: T
    ) -> Command[T]:
        """A command on items of bytes. Without any, the result is `idle`, and nothing is sent."""
        return self._on(name, map(checked_bytes, items), read, options) if items else self._idle(idle, options)

    def _idle[T](self, result: T, options: Options) -> Command[T]:
        checked_bytes(self.key)
        return answered(result, options)
