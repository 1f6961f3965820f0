"""Which entries a retirement vector removes from tokens and reports."""

import pytest

from everwrite.crdt.retirement import fold, unfold, without_retired

A1, A2, A3, A4, B1, B2 = 0x10001, 0x10002, 0x10003, 0x10004, 0x20001, 0x20002
RETIRED = {A1: 10, A2: 20, A3: 30}


@pytest.mark.parametrize(
    ("token", "kept"),
    [
        ({A1: 10, A2: 15, A3: 30, B1: 1, B2: 2}, {A3, B1, B2}),
        ({A1: 10, A3: 29}, {A1, A3}),  # a store at 29 may not have recovered the end of A1
        ({A1: 10, A4: 99}, {A1, A4}),
        ({A1: 11, A2: 20, A3: 31, A4: 40}, {A1, A3, A4}),
    ],
)
def test_a_token_drops_only_what_its_anchors_imply(token, kept):
    assert without_retired(token, RETIRED) == {origin: token[origin] for origin in kept}


def test_only_a_reader_with_the_same_positions_can_unfold_a_report():
    vector = {A1: 10, A2: 20, A3: 35, B1: 7}
    listed, folded = fold(vector, RETIRED)
    assert (listed, folded.keys()) == ({A3: 35, B1: 7}, {A3})
    assert unfold(listed, folded, {A1: 10, A2: 20, A4: 1}) == vector
    for applied in ({}, {A2: 20}, {A1: 9, A2: 20}, {A1: 11, A2: 20}):
        assert unfold(listed, folded, applied) is None


def test_a_late_end_of_an_incarnation_is_listed():
    vector = {A1: 10, A2: 21, A3: 35}
    listed, folded = fold(vector, RETIRED)
    assert listed == {A2: 21, A3: 35}
    assert unfold(listed, folded, {A1: 10, A2: 20}) == vector
