"""Calls from CLI commands to a node's HTTP API."""

import functools
import json
import re
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, ClassVar

import click
from click.core import ParameterSource

from everwrite.errors import AuthenticationError, ConfigError, EverwriteError, ServerError, UnreachableError
from everwrite.server.common.util.addresses import normalize_address, split_address
from everwrite.server.tools.cmdline.support.login import LOGIN_HINT, current_login, login_options
from everwrite.server.tools.cmdline.support.options import echo_line, refuse_options
from everwrite.util.quantities import plural
from everwrite.util.terminal import escape

if TYPE_CHECKING:
    import httpx2

    from everwrite.client.blocking import Client
    from everwrite.server.common.util.http_client import Endpoint

__all__ = [
    "NodeAddress",
    "any_node",
    "await_order",
    "call_node",
    "default_to_profile",
    "endpoint_of",
    "local_node_option",
    "node_option",
    "node_session",
    "poll_task",
    "redis_address",
    "redis_client",
    "redis_node_option",
    "require_named_node",
    "stream_lines",
    "tls_prefix",
]


TIMEOUT_SECONDS = 30.0
REDIS_SECONDS = 15.0
POLL_SECONDS = 0.1
PROBE_SECONDS = 3.0


class NodeAddress(click.types.StringParamType):
    """A node's HTTP address or URL, or a node or region of the profile; converts to `[https://]HOST:PORT`."""

    schemes: ClassVar[dict[str, int]] = {"http": 80, "https": 443}
    tls_scheme = "https://"
    other_scheme, other_hint = "redis", "use the node's HTTP port, not its Redis port"

    def convert(self, value: str, param: click.Parameter | None, ctx: click.Context | None) -> str:
        """Normalize the address, or fail with a usage error. A node of the profile gets its login."""
        from everwrite.server.tools.cmdline.support.profile import load_profile  # too slow for --help

        if "http" in self.schemes and re.fullmatch(r"[\w.-]+", value) and (address := _from_profile(value)):
            return address
        lower = value.strip().lower()
        try:
            address = normalize_address(value, self.schemes)
        except ValueError as error:
            hint = f": {self.other_hint}" if re.match(f"{self.other_scheme}s?://", lower) else ""
            shown = re.sub(r"(?s)^(\w+://)?.*@", r"\1***@", value)
            self.fail(f"{shown!r} {error}{hint}", param, ctx)
        # The profile's password must reach no other host.
        with suppress(ConfigError):
            if (profile := load_profile()) and address in (x.address.removeprefix("https://") for x in profile.nodes):
                current_login().default_to(profile.password_file, profile.tls_ca)
        return self.tls_scheme + address if lower.startswith(self.tls_scheme) else address


def _from_profile(name: str | None) -> str | None:
    """The address of the profile's first ready node: of any, or of those that a node's or region's name means."""
    from concurrent.futures import ThreadPoolExecutor

    from everwrite.server.common.util.http_client import request
    from everwrite.server.tools.cmdline.support.profile import load_profile

    if (profile := load_profile()) is None:
        return None
    if not (nodes := [each for each in profile.nodes if name in (None, each.name, each.region)]):
        return None
    current_login().default_to(profile.password_file, profile.tls_ca)

    def is_ready(node: Endpoint) -> bool | None:
        try:
            return request(node, "GET", "/readyz", None, PROBE_SECONDS)[0] == 200
        except OSError:
            return None

    endpoints = [endpoint_of(each.address) for each in nodes]
    ready = [is_ready(endpoints[0])]
    if not ready[0]:
        with ThreadPoolExecutor(len(nodes)) as pool:
            ready += pool.map(is_ready, endpoints[1:])
    # If none answers, the command reports that for the first, or waits for it.
    node = nodes[min(range(len(ready)), key=lambda at: (not ready[at], ready[at] is None))]
    echo_line(f"using node {node.name} of cluster {profile.cluster}", err=True)
    return node.address


