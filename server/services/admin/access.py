"""A node's access control: its users, their logins on the Redis port, and the end of logins that were revoked."""

import hashlib
import logging
import math
import os
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

import trio

from everwrite.errors import EverwriteError, translating
from everwrite.server.commands.auth.audit import Audit
from everwrite.server.commands.auth.directory import CERTIFICATE, NO_PASSWORD, Directory
from everwrite.server.commands.auth.logins import Logins, TooManyLogins
from everwrite.server.commands.auth.passwords import SALT_BYTES, read_password_file
from everwrite.server.commands.auth.rules import DEFAULT, User
from everwrite.server.commands.resp.arguments import LATER, CommandError
from everwrite.server.commands.resp.resp import Error, encode
from everwrite.server.common.settings.config import PASSWORD_VARIABLE
from everwrite.server.common.settings.file_changes import Reloader
from everwrite.server.common.util.callers import Caller
from everwrite.server.common.util.fair_shares import OnOveruse, ignore_overuse

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.services.admin.host import Host

__all__ = ["Access"]

logger = logging.getLogger("everwrite.audit")

# A client that has to log in and has not done so by then is disconnected.
LOGIN_SECONDS: Final = 10.0
REVIEW_SECONDS: Final = 0.4  # below the period of the idle poll, so that jitter skips no review
WRONG_PASSWORD: Final = "WRONGPASS invalid username-password pair or user is disabled."


