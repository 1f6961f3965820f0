"""The base of the client's views, which the build generates from `everwrite/types/NAME/view.py`."""

from collections.abc import Callable, Iterable
from typing import Any

from everwrite.client.commands import Arg, Command, Options, answered, make_command
from everwrite.client.modes import Modal, Mode
from everwrite.types.coding import checked_bytes


class ClientView(Modal[Mode]):
    """One key as a data type. The key need not exist. Operations raise WrongTypeError if it has another type."""

    def __init__(self, client: Modal[Mode], key: bytes) -> None:
        self._client = client
        self._awaited = client._awaited
        self.key = key

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.key!r}>"

    def _on[T](self, name: str, args: Iterable[Arg], read: Callable[[Any], T], options: Options) -> Command[T]:
        return make_command((name, checked_bytes(self.key), *args), read, options)

    def _idle[T](self, result: T, options: Options) -> Command[T]:
        """The result of an operation without items, for which nothing is sent."""
        checked_bytes(self.key)
        return answered(result, options)
