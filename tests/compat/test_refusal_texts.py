"""The refusals that released nodes send as text are still recognized."""

import pytest

from everwrite.server.common.util.refusal_texts import RefusalText

# As release 0.6 sends them.
RELEASED = {
    RefusalText.UNREADABLE_TABLE: "node a: a table cannot be read: 7.table: damaged at byte offset 0",
    RefusalText.DAMAGED_TOO: "it has a damaged table itself",
    RefusalText.UNFILLED: "it does not have all keys of its partitions; nothing was done: try again",
    RefusalText.NO_MAJORITY: "a majority of the regions has to agree, and eu can't be reached; nothing was done",
    RefusalText.NEEDS_KEEPER: "name the region that keeps them, by adding buckets.q:.keeper=REGION",
}


@pytest.mark.parametrize("refusal", RefusalText)
def test_a_released_refusal_is_recognized_as_itself_alone(refusal):
    assert [each for each in RefusalText if each.occurs_in(RELEASED[refusal])] == [refusal]
