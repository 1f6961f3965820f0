"""A key that is much larger than a node's memory budget goes through every operation that copies it."""

import pytest

from tests.cluster.large_key import OPERATIONS, large_key

MEMORY_MB_MAX = 300


@pytest.mark.parametrize(
    ("megabytes", "operations"),
    [pytest.param(40, OPERATIONS[:3], marks=pytest.mark.slow), pytest.param(1100, OPERATIONS, marks=pytest.mark.soak)],
)
def test_no_process_holds_the_key_in_memory(tmp_path, megabytes, operations):
    with large_key(tmp_path, megabytes, 4000) as key:
        for operation in operations:
            figures = key.run(operation)
            assert max(figures.source_mb, figures.target_mb) < MEMORY_MB_MAX, (operation, figures)
