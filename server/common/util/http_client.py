"""The HTTP client of the CLI, the lab, health polling, webhooks and etcd, built on httpx2.

Redirects are never followed. Only webhooks use a proxy.
"""

import json
import logging
import os
import ssl
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import trio

from everwrite.server.common.util.lazy_module import LazyModule
from everwrite.server.common.util.urls import check_http_url
from everwrite.util.tls import tls_context, tls_failure

if TYPE_CHECKING:
    import httpx2
else:
    # Most nodes never send a request.
    httpx2 = LazyModule("httpx2")

__all__ = [
    "Endpoint",
    "Node",
    "TlsError",
    "async_client",
    "client_for",
    "get_json",
    "post_json",
    "request",
    "root_cause",
    "streaming",
    "tls_context",
]

# httpx2 logs every URL, and a webhook's URL is a secret.
logging.getLogger("httpx2").setLevel(logging.WARNING)
logging.getLogger("httpcore2").setLevel(logging.WARNING)

BODY_BYTES_MAX: Final = 64 << 20
# Trusts no certificate. For plain HTTP, where loading the system's certificates would cost more than the request.
_NO_TLS: Final = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


class TlsError(OSError):
    """A certificate was rejected, or the TLS handshake failed."""


class Endpoint(NamedTuple):
    """A node's HTTP port. `tls` is None for plain HTTP; `credentials` returns the current user and password, if any."""

    host: str
    port: int
    tls: ssl.SSLContext | None = None
    credentials: Callable[[], tuple[str, bytes] | None] | None = None

    def url(self) -> httpx2.URL:
        """The URL without a path or credentials."""
        return httpx2.URL(scheme="https" if self.tls else "http", host=self.host, port=self.port)

    def auth(self) -> httpx2.BasicAuth | None:
        """The authentication of the next request."""
        found = self.credentials() if self.credentials else None
        return httpx2.BasicAuth(os.fsencode(found[0]), found[1]) if found else None


# A bare host and port means plain HTTP without a login.
Node = Endpoint | tuple[str, int]


def async_client(
    timeout: httpx2.Timeout | None = None, tls: ssl.SSLContext = _NO_TLS, proxy: httpx2.Proxy | None = None
) -> httpx2.AsyncClient:
    """A connection pool, which the caller closes. Without `timeout`, the caller's cancel scope is the deadline."""
    return httpx2.AsyncClient(verify=tls, trust_env=False, proxy=proxy, timeout=timeout)


def client_for(node: Endpoint) -> httpx2.Client:
    """A pool of connections to `node` for `request`, which the caller closes. Any thread may use it."""
    return httpx2.Client(verify=node.tls or _NO_TLS, trust_env=False)


def request(
    node: Node, method: str, target: str, body: bytes | None, seconds: float, client: httpx2.Client | None = None
) -> tuple[int, bytes]:
    """Send a blocking request to `node`, on a new connection without `client`, and return the status and body.

    `target` is the percent-encoded path and query. Raises OSError on failure or after `seconds` without progress.
    """
    node = Endpoint(*node)
    with _os_errors(), nullcontext(client) if client is not None else client_for(node) as pool:
        # Sent verbatim: URL normalization would drop a key named "..".
        response = pool.request(
            method, node.url(), content=body, auth=node.auth(), timeout=seconds, extensions={"target": target.encode()}
        )
        return response.status_code, response.content


@contextmanager
def streaming(node: Endpoint, target: str, seconds: float) -> Iterator[tuple[int, Iterator[bytes]]]:
    """GET `target`, and yield the status and the lines of the body as they arrive. Both raise OSError as `request`."""

    def lines(response: httpx2.Response) -> Iterator[bytes]:
        pending: list[bytes] = []
        for chunk in response.iter_bytes():
            *complete, rest = chunk.split(b"\n")
            for line in complete:
                yield b"".join([*pending, line])
                pending.clear()
            pending.append(rest)
        if last := b"".join(pending):
            yield last

    options: dict[str, Any] = {"auth": node.auth(), "timeout": seconds, "extensions": {"target": target.encode()}}
    with _os_errors(), client_for(node) as client, client.stream("GET", node.url(), **options) as response:
        yield response.status_code, lines(response)


