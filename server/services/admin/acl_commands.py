"""The ACL command. A change of a user is computed at the client's node and stored by the region's leader."""

import functools
import secrets
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Final

import trio
from msgspec.structs import replace

from everwrite.errors import translating
from everwrite.server.commands.auth.directory import NAME, NO_PASSWORD, decode_user, encode_user
from everwrite.server.commands.auth.passwords import digest_of
from everwrite.server.commands.auth.rules import CATEGORIES, DEFAULT, OPEN_DEFAULT, RuleError, User, apply_rules
from everwrite.server.commands.handlers.command_table import TABLE, row_of
from everwrite.server.commands.resp.arguments import OK, SYNTAX, CommandError, integer, shown, word, wrong_arity
from everwrite.server.commands.resp.decoding import decode, error_text
from everwrite.server.commands.resp.resp import Error, encode

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.services.admin.access import Access
    from everwrite.server.services.admin.host import Handlers

__all__ = ["AclCommands"]

USERS_MAX: Final = 4096
ATTEMPTS_MAX: Final = 5


class AclCommands:
    """The handlers of ACL. `run(command)` runs an encoded command at the region's leader and returns its RESP2
    reply."""

    def __init__(self, access: Access, run: Callable[[bytes], Awaitable[bytes]]) -> None:
        self._access, self._directory, self._run = access, access.directory, run
        self._changing = trio.StrictFIFOLock()

    def handlers(self) -> Handlers:
        """The handlers by row name."""
        return {
            "acl|cat": _categories,
            "acl|deluser": self._delete,
            "acl|dryrun": self._dry_run,
            "acl|genpass": _generate_password,
            "acl|getuser": self._get,
            "acl|list": lambda client, args: [user.describe(name) for name, user in sorted(self._users().items())],
            "acl|log": self._log,
            "acl|save": lambda client, args: OK,
            "acl|setuser": self._set,
            "acl|users": lambda client, args: sorted(self._users()),
            "acl|whoami": lambda client, args: client.user or DEFAULT,
            "ew.admin": lambda client, args: OK,
        }

    def _users(self) -> dict[bytes, User]:
        self._directory.refresh()
        return self._directory.users

    def _user(self, name: bytes) -> User | None:
        self._directory.refresh_user(name)
        return self._directory.users.get(name)

    def _get(self, client: Client, args: list[bytes]) -> object:
        user = self._user(args[2])
        if user is None:
            return None
        root, *others = user.selectors
        passwords = [each.hex() for each in user.passwords]
        selectors = [each.fields() for each in others]
        return {"flags": user.flags(), "passwords": passwords, **root.fields(), "selectors": selectors}

    def _dry_run(self, client: Client, args: list[bytes]) -> object:
        name, words = args[2], args[3:]
        if self._user(name) is None:
            return Error(f"ERR User '{shown(name)}' not found")
        row = row_of(words)
        if row is None:
            return Error(f"ERR Command '{shown(words[0])}' not found")
        if not row.accepts(len(words)):
            raise wrong_arity(row.name)
        denial = self._access.policy.check(name, words, client.database)
        if denial is None:
            return OK
        reason, subject = denial
        if reason == "database":
            return b"User %s has no permissions to access database %s" % (name, subject)
        verb = b"run" if reason == "command" else b"access"
        return b"User %s has no permissions to %s the '%s' %s" % (name, verb, subject, reason.encode())

    def _log(self, client: Client, args: list[bytes]) -> object:
        if len(args) > 3:
            return SYNTAX
        if len(args) == 3 and word(args[2]) == "reset":
            self._access.audit.reset()
            return OK
        return self._access.audit.recent(integer(args[2]) if len(args) == 3 else 10)

    def _set(self, client: Client, args: list[bytes]) -> object:
        name, rules = args[2], args[3:]
        if not NAME.fullmatch(name):
            return Error("ERR Usernames can't contain spaces or null characters, and have 1 to 256 bytes")
        if self._user(name) is None and len(self._directory.users) >= USERS_MAX:
            return Error(f"ERR a cluster has at most {USERS_MAX} users")

        async def edit(user: User | None, applied: list[bytes]) -> User:
            user = user or (OPEN_DEFAULT if name == DEFAULT else User(b""))
            user = replace(user, salt=user.salt or self._access.salt_for(name))
            with translating(RuleError, CommandError, "ERR "):
                user = await trio.to_thread.run_sync(apply_rules, user, rules, applied, limiter=self._hashing)
            if name == DEFAULT and user.enabled and any(map(self._revokes_local_password, rules)):
                raise CommandError("ERR 'default' has a password in the node's settings, which ACL rules cannot remove")
            return user

        async def work() -> object:
            await self._change(client, name, edit)
            return OK

        return self._access.later(client, work)

    def _revokes_local_password(self, rule: bytes) -> bool:
        digests = self._directory.local_digests
        if rule.startswith(b"<"):
            return digest_of(rule[1:]) in digests
        return any(rule.lower() in (b"reset", b"resetpass", b"nopass", b"!" + each.hex().encode()) for each in digests)

    @functools.cached_property
    def _hashing(self) -> trio.CapacityLimiter:
        # Not the limiter of logins: a flood of those must not hold up a revocation.
        return trio.CapacityLimiter(1)

    def _delete(self, client: Client, args: list[bytes]) -> object:
        names: Sequence[bytes] = list(dict.fromkeys(args[2:]))
        if DEFAULT in names:
            return Error("ERR The 'default' user cannot be removed")

        async def remove(user: User | None, applied: list[bytes]) -> None:
            return None

        async def work() -> object:
            return sum([await self._change(client, name, remove) for name in names if NAME.fullmatch(name)])

        return self._access.later(client, work)

    async def _change(
        self, client: Client, name: bytes, edit: Callable[[User | None, list[bytes]], Awaitable[User | None]]
    ) -> bool:
        """Replace a user by what `edit` makes of it, atomically within the region. Returns whether it existed."""
        async with self._changing:
            self._access.spared.add(client.id)
            try:
                self._directory.refresh_user(name)
                record = self._directory.records.get(name, b"")
                for _ in range(ATTEMPTS_MAX):
                    applied: list[bytes] = []
                    changed = encode_user(await edit(_readable(record), applied))
                    rules = applied if self._directory.keeps_histories else []
                    reply = await self._run(encode([b"EW.PUTUSER", name, record, changed, *rules]))
                    if reply.startswith(b"-"):
                        raise CommandError(error_text(reply))
                    if reply.startswith(b"+"):
                        return bool(record)
                    record = decode(reply)
                raise CommandError("ERR the user keeps changing; nothing was done: try again")
            finally:
                self._directory.refresh_user(name)
                self._access.spared.discard(client.id)
                self._keep_or_end(client)

    def _keep_or_end(self, client: Client) -> None:
        user = self._directory.users.get(client.user or DEFAULT)
        if user is not None and user.passwords and client.credential == NO_PASSWORD:
            # The connection that sets a first password knows it.
            client.credential = user.passwords[0]
        self._access.end_if_revoked(client)


def _readable(record: bytes) -> User | None:
    try:
        return decode_user(record)
    except ValueError:
        return User(b"")


def _categories(client: Client, args: list[bytes]) -> object:
    if len(args) > 3:
        return SYNTAX
    if len(args) == 2:
        return CATEGORIES
    if word(args[2]) not in CATEGORIES:
        return Error(f"ERR Unknown category '{shown(args[2])}'")
    return [row.name for row in TABLE if f"@{word(args[2])}" in row.categories]


def _generate_password(client: Client, args: list[bytes]) -> object:
    if len(args) > 3:
        return SYNTAX
    bits = integer(args[2]) if len(args) == 3 else 256
    if not 0 < bits <= 4096:
        return Error(
            "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to 4096"
        )
    return secrets.token_hex(512)[: (bits + 3) // 4]
