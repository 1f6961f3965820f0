"""etcd's JSON gateway (/v3), at whichever of its endpoints answers.

https://etcd.io/docs/v3.4/dev-guide/api_grpc_gateway/
"""

import logging
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

import httpx2
import msgspec
import trio

from everwrite.errors import ConfigError, ConnectionLostError, ServerError, UnreachableError, translating
from everwrite.server.common.settings.file_changes import LOOK_SECONDS, Reloader
from everwrite.server.common.settings.node_config import Etcd
from everwrite.server.common.util.http_client import async_client, root_cause, tls_context

__all__ = ["EtcdClient", "check_etcd"]

logger = logging.getLogger("everwrite.config")

CONNECT_SECONDS: Final = 2.0
CALL_SECONDS: Final = 4.0
# Without any event for so long, a watch may be one of a connection that is gone.
SILENT_SECONDS: Final = 30.0
# Codes of gRPC: the member has no majority, or was too slow; and what may be an old token.
_AWAY: Final = (4, 14)
_UNAUTHENTICATED: Final = 16
_TOKEN: Final = (3, _UNAUTHENTICATED)
# Older releases of etcd report a JWT that predates a change of users or roles with the code UNKNOWN.
_OLD_REVISION: Final = "revision in header is old"
SHOWN_BYTES: Final = 300
# What comes of an address that no name can be looked up for.
_NO_ADDRESS: Final = (httpx2.InvalidURL, UnicodeError)


class _Refusal(msgspec.Struct):
    """What the gateway answers when it doesn't do something."""

    message: str
    code: int = 0
    grpc_code: int = 0  # replaces `code` in the streaming errors of etcd 3.4 and 3.5


class _StreamRefusal(msgspec.Struct):
    """The error of a streaming call (watch, lease keepalive). Its HTTP status may be 200."""

    error: _Refusal


def check_etcd(config: Etcd) -> None:
    """Check that the files can be used that are to be shown to etcd. Raises ConfigError that names one which can't."""
    _context(config)
    _password(config)


def _context(config: Etcd) -> ssl.SSLContext:
    """Raises ConfigError."""
    file = config.ca
    try:
        context = tls_context(file)
        if config.cert is not None:
            file = config.cert
            # The callback makes OpenSSL fail on an encrypted key instead of prompting on the terminal.
            context.load_cert_chain(config.cert, config.key, password=lambda: b"")
    except (OSError, ValueError) as error:
        raise ConfigError(f"{file}: can't be used for etcd: {error}") from None
    return context


