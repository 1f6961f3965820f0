"""Authentication and authorization of HTTP requests. Each route needs the right to one Redis command."""

import base64
import re
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote_to_bytes

from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from everwrite.server.commands.auth.directory import CERTIFICATE, NO_PASSWORD
from everwrite.server.commands.auth.logins import TooManyLogins
from everwrite.server.commands.auth.policy import denial_text
from everwrite.server.commands.auth.rules import DEFAULT
from everwrite.server.common.util.callers import CALLER, http_caller
from everwrite.server.services.web.bodies import error_response
from everwrite.server.services.web.error_responses import ApiError
from everwrite.server.services.web.route_table import ROUTES
from everwrite.server.services.web.routing import ADMIN, AUTHORIZE_KEY, CREDENTIAL_KEY, USER_KEY
from everwrite.server.services.web.transport.adapter import CERTIFIED_KEY

if TYPE_CHECKING:
    from everwrite.server.common.settings.client_tls import ClientTls
    from everwrite.server.control.database_moves.first_settings import FirstSettings
    from everwrite.server.control.region_health.loading_gate import LoadingGate
    from everwrite.server.services.admin.access import Access
    from everwrite.server.services.web.origins import Origins

__all__ = ["ISOLATION", "RULES", "Guard", "command_of"]

# By method and path, in which `{}` stands for each parameter: the words of the right. Other requests need ADMIN.
RULES: Final = {(each.method, re.sub("{.*?}", "{}", each.path)): tuple(each.right.encode().split()) for each in ROUTES}
_ADMIN: Final = (ADMIN.encode(),)

_WITH_KEYS: Final = "/v1/keys", "/v1/batch", "/v1/changes"
# The handlers of these and of `why` check the database of each key that they show. All other routes use database 0.
_ANY_DATABASE: Final = frozenset(
    {b"/v1/keys", b"/v1/changes", b"/v1/cluster/key", b"/v1/cluster/hot-keys", b"/v1/cluster/big-keys"}
)

# One header each: Chromium does not ask for a password if a header has several challenges.
_CHALLENGES: Final = (b'Basic realm="Everwrite", charset="UTF-8"', b"Bearer")
_CLOSE: Final = {"connection": "close"}
# No page of another origin may load a response as a script, an image or a frame.
ISOLATION: Final = [
    (b"x-content-type-options", b"nosniff"),
    (b"cross-origin-resource-policy", b"same-origin"),
    (b"x-frame-options", b"DENY"),
]


def command_of(method: str, raw_path: bytes) -> tuple[bytes, ...]:
    """The command whose right a request needs; empty if it needs none."""
    segments, key = raw_path.decode("latin-1").split("/"), b""
    if len(segments) == 3 and segments[1] == "dashboard":
        segments[2] = "{}"
    if len(segments) > 3 and segments[2] in ("keys", "conflicts"):
        key, segments[3] = unquote_to_bytes(segments[3]), "{}"
        if len(segments) == 6 and (method, "/".join(segments)) not in RULES:
            segments[5] = "{}"  # a field or member
    rule = RULES.get(("GET" if method == "HEAD" else method, "/".join(segments)), _ADMIN)
    return tuple(key if each == b"{}" else each for each in rule)


def _unauthorized(message: str, headers: Mapping[str, str] | None = None) -> Response:
    response = error_response(401, "unauthorized", message, headers)
    response.raw_headers += [(b"www-authenticate", challenge) for challenge in _CHALLENGES]
    return response


