"""Calls to whichever node of the region answers for a key: asked one after the other, within the time that there is."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

import trio

from everwrite.errors import Behind, EverwriteError, ReadTimeout, Recovering, Stale, Unavailable, WriteTimeout
from everwrite.server.redis.resp import Error, encode

if TYPE_CHECKING:
    from everwrite.server.quorum.coordinator import Coordination
    from everwrite.server.quorum.remote import Remote

__all__ = ["ask_for_key", "ask_in_turn", "error_reply", "no_answer"]

# Until what nobody has taken on is tried again: rings change.
RETRY_SECONDS: Final = 0.02


async def ask_for_key(
    coordination: Coordination, remote: Remote, key: bytes, kind: int, payload: bytes, *, writes: bool, seconds: float
) -> bytes:
    """Have a call carried out by a node of this region that answers for the key; as `ask_in_turn`."""
    try:
        return await ask_in_turn(
            lambda: coordination.coordinators_of(key), remote, kind, payload,
            writes=writes, seconds=seconds, lacking="no node that answers for the key can be reached",
        )  # fmt: skip
    finally:
        if writes:
            coordination.wrote(key)


async def ask_in_turn(
    nodes: Callable[[], Sequence[str]],
    remote: Remote,
    kind: int,
    payload: bytes,
    *,
    writes: bool,
    seconds: float,
    lacking: str,
) -> bytes:
    """Have a call carried out by one of the nodes that `nodes` gives at any time, the first ones first; its answer.

    `lacking`: what to say when there are none. Raises `Unavailable` (nothing was done), `ReadTimeout`, and
    `WriteTimeout` when a write may have been done.
    """
    deadline = trio.current_time() + seconds
    tried: set[str] = set()
    refused = ""
    while (left := deadline - trio.current_time()) > 0:
        able = nodes()
        if not able:
            break
        node = next((name for name in able if name not in tried), None)
        if node is None:
            tried.clear()
            await trio.sleep(min(left, RETRY_SECONDS))
            continue
        tried.add(node)
        outcome = await remote.ask(node, kind, payload, left)
        if outcome.data is not None:
            return outcome.data
        refused = outcome.refused or refused
        if outcome.sent and (writes or trio.current_time() >= deadline):
            raise no_answer(writes=writes)
    # What one has said says more than that none has done it.
    raise Unavailable(f"{refused or lacking}; nothing was done: try again (required 1, alive 0)", required=1, alive=0)


def no_answer(*, writes: bool) -> ReadTimeout | WriteTimeout:
    """What is to be told of a request that a node was sent and gave no answer to."""
    if writes:
        return WriteTimeout(
            "the node that answers for the key was sent this write and gave no answer: whether it was done is "
            "unknown (received 0, required 1)",
            received=0, required=1,
        )  # fmt: skip
    return ReadTimeout(
        "the node that answers for the key didn't do so in time; nothing was done: try again "
        "(received 0, required 1)",
        received=0, required=1,
    )  # fmt: skip


def error_reply(error: EverwriteError) -> bytes:
    """The error reply of Redis's protocol that tells of an exception."""
    codes: tuple[tuple[type[EverwriteError], str], ...] = (
        (Behind, "BEHIND"),
        (Stale, "STALE"),
        (Recovering, "LOADING"),
        (Unavailable, "UNAVAILABLE"),
        (WriteTimeout, "WRITETIMEOUT"),
        (ReadTimeout, "READTIMEOUT"),
    )
    code = next((code for kind, code in codes if isinstance(error, kind)), "ERR")
    return encode(Error(f"{code} {error}"))