def any_node() -> str:
    """The default of `node_option`, for a command whose `--node` has none."""
    return _from_profile(None) or "127.0.0.1:7380"


def default_to_profile(context: click.Context, option: click.Parameter, address: str) -> str:
    """The callback of a `--node` that any node may answer."""
    is_default = context.get_parameter_source(str(option.name)) is ParameterSource.DEFAULT
    return (_from_profile(None) if is_default and not context.resilient_parsing else None) or address


def require_named_node(option: str) -> None:
    """Refuse to let `option` default to the region of a node that the profile has chosen."""
    from everwrite.server.tools.cmdline.support.profile import load_profile

    if click.get_current_context().get_parameter_source("address") is ParameterSource.DEFAULT and load_profile():
        raise click.UsageError(f"name the region with {option} or --node")


def node_option[Command: Callable[..., Any]](command: Command) -> Command:
    """Add `--node`, which the command receives as `address`, and the login options."""
    return click.option(
        "--node", "address", type=NodeAddress(), metavar="HOST:PORT", default="127.0.0.1:7380",
        callback=default_to_profile,
        help="HTTP address or URL of any node.  [default: a node of the profile, or 127.0.0.1:7380]",
    )(login_options(command))  # fmt: skip


def local_node_option[Command: Callable[..., Any]](command: Command) -> Command:
    """As `node_option`, for a command that acts on that node or its region, which no profile may choose."""
    return click.option(
        "--node", "address", type=NodeAddress(), metavar="HOST:PORT", default="127.0.0.1:7380", show_default=True,
        help="HTTP address or URL of the node, or its name or region in the profile.",
    )(login_options(command))  # fmt: skip


def tls_prefix(address: str) -> str:
    """The prefix "https://" if the node at `address` is called with TLS, or else an empty one."""
    return "https://" if address.startswith("https://") or current_login().implies_tls else ""


def endpoint_of(address: str) -> Endpoint:
    """A `NodeAddress` with the running command's login. Raises `ConfigError` if that is unusable."""
    from everwrite.server.common.util.http_client import Endpoint

    login = current_login()
    if ":" in (login.user or ""):
        raise ConfigError("--user: HTTP cannot carry a user name that contains ':'")
    login.credentials()  # report an unusable password file now
    host, port = split_address(address.removeprefix("https://"))
    return Endpoint(host, port, login.tls if tls_prefix(address) else None, login.credentials)


def call_node(address: str, method: str, path: str, body: object = None) -> Any:
    """Send `body` as JSON, and return the JSON that the node answers.

    Raises `UnreachableError`, `AuthenticationError` for 401 and 403, and `ServerError` for other refusals.
    """
    content = _fetch(
        address, endpoint_of(address), None, method, path, None if body is None else json.dumps(body).encode()
    )
    try:
        return None if content is None else json.loads(content)
    except ValueError:
        raise _foreign_answer(address, 200, content or b"") from None


def await_order(address: str, method: str, path: str, body: object = None) -> Any:
    """The response to a request, which is repeated while its order is running."""
    while (found := call_node(address, method, path, body)) == {"running": True}:
        echo_line("still running", err=True)
    return found


def poll_task(address: str, path: str, previous: Any) -> Any:
    """The next status of a background task, from the process that gave the `previous` one.

    Behind a load balancer, other nodes answer with their own tasks, and are skipped. Raises as `call_node`, and
    `UnreachableError` if only others answer for `TIMEOUT_SECONDS`.
    """
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        time.sleep(POLL_SECONDS)
        found = call_node(address, "GET", path)
        if found.get("run_id") == previous.get("run_id"):
            return found
        if time.monotonic() > deadline:
            raise UnreachableError(f"{address} was restarted, or now leads to another node: repeat the command")