class Guard:
    """ASGI middleware that passes a request to `app` only if its origin and its user are allowed to make it.

    If `tls` requires certificates, only the probes are served to a client without a verified TLS certificate. While
    `loading` gives a reason, that holds for every client. Requests for keys wait for `first_settings` and `bootstrap`.
    """

    def __init__(
        self,
        app: ASGIApp,
        access: Access,
        origins: Origins,
        *,
        tls: ClientTls | None = None,
        first_settings: FirstSettings | None = None,
        bootstrap: LoadingGate | None = None,
    ) -> None:
        self.loading = ""
        self.first_settings, self.bootstrap = first_settings, bootstrap
        self._tls, self._requires_certificate = tls, tls is not None and tls.requires_certificate
        self._app, self._access, self._origins = app, access, origins

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_isolated(message: Message) -> None:
            if message["type"] == "http.response.start":
                message = {**message, "headers": [*message.get("headers", ()), *ISOLATION]}
            await send(message)

        async def receive_authorized() -> Message:
            message = await receive()
            if USER_KEY in scope and message["type"] == "http.request" and not message.get("more_body"):
                self._authorize_again(scope)
            return message

        await (await self._refusal(scope) or self._app)(scope, receive_authorized, send_isolated)

    def _authorize_again(self, scope: Scope) -> None:
        """Raise `ApiError` if the login or its right was revoked while the body arrived, which can take hours."""
        if not self._access.directory.is_valid(scope[USER_KEY], scope[CREDENTIAL_KEY]):
            raise ApiError(403, "forbidden", "the login is no longer valid")
        scope[AUTHORIZE_KEY](scope[USER_KEY], command_of(scope["method"], scope["raw_path"]))

    async def _refusal(self, scope: Scope) -> Response | None:
        access, method, headers = self._access, scope["method"], dict(scope["headers"])
        command = command_of(method, scope["raw_path"])
        anonymous = not (command and access.policy.requires_login)
        if reason := self._origins.refusal(headers, method, anonymous=anonymous, probe=not command):
            return error_response(403, "foreign_origin", reason)
        if not command:
            return None
        reason, first = self.loading, self.first_settings
        if not reason and first is not None and first.holds and scope["path"].startswith(_WITH_KEYS):
            reason = await first.refusal()
        if reason:
            return error_response(503, "recovering", reason, {"retry-after": "1"})
        if self.bootstrap is not None and scope["path"].startswith(_WITH_KEYS):
            await self.bootstrap.wait()
        if self._requires_certificate and not scope.get(CERTIFIED_KEY):
            return error_response(403, "certificate_required", "a TLS client certificate is required")
        client = "{}:{}".format(*scope.get("client") or ("unknown", 0))
        user, password = self._credentials(headers.get(b"authorization", b""))
        if password is None and (certified := self._certified(scope)):
            user, scope[CREDENTIAL_KEY] = certified, CERTIFICATE
        # Without a password, credentials that name no user are meant for something else, such as a proxy.
        elif anonymous and (password is None or user not in access.directory.users):
            user, scope[CREDENTIAL_KEY] = DEFAULT, NO_PASSWORD
        elif password is None:
            return _unauthorized("authentication is required: use Basic or Bearer")
        else:
            try:
                scope[CREDENTIAL_KEY] = await access.logins.verify(user, password, client, "http")
                if scope[CREDENTIAL_KEY] is None:
                    # Clients with an outdated password must not keep the connections that others need.
                    return _unauthorized("invalid user or password", _CLOSE)
            except TooManyLogins as error:
                return error_response(429, "too_many_logins", str(error), {"retry-after": "1", **_CLOSE})
        database = None if scope["raw_path"] in _ANY_DATABASE or command[0] == b"EW.WHY" else 0
        if (denial := access.policy.check(user, command, database)) is not None:
            access.audit.denied(user, client, "http", *denial)
            return error_response(403, "forbidden", denial_text(user, *denial).removeprefix("NOPERM "))
        scope[USER_KEY], scope[AUTHORIZE_KEY] = user, partial(self.authorize, client=client, database=database)
        # The task serves only this connection.
        CALLER.set(http_caller(client, user) if scope["path"].startswith(_WITH_KEYS) else b"")
        if command == _ADMIN and method not in ("GET", "HEAD"):
            access.audit.acted(user, client, b"%s %s" % (method.encode(), scope["raw_path"]))
        return None

    def _certified(self, scope: Scope) -> bytes | None:
        if self._tls is None:
            return None
        return self._access.directory.certified(self._tls.user_names(scope.get(CERTIFIED_KEY)))

    def user_of(self, method: str, headers: Mapping[bytes, bytes], *, certified: bool) -> bytes | None:
        """For the fast path: the user of a request whose origin, certificate and password pass without waiting.

        None for all others, which have to go through the middleware: it hashes passwords, refuses and audits.
        """
        access = self._access
        anonymous = not access.policy.requires_login
        if self._origins.refusal(headers, method, anonymous=anonymous, probe=False):
            return None
        if self.loading or (self._requires_certificate and not certified):
            return None
        if certified and self._tls is not None and self._tls.names_users and b"authorization" not in headers:
            return None
        if self.first_settings is not None and self.first_settings.holds:
            return None
        if self.bootstrap is not None and self.bootstrap.holds:
            return None
        if anonymous and b"authorization" not in headers:
            return DEFAULT
        user, password = self._credentials(headers.get(b"authorization", b""))
        return None if password is None or access.logins.recall(user, password) is None else user

    def authorize(self, user: bytes, command: Sequence[bytes], *, client: str | None, database: int | None = 0) -> None:
        """Raise `ApiError` unless `user` may run a command. A denial is audited if there is a `client` address."""
        if (denial := self._access.policy.check(user, command, database)) is not None:
            if client is not None:
                self._access.audit.denied(user, client, "http", *denial)
            raise ApiError(403, "forbidden", denial_text(user, *denial).removeprefix("NOPERM "))

    def _credentials(self, header: bytes) -> tuple[bytes, bytes | None]:
        """The user and password of an Authorization header. A bearer token is "user:password", or a password."""
        scheme, _, token = header.partition(b" ")
        token = token.strip()
        if scheme.lower() == b"basic":
            try:
                user, _, password = base64.b64decode(token, validate=True).partition(b":")
            except ValueError:
                return DEFAULT, None
            return user or DEFAULT, password
        if scheme.lower() != b"bearer":
            return DEFAULT, None
        user, colon, password = token.partition(b":")
        return (user, password) if colon and user in self._access.directory.users else (DEFAULT, token)