async def get_json(node: Node, path: str, seconds: float, idle_seconds: float | None = None) -> tuple[int, Any]:
    """GET `path` from `node` and return the status and the decoded body.

    Raises OSError without a complete response within `seconds` or after `idle_seconds` without progress, and
    ValueError if the body is too large or not JSON.
    """
    node, body = Endpoint(*node), bytearray()
    with _os_errors(), trio.move_on_after(seconds) as scope:
        async with (
            async_client(httpx2.Timeout(idle_seconds), node.tls or _NO_TLS) as client,
            client.stream("GET", node.url().join(path), auth=node.auth()) as response,
        ):
            async for chunk in response.aiter_bytes():
                body += chunk
                if len(body) > BODY_BYTES_MAX:
                    # Unlike `break`, cancellation also closes the library's nested generators.
                    scope.cancel()
    if len(body) > BODY_BYTES_MAX:
        raise ValueError(f"the response is larger than {BODY_BYTES_MAX} bytes")
    if scope.cancelled_caught:
        raise TimeoutError(f"no response within {seconds:g} s")
    return response.status_code, json.loads(body)


async def post_json(url: str, body: bytes) -> None:
    """POST a JSON `body` to an external `url`, with the system's certificates and proxy variables.

    Credentials in the URL are sent as basic authentication. The caller sets the deadline. Raises OSError on failure and
    unless the status is 2xx; the message never contains the URL's credentials, path or query.
    """
    with _os_errors():
        try:
            async with (
                await trio.to_thread.run_sync(_external_client, url) as client,
                client.stream("POST", url, content=body, headers={"Content-Type": "application/json"}) as reply,
            ):
                if not reply.is_success:
                    hint = "; redirects are not followed" if reply.is_redirect else ""
                    raise OSError(f"it answers {reply.status_code}{hint}")
        except httpx2.RemoteProtocolError:
            # The library's message quotes the response, which may repeat the URL.
            raise OSError("the server sent no valid HTTP response") from None


def root_cause(error: BaseException) -> str:
    """The message of the innermost OSError behind `error`, or else its own."""
    found = str(error) or type(error).__name__
    inner = error.__cause__ or error.__context__
    while inner is not None:
        if isinstance(inner, OSError) and str(inner):
            found = str(inner)
        inner = inner.exceptions[0] if isinstance(inner, ExceptionGroup) else inner.__cause__ or inner.__context__
    return found


def _check_url(url: str, name: str) -> None:
    try:
        check_http_url(url)
        httpx2.URL(url)
    except httpx2.InvalidURL:
        raise OSError(f"{name} is invalid") from None
    except ValueError as error:
        raise OSError(f"{name} {error}") from None


def _external_client(url: str) -> httpx2.AsyncClient:
    """A client that obeys `http_proxy`, `https_proxy` and `no_proxy`. Errors of `trust_env` can quote a password."""
    _check_url(url, "the URL")
    target, tls = httpx2.URL(url), tls_context()
    proxy = urllib.request.getproxies().get(target.scheme)
    if proxy is None or urllib.request.proxy_bypass(target.netloc.decode()):
        return async_client(None, tls)
    proxy = proxy if "://" in proxy else f"http://{proxy}"
    _check_url(proxy, f"{target.scheme}_proxy")
    return async_client(None, tls, httpx2.Proxy(proxy, ssl_context=tls if proxy.startswith("https:") else None))


@contextmanager
def _os_errors() -> Iterator[None]:
    try:
        yield
    except (httpx2.HTTPError, httpx2.InvalidURL, UnicodeError, ssl.SSLError) as error:
        if failure := tls_failure(error):
            raise TlsError(failure) from error
        raise OSError(root_cause(error)) from error
