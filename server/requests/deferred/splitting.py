"""Splitting a command whose keys run in several places, by the column `split` of its row. Each part is atomic."""

from collections.abc import Hashable, Sequence

from everwrite.server.commands.handlers.command_table import key_positions, row_of
from everwrite.server.commands.resp.decoding import decode, error_text
from everwrite.server.commands.resp.resp import Error, encode, reply_elements
from everwrite.server.requests.scatter.listings import GONE

__all__ = ["Split", "failure_of"]


class Split:
    """The `parts` of a divisible command: one for each distinct value of `places`, which has one for each key."""

    def __init__(self, words: list[bytes], places: Sequence[Hashable]) -> None:
        row, positions = row_of(words), key_positions(words)
        assert row is not None
        groups: dict[Hashable, list[int]] = {}
        for at, place in zip(positions, places, strict=True):
            groups.setdefault(place, []).append(at)
        self._row, self._groups, step = row, groups.values(), row.keys[0].step
        self.parts = [
            [words[0], *(word for at in group for word in words[at : at + step]), *words[positions[-1] + step :]]
            for group in self._groups
        ]

    def combine(self, replies: Sequence[bytes]) -> bytes:
        """The command's reply, from those of its parts."""
        if (failure := failure_of(replies, writes=self._row.writes)) is not None:
            return failure
        if self._row.split == "sum":
            return encode(sum(map(decode, replies)))
        if self._row.split == "all_ok":
            return b"+OK\r\n"
        values: dict[int, bytes] = {}
        for group, reply in zip(self._groups, replies, strict=True):
            values.update(zip(group, reply_elements(reply), strict=True))
        return b"*%d\r\n%s" % (len(values), b"".join(values[at] for at in sorted(values)))


def failure_of(replies: Sequence[bytes], *, writes: bool) -> bytes | None:
    """The error of a command whose parts were answered so; None when all were carried out.

    A write that was done in part is neither done nor undone, whatever its parts say of themselves.
    """
    failures = [reply for reply in replies if reply.startswith(b"-") or not reply]
    if not failures:
        return None
    unknown = next((reply for reply in failures if reply.startswith(b"-WRITETIMEOUT ")), None)
    if unknown is not None:
        return unknown
    if writes and (len(failures) < len(replies) or b"" in failures):
        done = len(replies) - len(failures)
        reason = next((error_text(reply) for reply in failures if reply), "no answer")
        return encode(
            Error(
                "WRITETIMEOUT the command's keys are on several nodes, and not all of them applied it: try "
                f"again (received {done}, required {len(replies)}); {reason[:200]}"
            )
        )
    return failures[0] or GONE
