"""What the client's node sends with EW.QUERY, and what it gets back."""

from typing import Annotated, Any

import msgspec

__all__ = ["Answer", "Context", "Hit", "Partial"]


class Context(msgspec.Struct, array_like=True):
    """How to run a command. `partitions` is a bitmap of those to search; empty for all, which gives the final reply.

    `positions` are those of a causal session. Only FT.DROPINDEX DD sends no `user`. It has checked the key ACLs, and
    takes a short page for the last one, so the reply must not omit documents that are yet to be indexed.
    `after` asks for the chunk of a cursor that follows this row, or if it is empty for the first.
    """

    user: bytes | None
    protocol: Annotated[int, msgspec.Meta(ge=2, le=3)]
    seconds: Annotated[float, msgspec.Meta(ge=0, le=3600)]
    partitions: bytes = b""
    positions: dict[int, int] | None = None
    after: dict[Any, Any] | None = None


class Hit(msgspec.Struct, array_like=True, gc=False):
    """A result. `distance` is that of KNN, and `sort_key` the value of SORTBY."""

    key: bytes
    score: float
    distance: float
    sort_key: float | bytes | None
    fields: dict[Any, Any]


class Partial(msgspec.Struct, array_like=True):
    """The outcome on some partitions, by the definition `record`.

    `state` is that of the first stage of FT.AGGREGATE, unless KNN has to choose among all `hits` first.
    `is_cut`: it is a chunk of a cursor, and more rows may follow.
    """

    record: bytes
    total: int = 0
    hits: list[Hit] = []
    state: list[Any] = []
    statistics: dict[str, Any] = {}
    warnings: list[str] = []
    is_cut: bool = False


class Answer(msgspec.Struct, array_like=True):
    """An encoded reply or a part of one, and the session's new positions."""

    result: bytes | Partial
    positions: dict[int, int] | None = None
