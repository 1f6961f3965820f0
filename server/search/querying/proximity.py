"""SLOP and INORDER: whether some words are near each other in a text."""

from bisect import bisect_right
from collections.abc import Sequence

from everwrite.server.search.steps import Steps

__all__ = ["are_near"]

_POSITIONS_PER_STEP = 2048


def are_near(positions: Sequence[Sequence[int]], slop: int, in_order: bool) -> Steps[bool]:
    """Whether each word has one of its ascending `positions`, with at most `slop` others among them (-1: any).

    Each position serves one word.
    """
    starts = positions[0] if in_order else sorted({at for each in positions for at in each})
    work = 0
    for start in starts:
        # Each word takes its first free position.
        taken, last = set[int](), start - 1
        for own in positions:
            index = bisect_right(own, last if in_order else start - 1)
            while index < len(own) and own[index] in taken:
                index += 1
            if index == len(own):
                return False
            taken.add(last := own[index])
            if (work := work + len(taken)) > _POSITIONS_PER_STEP:
                work = 0
                yield None
        if slop < 0 or max(taken) - start + 1 - len(positions) <= slop:
            return True
    return False
