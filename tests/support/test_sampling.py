"""The seeds and the cases of each kind of run."""

from collections import Counter

import pytest

from tests.support import sampling


@pytest.mark.parametrize(
    ("soak", "first_pass", "seeds", "soak_only_seeds", "parts"),
    [
        (False, False, [0, 1], [100], [0]),
        (True, True, [0, 1, 102], [100], [0]),
        (True, False, [0, 1, 102, 103], [100, 101], [0, 10, 20]),
    ],
    ids=["default", "first pass", "further pass"],
)
def test_only_a_soak_creates_further_seeds(soak, first_pass, seeds, soak_only_seeds, parts, monkeypatch):
    monkeypatch.setattr(sampling, "SOAK", soak)
    monkeypatch.setattr(sampling, "FIRST_PASS", first_pass)
    monkeypatch.setattr(sampling, "FIRST_SEED", 100)

    def parameters(values):
        return [each if each < 100 else pytest.param(each, marks=pytest.mark.soak) for each in values]

    assert sampling.seeds(4, 2) == parameters(seeds)
    assert sampling.seeds(2, 0) == parameters(soak_only_seeds)
    assert [*sampling.parts(30, 10)] == parts


class Case:
    """The part of `pytest.Item` that sampling uses."""

    def __init__(self, test, number, *marks):
        self.name = f"{test}[{number}]"
        self.nodeid = f"test_file.py::{self.name}"
        self.marks = {each.name: each for each in marks}
        self.get_closest_marker = self.marks.get

    def add_marker(self, name):
        self.marks[name] = getattr(pytest.mark, name)


@pytest.mark.parametrize(
    ("marks", "tiers"),
    [
        ([], {"default": 10}),
        ([pytest.mark.sample(default=3)], {"default": 3, "slow": 7}),
        ([pytest.mark.sample(default=3, slow=2)], {"default": 3, "slow": 2, "soak": 5}),
        ([pytest.mark.sample(slow=2), pytest.mark.slow], {"slow": 2, "soak": 8}),
        ([pytest.mark.sample(default=3, slow=2), pytest.mark.soak], {"soak": 10}),
    ],
)
def test_a_sample_of_each_test_stays_in_its_tier_in_any_order(marks, tiers):
    chosen = []
    for numbers in range(10), range(9, -1, -1):
        cases = [Case(test, number, *marks) for test in ("test_a", "test_b") for number in numbers]
        sampling.apply_samples(cases)
        assert Counter(map(sampling.tier, cases[:10])) == Counter(map(sampling.tier, cases[10:])) == tiers
        chosen.append({case.name: sampling.tier(case) for case in cases})
    assert chosen[0] == chosen[1]


@pytest.mark.parametrize("mark", [pytest.mark.sample(3), pytest.mark.sample(soak=3)])
def test_a_sample_without_a_tier_is_refused(mark):
    with pytest.raises(pytest.UsageError, match="takes `default=N` or `slow=N`"):
        sampling.apply_samples([Case("test_a", 0, mark)])
