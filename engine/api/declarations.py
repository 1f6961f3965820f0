"""The decorators that declare a type's operations, in `types/NAME/view.py`.

A declared method is the embedded operation, unchanged. The build (wheels/interfaces.py) reads the decorators, and
generates the client's method with the same signature and docstring, its retry table, the accessors and the exports.
So a declaration may only name what the client can import without the engine: `types/coding.py`, or the type's own
`coding.py`.

Operations that only the client has are declared in a view's nested protocol `_ClientOnly`. A view module's
`OTHER_COMMANDS` lists, by `Retry` or "read", commands for the client's `execute` that no operation sends.
"""

from collections.abc import Callable, Iterable
from typing import Any, Literal, TypedDict, Unpack

__all__ = ["accessor", "embedded_read", "embedded_write", "read", "write"]

# See the client's `Safety`. A "conditional" command is repeatable unless it has an option such as NX.
Retry = Literal["repeatable", "conditional", "once", "single"]


class Request(TypedDict, total=False):
    """What the client's method cannot take from the embedded one. A lambda may name any of the method's parameters."""

    name: str  # of the client's method; required for a special method such as `__len__`
    without: str  # a parameter that the client lacks
    returns: object  # the client's result type
    args: Callable[..., Iterable[object]]  # a lambda that gives the words for `...` in the command
    reply: Callable[..., object]  # reads the reply, its first parameter; by default `coding.reader_of` the result type
    empty: object  # if a starred parameter has no items: the result, or as a string the command to send instead


def accessor[C](name: str, docstring: str, *, lazy: bool = False) -> Callable[[C], C]:
    """Declare the method `name(key)` of databases, batches and clients. `lazy`: import the view on first use."""
    return embedded_read


def read[F](command: str, **request: Unpack[Request]) -> Callable[[F], F]:
    """Declare a read. `command` is its Redis command without the key, such as "HMGET *fields".

    A word that names a parameter is coded by `coding.coder_of` its annotation. A starred one gives several words.
    """
    return embedded_read


def write[F](command: str, retry: Retry = "once", **request: Unpack[Request]) -> Callable[[F], F]:
    """Declare a write, which a batch can record. `command` is as for `read`."""
    return embedded_write


def embedded_read[F](method: F) -> F:
    """Declare a read that the client lacks."""
    return method


def embedded_write[F](method: F) -> F:
    """Declare a write that the client lacks."""
    function: Any = method
    function.writes = True
    return method
