"""The filters of CLIENT LIST and CLIENT KILL: those of Redis, and Valkey's additions."""

from collections.abc import Callable, Container, Mapping, Sequence
from itertools import takewhile
from typing import Any, Final

from everwrite.crdt.database_keys import DATABASES
from everwrite.server.commands.resp.arguments import SYNTAX, CommandError, integer, shown, word

__all__ = ["Filters", "is_filter"]

# Of the fields of a client's line.
_Test = Callable[[Mapping[str, Any]], bool]

_TYPES: Final = ("normal", "master", "primary", "replica", "slave", "pubsub")
_FLAGS: Final = b"OSMPxbtRBdcuAUreTIiEN"
_TEXTS: Final = ("addr", "laddr", "name", "lib-name", "lib-ver")
_NEGATABLE: Final = (*_TEXTS, "id", "type", "user", "flags", "db", "capa", "ip")
_NAMES: Final = frozenset({*_NEGATABLE, *(f"not-{name}" for name in _NEGATABLE), "skipme", "maxage", "idle"})


def is_filter(argument: bytes) -> bool:
    """Whether an argument names a filter."""
    return word(argument) in _NAMES


class Filters:
    """The filters in `words`, of which the last of each name counts. Raises `CommandError`.

    `caller` is the id of the client that has sent them, and `users` are the names of all users.
    """

    def __init__(self, words: Sequence[bytes], caller: int, users: Container[bytes]) -> None:
        self._caller, self._users = caller, users
        self._tests: dict[str, _Test] = {}
        at = 0
        while at < len(words):
            if at + 1 == len(words) or not is_filter(words[at]):
                raise CommandError(SYNTAX)
            name, values = word(words[at]), [words[at + 1]]
            if name in ("id", "not-id"):
                values += takewhile(bytes.isdigit, (words[each] for each in range(at + 2, len(words))))
            self._tests[name] = self._test(name.removeprefix("not-"), values)
            at += 1 + len(values)

    def accept(self, fields: Mapping[str, Any]) -> bool:
        """Whether a client with these fields in CLIENT LIST passes all filters."""
        return all(test(fields) != name.startswith("not-") for name, test in self._tests.items())

    def _test(self, name: str, values: list[bytes]) -> _Test:
        value = values[0]
        match name:
            case "id":
                ids = {_positive(each, "client-id", "ERR client-id should be greater than 0") for each in values}
                return lambda fields: fields["id"] in ids
            case "maxage" | "idle":
                seconds = _positive(value, name, f"ERR {name} is not an integer or out of range")
                return lambda fields: bool(fields[name.removeprefix("max")] >= seconds)
            case "type":
                if word(value) not in _TYPES:
                    raise CommandError(f"ERR Unknown client type '{shown(value)}'")
                return lambda fields: word(value) == ("pubsub" if "P" in fields["flags"] else "normal")
            case "user":
                if value not in self._users:
                    raise CommandError(f"ERR No such user '{shown(value)}'")
                return lambda fields: bool(fields["user"] == value)
            case "skipme":
                if word(value) not in ("yes", "no"):
                    raise CommandError(SYNTAX)
                return lambda fields: fields["id"] != self._caller or word(value) == "no"
            case "flags":
                if not {*value} <= {*_FLAGS}:
                    raise CommandError(f"ERR Unknown flags found in the provided filter: {shown(value)}")
                flags = {*value.decode()}
                return lambda fields: flags <= {*fields["flags"]}
            case "db":
                if not 0 <= (number := integer(value, "ERR DB is not an integer or out of range")) < DATABASES:
                    raise CommandError(f"ERR DB number should be between 0 and {DATABASES - 1}")
                return lambda fields: bool(fields["db"] == number)
            case "capa":
                raise CommandError("ERR the filter CAPA is not supported by Everwrite: capabilities are not recorded")
            case "ip":
                return lambda fields: bool(fields["addr"].rpartition(":")[0].strip("[]").encode() == value)
        return lambda fields: bool(fields[name].encode() == value)


def _positive(text: bytes, name: str, not_integer: str) -> int:
    if (number := integer(text, not_integer)) <= 0:
        raise CommandError(f"ERR {name} should be greater than 0")
    return number
