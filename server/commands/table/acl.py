"""Rows of the command table: access control."""

from typing import Final

from everwrite.errors import translating
from everwrite.server.commands.handlers.merges import Merge, Outcome
from everwrite.server.commands.handlers.rows import Row
from everwrite.server.commands.handlers.store_calls import StoreCall
from everwrite.server.commands.resp.arguments import OK, CommandError

_ADMIN = "admin noscript loading stale"
_OPEN = "noscript loading stale"
_SECRET = f"{_ADMIN} skip_monitor skip_slowlog"


def _put_user(call: StoreCall) -> object:
    with translating(ValueError, CommandError, "ERR EW.PUTUSER: "):
        current = call.host.access.put_user(*call.args[1:])
    return OK if current is None else current


_USERS: Final = Merge(Outcome.ORDERED, "Concurrent changes all apply, and a revocation wins over a conflicting grant.")

ROWS: tuple[Row, ...] = (
    Row("acl", -2, "", "", "6.0.0", "Manage users and their permissions"),
    Row("acl|cat", -2, _OPEN, "", "6.0.0", "List the categories, or the commands of one", syntax="[category]"),
    Row("acl|deluser", -3, f"{_ADMIN} audit_subject", "", "6.0.0", "Delete users and close their connections",
        syntax="username...", merge=_USERS),
    Row("acl|dryrun", -4, f"{_SECRET} no_audit", "", "7.0.0", "Check whether a user may run a command",
        syntax="username command [argument...]"),
    Row("acl|genpass", -2, _OPEN, "", "6.0.0", "Generate a random password", syntax="[bits]"),
    Row("acl|getuser", 3, f"{_ADMIN} no_audit", "", "6.0.0", "Get the rules of a user", syntax="username",
        differs="Passwords are shown as salted scrypt hashes."),
    Row("acl|list", 2, f"{_ADMIN} no_audit", "", "6.0.0", "List the users with their rules",
        differs="Passwords are shown as salted scrypt hashes."),
    Row("acl|load", 2, _ADMIN, "", "6.0.0", "Not supported: users are stored in the database, not in a file"),
    Row("acl|log", -2, f"{_ADMIN} no_audit", "", "6.0.0", "List this node's recent denials and failed logins",
        syntax="[count|RESET]"),
    Row("acl|save", 2, _ADMIN, "", "6.0.0", "Do nothing: changes to users are already durable"),
    Row("acl|setuser", -3, f"{_SECRET} audit_subject", "", "6.0.0", "Create or change a user, in all regions",
        syntax="username [rule...]", merge=_USERS,
        differs="Disabling a user, or removing a password, closes the connections that used it."),
    Row("acl|users", 2, f"{_ADMIN} no_audit", "", "6.0.0", "List the users"),
    Row("acl|whoami", 2, _OPEN, "", "6.0.0", "Get the connection's user"),
    Row("ew.admin", 1, f"{_ADMIN} no_audit all_databases", "", "0.2.0",
        "Do nothing: the right to this command opens the HTTP admin routes"),
    Row("ew.putuser", -4, f"{_SECRET} may_replicate routed everywhere internal", "", "0.2.0",
        "Used between nodes: replace the record of a user if it is the expected one", run=_put_user, merge=_USERS),
)  # fmt: skip
