"""Declares a route in one place: its method, path and right, what it accepts and returns, and its handler."""

import inspect
from annotationlib import Format
from collections.abc import Awaitable, Callable
from typing import Any, Final

from starlette.convertors import Convertor, register_url_convertor
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from everwrite.server.services.web.bodies import json_body, json_response
from everwrite.server.services.web.specs import Spec, parse_query

__all__ = ["ADMIN", "AUTHORIZE_KEY", "CREDENTIAL_KEY", "OPEN", "STATUS", "USER_KEY", "DeclaredRoute", "Query", "Routes"]

Handler = Callable[..., Awaitable[object]]
Query = dict[str, Any]

# A right is a command that the user must be allowed to run. In its words, `{}` is the key in the path.
OPEN: Final = ""
ADMIN: Final = "EW.ADMIN"
STATUS: Final = "INFO"
# In the scope of an authorized request: its user, the credential that `Logins.verify` returned, and
# `authorize(user, command)`, which raises `ApiError`.
USER_KEY: Final = "everwrite.user"
CREDENTIAL_KEY: Final = "everwrite.credential"
AUTHORIZE_KEY: Final = "everwrite.authorize"


class _SegmentConvertor(Convertor[str]):
    """One path segment, still encoded; the empty one is the empty key."""

    regex = "[^/]*"

    def convert(self, value: str) -> str:
        return value

    def to_string(self, value: str) -> str:
        return value


register_url_convertor("segment", _SegmentConvertor())


def caller_of(request: Request) -> tuple[bytes, str]:
    """The user and the address of an authorized request, as the audit log names them."""
    return request.scope.get(USER_KEY, b""), "{}:{}".format(*request.client or ("unknown", 0))


class DeclaredRoute(Route):
    """One method of a route, with its right and its description."""

    def __init__(self, route: str, right: str, spec: Spec, endpoint: Handler, handler: Callable[..., object]) -> None:
        self.method, path = route.split()
        super().__init__(path, endpoint, methods=[self.method])
        self.right, self.spec, self.summary = right, spec, (inspect.getdoc(handler) or "").partition("\n")[0]


class Routes(list[DeclaredRoute]):
    """The routes of a module, in the order of their declaration."""

    def add(self, route: str, right: str = ADMIN, *, example: str = "", **fields: Any) -> Callable[[Handler], None]:
        """Decorate the handler of `route` ("METHOD PATH"), whose `Spec` has these `fields`.

        The handler gets those of `node`, `request`, the parsed `query` and the decoded `body` that it has as
        parameters. It returns a `Response`, or the content of a JSON one. An invalid body's error shows `example`.
        """
        spec = Spec(**fields)

        def decorate(handler: Handler) -> None:
            wanted = inspect.signature(handler, annotation_format=Format.STRING).parameters

            async def endpoint(request: Request) -> Response:
                arguments: dict[str, object] = {"node": request.app.state.node, "request": request}
                if "query" in wanted:
                    arguments["query"] = parse_query(request.scope["query_string"], spec.query)
                if "body" in wanted:
                    arguments["body"] = await json_body(request, spec.body, example)
                result = await handler(**{name: arguments[name] for name in wanted})
                return result if isinstance(result, Response) else json_response(result)

            self.append(DeclaredRoute(route, right, spec, endpoint, handler))

        return decorate
