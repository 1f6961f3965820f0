"""The commands that set up a connection: HELLO, AUTH, SELECT, RESET and QUIT."""

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from everwrite.crdt.database_keys import DATABASES
from everwrite.server.commands.auth.rules import DEFAULT
from everwrite.server.commands.resp.arguments import OK, SYNTAX, integer, shown, word
from everwrite.server.commands.resp.resp import Error, Simple
from everwrite.server.common.settings.version import REDIS_VERSION
from everwrite.server.services.admin.client_commands import plain_name, set_name

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.services.admin.host import Handlers, Host

__all__ = ["ConnectionCommands"]

NO_PASSWORD_SET: Final = Error(
    "ERR AUTH <password> called without any password configured for the default user. "
    "Are you sure your configuration is correct?"
)
HELLO_WITHOUT_LOGIN: Final = Error(
    "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> <pass> "
    "option can be used to authenticate the client and select the RESP protocol version at the same time"
)


class ConnectionCommands:
    """Their handlers. `resets` are called with a client that sends RESET. `hello_fields` replace fields of HELLO."""

    def __init__(
        self,
        host: Host,
        resets: Sequence[Callable[[Client], object]],
        hello_fields: Sequence[Callable[[Client], Mapping[str, object]]],
    ) -> None:
        self._hello_fields = hello_fields
        self._host = host
        self._resets = resets

    def handlers(self) -> Handlers:
        """The handlers by row name."""
        return {
            "hello": self._hello,
            "auth": self._auth,
            "select": self._select,
            "reset": self._reset,
            "quit": self._quit,
        }

    def _hello(self, client: Client, args: list[bytes]) -> object:
        version = client.protocol
        if len(args) > 1:
            if not args[1].isdigit():
                return Error("ERR Protocol version is not an integer or out of range")
            version = int(args[1])
            if version not in (2, 3):
                return Error("NOPROTO unsupported protocol version")
        at, name, login = 2, None, None
        while at < len(args):
            option = word(args[at])
            if option == "auth" and at + 2 < len(args):
                login = args[at + 1], args[at + 2]
                at += 3
            elif option == "setname" and at + 1 < len(args):
                name = plain_name(args[at + 1], "Client names")
                at += 2
            else:
                # After AUTH the stray word may be part of a password.
                return Error(f"ERR Syntax error in HELLO option '{'(redacted)' if login else shown(args[at])}'")
        access = self._host.access
        if login is not None:
            return access.log_in(client, *login, lambda: self._greet(client, version, name))
        if client.anonymous and access.policy.requires_login:
            return HELLO_WITHOUT_LOGIN
        return self._greet(client, version, name)

    def _greet(self, client: Client, version: int, name: str | None) -> object:
        client.protocol = version
        if name is not None:
            set_name(client, name)
        greeting: dict[str, object] = {
            "server": "redis",  # redis-py refuses client-side caching with any other name
            "version": REDIS_VERSION,
            "proto": version,
            "id": client.id,
            "mode": "standalone",
            "role": "master",
            "modules": [],
        }
        for fields in self._hello_fields:
            greeting |= fields(client)
        return greeting

    def _auth(self, client: Client, args: list[bytes]) -> object:
        if len(args) > 3:
            return SYNTAX
        access = self._host.access
        if len(args) == 2 and access.directory.users[DEFAULT].nopass:
            return NO_PASSWORD_SET
        return access.log_in(client, args[1] if len(args) == 3 else DEFAULT, args[-1], lambda: OK)

    def _select(self, client: Client, args: list[bytes]) -> object:
        database = integer(args[1])
        if not -(1 << 31) <= database < 1 << 31:
            return Error("ERR value is out of range, value must between -2147483648 and 2147483647")
        if not 0 <= database < DATABASES:
            return Error("ERR DB index is out of range")
        if client.moving and database:
            return Error("TRYAGAIN the connection is moving to another node, and would lose the SELECT")
        client.database = self._host.frontend.databases[database]
        return OK

    def _reset(self, client: Client, args: list[bytes]) -> object:
        client.protocol = 2
        set_name(client, "")
        client.level = 0
        client.across = False
        client.bypass = 0
        client.limit_seconds = 0
        client.positions = None
        client.database = 0
        client.reads_replicas = False
        client.set_replies("on")
        self._host.access.log_out(client)
        client.no_evict = False
        client.endpoint_type = None
        for reset in self._resets:
            reset(client)
        return Simple("RESET")

    def _quit(self, client: Client, args: list[bytes]) -> object:
        client.close_after_reply()
        return OK
