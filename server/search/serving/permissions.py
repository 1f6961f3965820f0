"""Key ACLs. As in Redis, a user needs all keys that an index can cover: counts and scores would reveal the others."""

import re
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from everwrite.crdt.database_keys import database_number
from everwrite.server.commands.auth.rules import DEFAULT, Selector, User
from everwrite.server.commands.resp import glob
from everwrite.server.commands.resp.arguments import CommandError, shown

if TYPE_CHECKING:
    from everwrite.server.search.schema.definitions import Definition

__all__ = ["KeysDenied", "check_keys"]

# It ends with a `*` that is neither escaped nor in a class, and so matches every extension of what it matches.
_OPEN_ENDED: Final = re.compile(rb"(?:\\.|\[(?:\\.|[^\\\]]-.|[^\\\]])*+\]|[^\\\[])*\*", re.DOTALL)


class KeysDenied(CommandError):
    """A `user` lacks access to some keys of an index. `pattern` stands for them in the logs."""

    def __init__(self, user: bytes, index: bytes, pattern: bytes) -> None:
        super().__init__(
            f"NOPERM User {shown(user)} has no permissions to access all keys of the index '{shown(index)}'"
        )
        self.user, self.pattern = user, pattern


def _covers(selector: Selector, prefix: bytes, access: int) -> bool:
    return any(
        granted & access == access and _OPEN_ENDED.fullmatch(pattern) and glob.matches(pattern, prefix)
        for pattern, granted in selector.keys
    )


def check_keys(
    users: Mapping[bytes, User],
    name: bytes,
    command: list[bytes],
    database: int,
    definition: Definition,
    access: int,
    index: bytes = b"",
) -> None:
    """Raise `KeysDenied` unless one selector allows the command, its database, and `access` to all prefixes.

    `index` is the name for the error, if that is not the command's first argument.
    """
    user, verb = users.get(name or DEFAULT), command[0].lower()
    for selector in user.selectors if user is not None else ():
        if selector.unrestricted or (
            selector.databases >> database_number(database) & 1
            and selector.allowed() & {verb, b"%s|%s" % (verb, command[1].lower())}
            and all(_covers(selector, prefix, access) for prefix in definition.prefixes)
        ):
            return
    selectors = user.selectors if user is not None else ()
    uncovered = (each for each in definition.prefixes if not any(_covers(x, each, access) for x in selectors))
    raise KeysDenied(name or DEFAULT, index or command[1], next(uncovered, definition.prefixes[0]) + b"*")
