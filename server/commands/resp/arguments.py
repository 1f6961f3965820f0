"""Argument parsing and error replies for command handlers written in Python."""

from typing import Final

from everwrite.server.commands.resp.resp import Error, Simple

__all__ = [
    "LATER",
    "NOT_INTEGER",
    "OK",
    "RESERVED_KEY",
    "SYNTAX",
    "WRONG_TYPE",
    "CommandError",
    "integer",
    "shown",
    "word",
    "wrong_arity",
]

OK: Final = Simple("OK")
NOT_INTEGER: Final = Error("ERR value is not an integer or out of range")
RESERVED_KEY: Final = Error("ERR the key begins with a prefix that is reserved for the databases 1 to 15")
SYNTAX: Final = Error("ERR syntax error")
WRONG_TYPE: Final = Error("WRONGTYPE Operation against a key holding the wrong kind of value")
# What a control command returns if it replies later, through `Frontend.reply`.
LATER: Final = object()


class CommandError(Exception):
    """Ends a command with an error reply. `text` begins with the error's code."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.reply = Error(text)


def word(arg: bytes) -> str:
    """A command or option name, in lower case."""
    return arg.lower().decode("utf-8", "replace")


def shown(arg: bytes) -> str:
    """At most 128 bytes of what a client sent, for an error text."""
    return arg[:128].decode("utf-8", "replace")


def integer(arg: bytes, error: str = NOT_INTEGER) -> int:
    """Parse a signed 64-bit integer as Redis does. Raises `CommandError(error)`."""
    if len(arg) <= 20 and arg.removeprefix(b"-").isdigit():
        value = int(arg)
        if b"%d" % value == arg and -(1 << 63) <= value < 1 << 63:
            return value
    raise CommandError(error)


def wrong_arity(name: str) -> CommandError:
    """The error for a wrong number of arguments."""
    return CommandError(f"ERR wrong number of arguments for '{name}' command")
