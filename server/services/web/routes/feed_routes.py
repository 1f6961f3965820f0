"""GET /v1/changes: the change feed as server-sent events or NDJSON."""

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, get_args

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from everwrite.errors import AuthenticationError, CursorError, CursorExpiredError, Unavailable
from everwrite.feed.consumer import Fetched
from everwrite.feed.cursor import Selection, SnapshotMode, snapshot_mode
from everwrite.feed.events import as_document
from everwrite.server.services.feed.subscriptions import Subscription
from everwrite.server.services.web.error_responses import ApiError
from everwrite.server.services.web.routing import CREDENTIAL_KEY, USER_KEY, Query, Routes
from everwrite.server.services.web.specs import DATABASE, Parameter, choice, switch
from everwrite.server.services.web.transport.exchange import GONE_KEY
from everwrite.util.choices import parse_choice, parse_switch

if TYPE_CHECKING:
    from everwrite.server.services.feed.subscriptions import Subscriptions
    from everwrite.server.services.web.node import HttpNode

ROUTES = Routes()

# An idle stream sends a checkpoint at this interval.
WAIT_SECONDS: Final = 5.0
_MEDIA_TYPES: Final = {"sse": "text/event-stream", "ndjson": "application/x-ndjson"}
_ERRORS: Final[dict[type[Exception], tuple[int, str]]] = {
    AuthenticationError: (403, "forbidden"),
    CursorError: (400, "invalid_cursor"),
    CursorExpiredError: (410, "cursor_expired"),
    Unavailable: (503, "unavailable"),
}


def _snapshot(text: str) -> SnapshotMode:
    with suppress(ValueError):
        return snapshot_mode(parse_switch(text))
    return snapshot_mode(parse_choice(text, get_args(SnapshotMode)))


_QUERY: Final = (
    Parameter("prefix", "Only keys that begin with this.", parse=lambda text: text.encode("latin-1")),
    Parameter("cursor", "Resume after this cursor. Default: start now."),
    Parameter(
        "snapshot",
        "When to list all keys: `after_loss` (default) if delivered changes were lost, `initial` also without a "
        "cursor, `when_needed` also if the cursor has expired.",
        {"type": "string", "enum": list(get_args(SnapshotMode))},
        _snapshot,
    ),
    DATABASE,
    choice("format", "Default: `sse` if the Accept header asks for it, else `ndjson`.", list(_MEDIA_TYPES)),
    switch("follow", "With `false`, the response ends when it has caught up."),
)
_LAST_EVENT_ID: Final = Parameter("Last-Event-ID", "Replaces `cursor`; a reconnecting EventSource sends it.")


@ROUTES.add(
    "GET /v1/changes",
    "EW.CHANGES",
    query=_QUERY,
    headers=[_LAST_EVENT_ID],
    response=str,
    media_type=_MEDIA_TYPES["sse"],
)
async def changes(node: HttpNode, request: Request, query: Query) -> object:
    """Stream the change feed, as server-sent events or NDJSON."""
    scope, subscriptions = request.scope, node.feed.subscriptions
    selection = Selection(query.get("prefix", b""), node.frontend.databases[int(query.get("database", 0))])
    snapshot, host = query.get("snapshot", "after_loss"), request.client.host if request.client else "unknown"
    subscription = Subscription(scope[USER_KEY], scope[CREDENTIAL_KEY], selection, snapshot, host)
    form = query.get("format", "sse" if _MEDIA_TYPES["sse"] in request.headers.get("accept", "") else "ndjson")
    cursor = request.headers.get(_LAST_EVENT_ID.name) or query.get("cursor", "")
    try:
        first = await subscriptions.fetch(subscription, cursor, 0.0)
    except tuple(_ERRORS) as error:
        raise ApiError(*_ERRORS[type(error)], str(error)) from None

    def has_ended() -> bool:
        return node.state == "draining" or selection.database not in node.frontend.databases

    return _Stream(subscriptions, subscription, first, form, query.get("follow", True), has_ended)


class _Stream(Response):
    """Reads a page only after the one before was sent, so a slow consumer holds one page."""

    def __init__(
        self,
        subscriptions: Subscriptions,
        subscription: Subscription,
        first: Fetched,
        form: str,
        follow: bool,
        draining: Callable[[], bool],
    ) -> None:
        self._subscriptions, self._subscription, self._page = subscriptions, subscription, first
        self._sse, self._follow, self._draining = form == "sse", follow, draining
        self.status_code, self.media_type = 200, _MEDIA_TYPES[form]
        # The second header keeps nginx from buffering the stream.
        self.init_headers({"cache-control": "no-store", "x-accel-buffering": "no"})

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def write(data: bytes, more: bool = True) -> None:
            await send({"type": "http.response.body", "body": data, "more_body": more})

        await send({"type": "http.response.start", "status": self.status_code, "headers": self.raw_headers})
        last, gone = b"", scope[GONE_KEY]
        try:
            await write(self._render())
            while scope["method"] == "GET" and (self._follow or not self._page.caught_up):
                if self._draining() or gone():
                    raise Unavailable("the node is stopping: resume at another one")
                wait = WAIT_SECONDS if self._page.caught_up else 0.0
                self._page = await self._subscriptions.fetch(
                    self._subscription, self._page.cursor, wait, has_ended=self._draining
                )
                if self._page.events or self._page.caught_up or wait:
                    await write(self._render())
        except tuple(_ERRORS) as error:
            last = self._line(
                {"op": "error", "code": _ERRORS[type(error)][1], "message": str(error)}, b"event: error\n"
            )
        await write(last, more=False)

    def _render(self) -> bytes:
        page = self._page
        checkpoint = {"op": "checkpoint", "cursor": page.cursor, "caught_up": page.caught_up}
        lines = [self._line(as_document(event)) for event in page.events]
        lines.append(self._line(checkpoint, b"event: checkpoint\nid: %b\n" % page.cursor.encode()))
        return b"".join(lines)

    def _line(self, document: dict[str, Any], fields: bytes = b"") -> bytes:
        data = msgspec.json.encode(document)
        return b"%bdata: %b\n\n" % (fields, data) if self._sse else data + b"\n"
