"""Puts back what a blocking pop has removed at its home, if the client never got the reply."""

import logging
from collections.abc import Iterable, Mapping
from typing import Any, Final

import trio

from everwrite.server.commands.handlers.command_table import keys_of
from everwrite.server.commands.resp.decoding import decode_all, error_text
from everwrite.server.commands.resp.resp import RespParser, format_float
from everwrite.server.common.settings.consistency import Level
from everwrite.server.replication.protocol.wire.messages import Forward
from everwrite.server.replication.protocol.wire.request_flags import CONTEXT
from everwrite.server.requests.rpc.remote import Remote, request_of

__all__ = ["UnclaimedPops"]

logger = logging.getLogger("everwrite.homes")

ATTEMPTS: Final = 60
ATTEMPT_SECONDS: Final = 10.0

_MOVES: Final = b"BLMOVE", b"BRPOPLPUSH"
# A stream keeps an entry that was read as pending, so that consumers can claim it.
_POPS: Final = {b"BLPOP", b"BRPOP", b"BLMPOP", b"BZPOPMIN", b"BZPOPMAX", b"BZMPOP", *_MOVES}
_PUSHES: Final = {b"LEFT": b"LPUSH", b"RIGHT": b"RPUSH"}
# The application may have recovered the item itself.
_MOVE_BACK: Final = (
    b"if redis.call('LREM', KEYS[2], ARGV[1], ARGV[3]) == 1 then redis.call(ARGV[2], KEYS[1], ARGV[3]) end"
)


class UnclaimedPops:
    """The blocking pops among some `commands` of a batch, which are as in `BatchExchange.commands_of`."""

    def __init__(self, batch: Forward, commands: Iterable[tuple[int, list[bytes], bool]]) -> None:
        requests, skipped = RespParser().feed(batch.requests), bool(batch.flags & CONTEXT)
        self._pops = {
            index: (words, dict(zip(keys_of(words), stored, strict=True)))
            for index, stored, _ in commands
            if (words := requests[index][skipped:])[0].upper() in _POPS
        }

    def __bool__(self) -> bool:
        return bool(self._pops)

    async def put_back(self, replies: Mapping[int, bytes], remote: Remote, *, is_late: bool) -> None:
        """Reverse the pops that have these replies, the newest first.

        A late move stays: the application may have recovered its item, and given it to another worker.
        """
        for index in sorted(self._pops.keys() & replies.keys(), reverse=True):
            (words, stored), (reply,) = self._pops[index], decode_all(replies[index])
            if isinstance(reply, list) and (words[0].upper() in _MOVES or not isinstance(reply[0], bytes)):
                reply = reply[0]  # of a session, beside its token
            if isinstance(reply, bytes) and not is_late:
                await _write(remote, _reverse_move(words, stored, reply))
            elif isinstance(reply, list):
                await _write(remote, _reverse_pop(words, stored[reply[0]], reply[1:]))


async def _write(remote: Remote, words: list[bytes]) -> None:
    for _ in range(ATTEMPTS):
        reply = await remote.run_anywhere(request_of(words), Level.LOCAL_QUORUM, 2, ATTEMPT_SECONDS)
        if reply and not reply.startswith(b"-"):
            return
        if reply.startswith((b"-WRITETIMEOUT", b"-WRONGTYPE")):
            break
        await trio.sleep(1)
    logger.error("a popped item that no client got may be lost: %s [event=pop_unreturned]", error_text(reply))


def _reverse_move(words: list[bytes], stored: Mapping[bytes, bytes], item: bytes) -> list[bytes]:
    source, destination = (each.upper() for each in words[3:-1] or (b"RIGHT", b"LEFT"))
    count = b"1" if destination == b"LEFT" else b"-1"
    return [b"EVAL", _MOVE_BACK, b"2", stored[words[1]], stored[words[2]], count, _PUSHES[source], item]


def _reverse_pop(words: list[bytes], key: bytes, popped: list[Any]) -> list[bytes]:
    match words[0].upper():
        case b"BLPOP":
            return [b"LPUSH", key, *popped]
        case b"BRPOP":
            return [b"RPUSH", key, *popped]
        case b"BLMPOP":
            return [_PUSHES[words[3 + int(words[2])].upper()], key, *reversed(popped[0])]
        case name:
            pairs = popped[0] if name == b"BZMPOP" else [popped]
            scored = (each for member, score in pairs for each in (format_float(float(score)), member))
            # A member that was added again meanwhile keeps its newer score.
            return [b"ZADD", key, b"NX", *scored]
