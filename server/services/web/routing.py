"""Declares a route in one place: its method and path, what it accepts and returns, and its handler."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from typing import Any

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from everwrite.server.services.web.bodies import json_body, json_response
from everwrite.server.services.web.specs import Spec, parse_query

__all__ = ["Query", "Routes"]

Handler = Callable[..., Awaitable[object]]
Query = dict[str, Any]


class Routes(list[Route]):
    """The routes of an application, in the order of their declaration."""

    def add(self, route: str, *, example: str = "", **fields: Any) -> Callable[[Handler], None]:
        """Decorate the handler of `route` ("METHOD PATH"), whose `Spec` has these `fields`.

        The handler gets those of `request`, the parsed `query` and the decoded `body` that it has as parameters. It
        returns a `Response`, or the content of a JSON one. The error for an invalid body shows the `example`.
        """
        (method, path), spec = route.split(), Spec(**fields)

        def decorate(handler: Handler) -> None:
            wanted = inspect.signature(handler).parameters

            async def endpoint(request: Request) -> Response:
                arguments: dict[str, object] = {"request": request}
                if "query" in wanted:
                    arguments["query"] = parse_query(request.scope["query_string"], spec.query)
                if "body" in wanted:
                    arguments["body"] = await json_body(request, spec.body, example)
                result = await handler(**{name: arguments[name] for name in wanted})
                return result if isinstance(result, Response) else json_response(result)

            endpoint.__doc__, vars(endpoint)["spec"] = handler.__doc__, spec
            self.append(Route(path, endpoint, methods=[method]))

        return decorate
