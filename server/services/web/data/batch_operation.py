"""POST /v1/batch: several commands, all or nothing."""

from typing import Annotated, Any, Final

import msgspec

from everwrite.crdt.database_keys import database_of
from everwrite.server.commands.handlers.command_table import row_of
from everwrite.server.commands.handlers.internal.rest_commands import batch_failure, batch_keys
from everwrite.server.commands.resp.decoding import ReplyError
from everwrite.server.requests.rpc.remote import request_of
from everwrite.server.services.web.data.operations import Call, Operations, Steps
from everwrite.server.services.web.data.shapes import score_of
from everwrite.server.services.web.error_responses import bad_request, error_of
from everwrite.server.services.web.specs import Base64, binary, raw

__all__ = ["OPERATIONS"]

OPERATIONS: Final = Operations()
COMMANDS_MAX: Final = 1000

_Words = Annotated[list[str | int | float | Base64], msgspec.Meta(min_length=2)]


class Batch(msgspec.Struct, forbid_unknown_fields=True):
    """Redis commands, each as its words."""

    commands: Annotated[
        list[_Words],
        msgspec.Meta(min_length=1, max_length=COMMANDS_MAX, examples=[[["SET", "a", "1"], ["INCRBY", "b", 2]]]),
    ]


class Results(msgspec.Struct):
    """The reply of each command."""

    results: list[Any]


@OPERATIONS.add("POST /v1/batch", "MULTI", body=Batch, response=Results)
def run_batch(call: Call) -> Steps:
    """Run commands atomically: if one fails, none is applied."""
    commands = [[_word(each) for each in words] for words in call.body.commands]
    keys: dict[bytes, None] = {}
    writes = False
    for index, words in enumerate(commands):
        try:
            named = batch_keys(words)
        except ValueError as error:
            raise bad_request(f"command {index}: {error}") from None
        if any(map(database_of, named)):
            raise bad_request(f"command {index}: a key has a prefix that is reserved for the Redis databases 1 to 15")
        call.authorize(words)
        keys.update(dict.fromkeys(named))
        writes |= (row := row_of(words)) is not None and row.writes
    first, *others = keys
    if writes:
        results = yield b"EW.BATCH", first, msgspec.msgpack.encode(commands), *others
    else:
        results = yield b"EW.EXEC_RO", b"0", b"".join(map(request_of, commands)), b"", *keys
    for index, result in enumerate(results):
        if isinstance(result, ReplyError):
            raise error_of(batch_failure(index, str(result)))
    return Results(_shown(results))


def _word(value: str | float | Base64) -> bytes:
    return raw(value if isinstance(value, str | Base64) else repr(value))


def _shown(reply: Any) -> Any:
    """A RESP3 reply for JSON. A map is a list of pairs if one of its names is not UTF-8."""
    match reply:
        case bytes():
            return binary(reply)
        case float():
            return score_of(reply)
        case list():
            return [_shown(each) for each in reply]
        case dict():
            pairs = [(_shown(name), _shown(value)) for name, value in reply.items()]
            return dict(pairs) if all(isinstance(name, str) for name, _ in pairs) else pairs
        case ReplyError():
            return {"error": str(reply)}
    return reply
