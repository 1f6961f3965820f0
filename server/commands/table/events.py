"""A column of the command table: the rule in pubsub/notifications.py of each command with irregular events."""

from typing import Final

__all__ = ["EVENT_RULES"]

_COMMANDS: Final = {
    "set": "set setex psetex",
    "set many": "mset msetnx msetex",
    "set documents": "json.mset",
    "delete": "del unlink getdel delex",
    "expire": "expire pexpire expireat pexpireat getex",
    "increment": "increx",
    "rename": "rename renamenx move ew.move",
    "copy": "copy",
    "restore": "restore",
    "move item": "lmove blmove rpoplpush brpoplpush",
    "move member": "smove",
    "pop first": "blpop brpop lmpop blmpop bzpopmin bzpopmax zmpop bzmpop",
    "add scored": "zadd",
    "expire fields": "hexpire hpexpire hexpireat hpexpireat",
    "change fields": "hsetex hgetex",
}
EVENT_RULES: Final = {name: rule for rule, names in _COMMANDS.items() for name in names.split()}