class Access:
    """Access control of one node. Raises `ConfigError` if the password file is unusable."""

    def __init__(self, host: Host, on_overuse: OnOveruse = ignore_overuse) -> None:
        self._frontend, self._file = host.frontend, host.config.password_file
        self.policy = self._frontend.policy
        self.audit = Audit()
        self.directory = Directory(host.store, self.policy)
        self.logins = Logins(self.directory, self.audit, on_overuse)
        # Connections that are changing users: they keep their login until they have their reply.
        self.spared: set[int] = set()
        self._certs = host.config.certs
        self._reviewed_at = -math.inf
        self._stored, self._stored_names = trio.Event(), set[bytes]()
        self._send, self._receive = trio.open_memory_channel[tuple["Client", Callable[[], Awaitable[object]]]](math.inf)
        self._reloader = Reloader(
            [self._file], partial(logger.error, "passwords: the old ones stay in use: %s [event=passwords_refused]")
        )
        self.directory.set_local_passwords(self._read_passwords())
        self.directory.watchers.append(self._end_revoked)
        self.policy.watch(self.record)

    async def run(self) -> None:
        """Run the commands that reply later, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._apply_stored)
            async for client, work in self._receive:
                nursery.start_soon(self._reply, client, work)

    def review(self) -> None:
        """Take changed users and passwords, and close overdue anonymous connections. Call it several times a second."""
        if trio.current_time() < self._reviewed_at + REVIEW_SECONDS:
            return
        self._reviewed_at = trio.current_time()
        if passwords := self._reloader.reload(self._read_passwords):
            self.directory.set_local_passwords(passwords)
            logger.info("passwords: %s was reloaded [event=passwords_reloaded]", self._file)
        self.directory.refresh()
        if self.policy.requires_login:
            self._frontend.client_control.close_anonymous(LOGIN_SECONDS)

    def put_user(self, name: bytes, expected: bytes, record: bytes, *rules: bytes) -> bytes | None:
        """`Directory.put` at the leader, whose policy checks scripts and transactions and so must not lag."""
        self._stored_names.add(name)
        self._stored.set()
        return self.directory.put(name, expected, record, rules)

    def salt_for(self, name: bytes) -> bytes:
        """The salt of a new user. It is the same in the whole cluster, so that concurrent creations can merge."""
        if self._certs is not None:
            with suppress(OSError):
                return hashlib.sha256(self._certs.ca.read_bytes() + name).digest()[:SALT_BYTES]
        return os.urandom(SALT_BYTES)

    def later(self, client: Client, work: Callable[[], Awaitable[object]]) -> object:
        """Reply to a control command with what `work` returns, or the `CommandError` that it raises."""
        self._send.send_nowait((client, work))
        return LATER

    def log_in(self, client: Client, name: bytes, password: bytes, then: Callable[[], object]) -> object:
        """Authenticate a connection, and reply with the result of `then`. Returns what a control handler returns."""

        def accept(credential: bytes | None) -> object:
            if credential is None:
                raise CommandError(WRONG_PASSWORD)
            users = self.directory.users
            before = users.get(client.user or DEFAULT)
            if self._listens(client) and (before is None or not users[name].covers(before)):
                # What it receives would outlive a revocation of the user that was allowed to ask for it.
                client.close_after_reply()
            client.user = b"" if name == DEFAULT else name
            client.credential, client.anonymous = credential, False
            return then()

        async def verify() -> object:
            with translating(TooManyLogins, CommandError, "ERR "):
                return accept(await self.logins.verify(name, password, client.address, "toplevel"))

        if self._frontend.scripts.busy:
            with translating(TooManyLogins, CommandError, "ERR "):
                return accept(self.logins.verify_blocking(name, password, client.address))
        self.directory.refresh_user(name)
        credential = self.logins.recall(name, password)
        return self.later(client, verify) if credential is None else accept(credential)

    def log_in_by_certificate(self, client: Client, names: list[bytes]) -> None:
        """Authenticate a new connection as the first of these users. Without one, it needs AUTH as others do."""
        if (name := self.directory.certified(names)) is not None:
            client.user, client.credential, client.anonymous = b"" if name == DEFAULT else name, CERTIFICATE, False

    def log_out(self, client: Client) -> None:
        """Make a connection anonymous again, as RESET does."""
        client.user, client.credential, client.anonymous = b"", NO_PASSWORD, True

    def end_if_revoked(self, client: Client) -> None:
        """Close a connection, after its current reply, if its login no longer holds."""
        if not self.directory.is_valid(client.user or DEFAULT, client.credential):
            client.close_after_reply()

    def statistics(self) -> dict[str, int]:
        """Counters under the names that Redis's INFO has."""
        names = {"auth": "auth", "command": "cmd", "key": "key", "channel": "channel", "database": "db"}
        return {f"acl_access_denied_{name}": self.audit.counts[reason] for reason, name in names.items()}

    def _read_passwords(self) -> list[bytes]:
        variable = os.fsencode(os.environ.get(PASSWORD_VARIABLE, ""))
        return read_password_file(self._file) if self._file else [*filter(None, [variable])]

    async def _apply_stored(self) -> None:
        while True:
            await self._stored.wait()
            self._stored = trio.Event()
            with suppress(EverwriteError):  # `review` reports a failed store
                while self._stored_names:
                    self.directory.refresh_user(self._stored_names.pop())

    async def _reply(self, client: Client, work: Callable[[], Awaitable[object]]) -> None:
        try:
            reply = await work()
        except CommandError as error:
            reply = error.reply
        except EverwriteError as error:
            reply = Error(f"ERR {error}")
        self._frontend.reply(client.id, encode(reply, client.protocol))

    def record(self, user: bytes, client_id: int, context: str, reason: str, subject: bytes) -> None:
        """Add a client's denial to ACL LOG and the audit log; or, with the `reason` "admin", its action."""
        caller = Caller.parse(self._frontend.command_stats.callers.of_id(client_id))
        if reason == "admin":
            self.audit.acted(user, caller.address, subject)
        else:
            self.audit.denied(user, caller.address, context, reason, subject, name=caller.name, node=caller.node)

    def _listens(self, client: Client) -> bool:
        return client.subscribed or client in self._frontend.command_stats.monitors

    def _end_revoked(self, before: Mapping[bytes, User]) -> None:
        directory = self.directory
        narrowed = {name for name, user in before.items() if not directory.users.get(name, user).covers(user)}
        for client in self._frontend.clients() if before else ():
            name = client.user or DEFAULT
            if client.anonymous or client.id in self.spared:
                continue
            listens = self._listens(client) or client.tracking or client.blocked
            # Commands are checked as they come; what is still being delivered was allowed under the old rules.
            if not directory.is_valid(name, client.credential) or (name in narrowed and listens):
                self._frontend.close_client(client.id)
