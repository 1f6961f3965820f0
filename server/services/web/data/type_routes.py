"""The routes of a data type. Their commands and rights derive from its operations in `everwrite/types/NAME/view.py`.

An operation is named by the client's method, such as `SetView.add`, which checks and codes the arguments.
"""

from collections.abc import Callable, Iterable
from typing import Any, NoReturn

from everwrite.client.commands import Arg, word
from everwrite.server.commands.handlers.command_table import BY_NAME
from everwrite.server.services.web.data.operations import Call, Command, Operations, Steps
from everwrite.server.services.web.error_responses import bad_request, not_found

__all__ = ["TypeRoutes", "command_of", "right_of"]

Reader = Callable[[Any], Any]


class _Coder:
    """Stands in for the client's view, so that an operation returns its command and the reader of its reply."""

    def __init__(self, call: Call) -> None:
        self._call = call

    def _on(self, name: str, args: Iterable[Arg], read: Reader, options: object) -> tuple[Command, Reader]:
        command = name.encode(), self._call.key, *map(word, args)
        self._call.authorize(command)  # the arguments can select another command than the route's right
        return command, read

    def _idle(self, result: object, options: object) -> NoReturn:
        raise bad_request("the request has no items")


def command_of(operation: Any, call: Call, *args: object, **named: object) -> Command:
    """The command of an operation on the call's key. Raises `ApiError` unless the user may run it."""
    command: Command = operation.__wrapped__(_Coder(call), *args, **named)[0]
    return command


def right_of(operation: Any) -> str:
    """The right for an operation. It has its command's arity, since the ACL check passes a malformed command."""
    return f"{operation.command} {{}}" + " 0" * (abs(BY_NAME[operation.command.lower()].arity) - 2)


class TypeRoutes(Operations):
    """The routes of a type. One that needs more than `expose` has a handler, with `right_of` and `command_of`."""

    def expose(self, route: str, operation: Any, summary: str, *, body: Any = None, response: Any = None) -> None:
        """Serve an operation as `route`. Its arguments are the name in the path, and the bytes or `Body.arguments`.

        `response` is None, `bytes`, or a struct of the result; the struct's `of(call, reply)` may build it instead.
        A GET with a name answers 404 for a null or false reply.
        """
        name = route.rpartition("/")[2].strip("{}") if route.endswith("}") else ""
        looks_up = bool(name) and route.startswith("GET")

        def handler(call: Call) -> Steps:
            args = [call.name] if name else []
            if body is not None:
                args += [call.body] if body is bytes else call.body.arguments()
            command, read = operation.__wrapped__(_Coder(call), *args)
            reply = yield command
            if looks_up and (reply is None or read(reply) is False):
                raise not_found(f"there is no such {name}")
            if hasattr(response, "of"):
                return response.of(call, reply)
            return None if response is None else response(read(reply))

        handler.__doc__ = summary
        self.add(route, right_of(operation), body=body, response=response)(handler)