@contextmanager
def node_session(address: str) -> Iterator[Callable[[str, str, bytes | None], bytes]]:
    """Yield a function like `call_node` that keeps its connections, has raw bodies, and works in any thread."""
    from everwrite.server.common.util.http_client import client_for

    node = endpoint_of(address)
    with client_for(node) as client:
        yield lambda method, path, body: _fetch(address, node, client, method, path, body) or b""


def stream_lines(address: str, path: str) -> Iterator[bytes]:
    """The lines of a response as they arrive. Raises as `call_node`."""
    from everwrite.server.common.util.http_client import streaming

    node = endpoint_of(address)
    with _reaching(address, node), streaming(node, path, TIMEOUT_SECONDS) as (status, lines):
        if status == 200:
            yield from lines
            return
        content = b"".join(lines)
    raise _refusal(address, node, status, content)


def _fetch(
    address: str, node: Endpoint, client: httpx2.Client | None, method: str, path: str, body: bytes | None
) -> bytes | None:
    from everwrite.server.common.util.http_client import request

    with _reaching(address, node):
        status, content = request(node, method, path, body, TIMEOUT_SECONDS, client)
    if status in (200, 202, 204):
        return None if status == 204 else content
    raise _refusal(address, node, status, content)


@contextmanager
def _reaching(address: str, node: Endpoint) -> Iterator[None]:
    from everwrite.server.common.util.http_client import TlsError

    try:
        yield
    except TlsError as error:
        raise UnreachableError(f"{address}: {error}; see --tls-ca, --tls-cert and --tls-key") from error
    except OSError as error:
        hint = "name a node's HTTP address with --node"
        if "refused" not in str(error):
            hint += "; it may require --tls-cert" if node.tls else ", as https://HOST:PORT if it uses TLS"
        raise UnreachableError(f"no answer from {address}: {error}: {hint}") from error


def _refusal(address: str, node: Endpoint, status: int, content: bytes) -> EverwriteError:
    if status == 401:
        problem = "invalid user or password" if node.credentials and node.credentials() else "a password is required"
        return AuthenticationError(f"{address}: {problem}: {LOGIN_HINT}")
    try:
        error = json.loads(content)["error"]
        message, code = error["message"], str(error.get("code", "ERR"))
    except ValueError, KeyError, TypeError:
        return _foreign_answer(address, status, content)
    if status == 403:
        return AuthenticationError(f"{address}: permission denied: {escape(str(message))}")
    return ServerError(f"{address}: {escape(str(message))}", code=code)


def _foreign_answer(address: str, status: int, content: bytes) -> EverwriteError:
    return EverwriteError(f"{address} is not an Everwrite node: status {status}, {plural(len(content), 'byte')}")


def redis_address(address: str) -> str:
    """The Redis port of the node at an HTTP `address`, as a redis:// or rediss:// URL. Raises as `call_node`."""
    port = call_node(address, "GET", "/v1/status")["ports"]["redis"]
    return f"redis{'s' * bool(tls_prefix(address))}://{address.removeprefix('https://').rpartition(':')[0]}:{port}"


def redis_node_option(name: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Add `--node` to a command that uses the Redis port. It sets the parameter `name` to that port's URL."""

    def decorate(command: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(command)
        def run(address: str | None, **parameters: Any) -> None:
            if address is not None:
                refuse_options("--node", name)
                parameters[name] = redis_address(address)
            command(**parameters)

        return click.option(
            "--node", "address", type=NodeAddress(), metavar="HOST:PORT",
            help="HTTP address of any node, or its http:// or https:// URL, instead of its Redis address.",
        )(run)  # fmt: skip

    return decorate


def redis_client(address: str, database: int, *, tls: bool) -> Client:
    """A client of one node's Redis port, with the command's login."""
    from everwrite.client.blocking import Client

    login = current_login()
    username, password = login.credentials() or (None, None)
    return Client(
        address, database=database, username=username, password=password, ssl=login.tls if tls else None,
        consistency="local_quorum", timeout=REDIS_SECONDS, request_ids=False, learn_nodes=False,
    )  # fmt: skip
