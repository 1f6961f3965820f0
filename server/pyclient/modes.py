"""Defines each client method once, for the three ways to call it: blocking, awaited, and recorded in a pipeline.

A class that is generic in `Mode` declares its methods with `operation`, `key_operation` or `procedure`. The mode of an
instance decides whether a call returns the result, a coroutine or a `Later`, at run time and for type checkers.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import wraps
from types import MethodType
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeVar, final, overload

from everwrite.client.commands import Command

if TYPE_CHECKING:
    from everwrite.client.pipeline import Later

__all__ = ["Awaited", "Blocking", "Modal", "Mode", "Recorded", "complete", "key_operation", "operation", "procedure"]

P = ParamSpec("P")
T = TypeVar("T")


@final
class Blocking:
    """The mode in which a call returns its result."""


@final
class Awaited:
    """The mode in which a call returns a coroutine."""


@final
class Recorded:
    """The mode in which a call returns a `Later`."""


Mode = TypeVar("Mode")


class Modal[Mode]:
    """An object with methods that follow its mode."""

    _awaited = False  # whether the mode is `Awaited`


def complete[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never suspends, because all of its I/O blocks."""
    try:
        coroutine.send(None)
    except StopIteration as done:
        result: T = done.value
        return result
    coroutine.close()
    raise RuntimeError("a call of the blocking client tried to suspend")


class Method[**P, T]:
    """A descriptor that binds one of two functions, by the mode of the instance."""

    def __init__(self, plain: Callable[..., Any], awaited: Callable[..., Coroutine[Any, Any, Any]]) -> None:
        self._functions = (plain, awaited)

    def __set_name__(self, owner: type, name: str) -> None:
        # multiprocessing pickles a bound method by its name.
        for function in self._functions:
            function.__name__ = name

    @overload
    def __get__(self, instance: None, owner: type) -> Callable[..., Any]: ...
    @overload
    def __get__(self, instance: Modal[Blocking], owner: type) -> Callable[P, T]: ...
    @overload
    def __get__(self, instance: Modal[Awaited], owner: type) -> Callable[P, Coroutine[Any, Any, T]]: ...
    @overload
    def __get__(self, instance: Modal[Recorded], owner: type) -> Callable[P, Later[T]]: ...
    def __get__(self, instance: Any, owner: Any) -> Callable[..., Any]:
        if instance is None:
            return self._functions[bool(owner._awaited)]
        return MethodType(self._functions[instance._awaited], instance)


def operation[**P, T](build: Callable[P, Command[T]]) -> Method[P, T]:
    """A method that passes the command of the function `build` to its object's `_call`."""
    return _sending(build, lambda self, /, *args, **options: self._call(build(*args, **options)))


def key_operation(command: str) -> Callable[[Callable[Concatenate[Any, P], Command[T]]], Method[P, T]]:
    """Decorates a view's method that returns this Redis command, which the view's client then sends or records."""

    def decorate(build: Callable[Concatenate[Any, P], Command[T]]) -> Method[P, T]:
        vars(build)["command"] = command  # for the rights of HTTP routes
        return _sending(build, lambda self, /, *args, **options: self._client._call(build(self, *args, **options)))

    return decorate


def _sending[**P, T](build: Callable[..., Command[T]], plain: Callable[..., Any]) -> Method[P, T]:
    async def awaited(self: Any, /, *args: Any, **options: Any) -> Any:
        return await plain(self, *args, **options)

    return Method(wraps(build)(plain), wraps(build)(awaited))


def procedure[**P, T](steps: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]) -> Method[P, T]:
    """Decorates a coroutine method that awaits nothing but the connection pool, so that it can also block."""

    @wraps(steps)
    def plain(self: Any, /, *args: Any, **options: Any) -> T:
        return complete(steps(self, *args, **options))

    return Method(plain, steps)