class EtcdClient:
    """Calls etcd with the settings of a node. Raises ConfigError for files that can't be used.

    When these are replaced, connections that begin later use the new ones.
    """

    def __init__(self, config: Etcd) -> None:
        self._config = config
        self._endpoints = [each.rstrip("/") for each in config.endpoints]
        self._at = 0
        self._token = ""
        self._calls = 0  # that are under way
        self._files = Reloader(
            (config.ca, config.cert, config.key),
            partial(logger.warning, "%s; the previous files stay in use [event=etcd_files_refused]"),
            retry_seconds=LOOK_SECONDS,
        )
        self._context = _context(config)
        self._http = self._client()

    def _client(self) -> httpx2.AsyncClient:
        timeout = httpx2.Timeout(CALL_SECONDS, connect=CONNECT_SECONDS)
        return async_client(timeout, self._context)

    async def _refresh(self) -> None:
        """Use the files anew if they have changed, once no call needs the old connections."""
        if self._calls or (context := self._files.reload(partial(_context, self._config))) is None:
            return
        self._context = context
        old, self._http = self._http, self._client()
        logger.info("new certificates are in use for etcd [event=etcd_files]")
        await old.aclose()

    async def close(self) -> None:
        """End all connections."""
        await self._http.aclose()

    async def call(self, path: str, body: dict[str, Any]) -> Any:
        """The answer to a request, of the first endpoint that gives one.

        Raises `UnreachableError` when no endpoint got it, `ConnectionLostError` when it may have been carried out, and
        `ServerError` when etcd refuses it (`code`: that of gRPC).
        """
        await self._refresh()
        self._calls += 1
        try:
            return await self._call(path, body)
        finally:
            self._calls -= 1

    async def _call(self, path: str, body: dict[str, Any]) -> Any:
        reasons: list[str] = []
        sent = False
        for _ in self._endpoints:
            endpoint = self._endpoints[self._at]
            try:
                return await self._with_login(endpoint, partial(self._post, endpoint, path, body))
            except (httpx2.ConnectError, httpx2.ConnectTimeout, *_NO_ADDRESS) as error:
                reasons.append(f"{endpoint}: {root_cause(error)}")
            except (httpx2.TransportError, ConnectionLostError) as error:
                sent = True
                reasons.append(f"{endpoint}: {root_cause(error)}")
            self._leave(endpoint)
        text = f"etcd can't be reached: {'; '.join(reasons)}"
        raise ConnectionLostError(text) if sent else UnreachableError(text)

    async def watch(self, body: dict[str, Any], take: Callable[[Any], bool]) -> None:
        """Give `take` each result of a watch, until it returns false or nothing has come for a while.

        Raises what `call` does.
        """
        endpoint = self._endpoints[self._at]
        try:
            await self._with_login(endpoint, partial(self._watch, endpoint, body, take))
        except ConnectionLostError:
            self._leave(endpoint)
            raise
        except (httpx2.TransportError, *_NO_ADDRESS) as error:
            self._leave(endpoint)
            raise UnreachableError(f"etcd can't be reached: {endpoint}: {root_cause(error)}") from None

    async def _watch(self, endpoint: str, body: dict[str, Any], take: Callable[[Any], bool]) -> None:
        # A member that has lost the others ends it instead of telling nothing for ever.
        headers = {**self._headers(), "Grpc-Metadata-hasleader": "true"}
        patience = httpx2.Timeout(SILENT_SECONDS, connect=CONNECT_SECONDS)
        content = msgspec.json.encode(body)
        failure: Exception | None = None
        # With a connection of its own, which lasts when those of calls are replaced.
        async with self._client() as http:
            request = http.stream("POST", f"{endpoint}/v3/watch", content=content, headers=headers, timeout=patience)
            with suppress(httpx2.ReadTimeout), trio.CancelScope() as scope:
                async with request as response:
                    if response.status_code != 200:
                        raise _refused(response.status_code, await response.aread())
                    async for line in response.aiter_lines():
                        # Left by a cancellation, all generators below are closed, too.
                        if scope.cancel_called or not line:
                            continue
                        try:
                            if not take(_watch_result(line.encode())):
                                scope.cancel()
                        except (ConnectionLostError, ServerError) as error:
                            failure = error
                            scope.cancel()
        if failure is not None:
            raise failure

    def _leave(self, endpoint: str) -> None:
        """Go on with the next one, unless another request has done so."""
        if self._endpoints[self._at] == endpoint:
            self._at = (self._at + 1) % len(self._endpoints)

    async def _with_login(self, endpoint: str, request: Callable[[], Awaitable[Any]]) -> Any:
        """Run `request`; if etcd rejects the token, log in again and retry once."""
        if self._config.user and not self._token:
            await self._authenticate(endpoint)
        try:
            return await request()
        except ServerError as error:
            if not self._config.user or not (int(error.code) in _TOKEN or _OLD_REVISION in str(error)):
                raise
        # Tokens end after a while, with the member that gave them, and when rights change.
        await self._authenticate(endpoint)
        return await request()

    async def _authenticate(self, endpoint: str) -> None:
        self._token = ""
        answer = await self._post(
            endpoint, "auth/authenticate", {"name": self._config.user, "password": _password(self._config)}
        )
        self._token = answer["token"]

    async def _post(self, endpoint: str, path: str, body: dict[str, Any]) -> Any:
        response = await self._http.post(
            f"{endpoint}/v3/{path}", content=msgspec.json.encode(body), headers=self._headers()
        )
        # Keepalive is a stream of JSON lines, of which the first answers the request.
        content = response.content.partition(b"\n")[0] if path == "lease/keepalive" else response.content
        if response.status_code != 200:
            raise _refused(response.status_code, content)
        return _decoded(content)

    def _headers(self) -> dict[str, str]:
        return {"Authorization": self._token} if self._token else {}


def _password(config: Etcd) -> str:
    """Raises ConfigError."""
    path = config.password_file
    if path is None:
        return ""
    with translating((OSError, UnicodeDecodeError), ConfigError, f"{path}: the password for etcd can't be read: "):
        return path.read_text(encoding="utf-8").strip()


def _decoded(content: bytes) -> Any:
    """A response with HTTP status 200. Raises ConnectionLostError or ServerError if it reports an error."""
    with suppress(msgspec.DecodeError):
        answer = msgspec.json.decode(content, type=dict[str, Any])
        if "error" in answer:
            raise _refused(200, content)
        if answer.keys() & {"header", "result"}:
            return answer
    raise ConnectionLostError(f"the endpoint is not etcd: {content[:60]!r}")


def _watch_result(line: bytes) -> Any:
    result = _decoded(line).get("result", {"canceled": True})
    if result.get("created") and result.get("canceled") and (reason := result.get("cancel_reason")):
        # etcd rejects a watch's token in a result without a code, and older releases call it "permission denied".
        raise ServerError(f"etcd refuses it: {reason}", code=str(_UNAUTHENTICATED))
    return result


def _refused(status: int, content: bytes) -> Exception:
    refusal = _Refusal("")
    with suppress(msgspec.DecodeError):
        refusal = msgspec.json.decode(content, type=_Refusal)
    with suppress(msgspec.DecodeError):
        refusal = msgspec.json.decode(content, type=_StreamRefusal).error
    code = refusal.code or refusal.grpc_code
    if not code:
        return ConnectionLostError(
            f"the endpoint is not etcd 3.4 or newer: HTTP status {status}, {content[:SHOWN_BYTES]!r}"
        )
    if code in _AWAY:
        return ConnectionLostError(refusal.message)
    return ServerError(f"etcd refuses it: {refusal.message}", code=str(code))
