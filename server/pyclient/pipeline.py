"""Many commands in one round trip: recorded first, then sent together."""

from typing import Any, TypeVar

from everwrite.client.commands import Command
from everwrite.client.modes import Recorded
from everwrite.client.operations import Operations

__all__ = ["Later", "Recorder", "checked"]

T = TypeVar("T")


class Later[T]:
    """The result of a command in a pipeline, once that has run."""

    __slots__ = ("_done", "_result")

    def __init__(self) -> None:
        self._done = False
        self._result: Any = None

    @property
    def value(self) -> T:
        """The command's result; raises its error, or RuntimeError before the pipeline has run."""
        if not self._done:
            raise RuntimeError("the pipeline hasn't run: call run() first")
        if isinstance(self._result, Exception):
            raise self._result
        result: T = self._result
        return result

    def settle(self, result: T | Exception) -> None:
        """Set the result, or the exception to raise."""
        self._done, self._result = True, result


class Recorder[Client](Operations[Recorded]):
    """What both clients' pipelines record with. Each method returns a `Later`."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self.commands: list[Command[Any]] = []
        self.results: list[Later[Any]] = []

    def __len__(self) -> int:
        return len(self.commands)

    def _call(self, command: Command[T]) -> Later[T]:
        if command.options:
            raise TypeError("timeout and consistency apply to the whole pipeline: pass them to run()")
        later: Later[T] = Later()
        self.commands.append(command)
        self.results.append(later)
        return later

    def take(self) -> tuple[list[Command[Any]], list[Later[Any]]]:
        """What is recorded; the pipeline is empty then."""
        taken = self.commands, self.results
        self.commands, self.results = [], []
        return taken


def checked(results: list[Any]) -> list[Any]:
    """The results, or the first error among them."""
    for result in results:
        if isinstance(result, Exception):
            raise result
    return results
