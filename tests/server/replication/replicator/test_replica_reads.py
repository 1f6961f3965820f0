"""Which replicas questions go to, how many are under way, and when they are over."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.replicator.replica_reads import AnswerTimes, ReadActions, RegionAsks

SETTINGS = ReplicationSettings()


def test_a_question_is_over_when_enough_have_answered() -> None:
    asks = RegionAsks(SETTINGS)
    token, step = asks.begin(0.0, b"?", 2, 1.0, [0, 1, 2, 3])
    assert step == ([(token, 0), (token, 1)], [])
    assert asks.answered(0.1, token, 0) == ([], [])
    assert asks.answered(0.1, token, 0) == ([], [])  # twice counts once
    assert asks.answered(0.1, token, 3) == ([], [])  # who wasn't asked doesn't count
    assert asks.answered(0.1, token, 1) == ([], [(token, 2)])
    assert asks.answered(0.1, token, 1) == ([], [])
    assert asks.next_time() is None


def test_those_who_answer_fastest_are_asked() -> None:
    asks = RegionAsks(SETTINGS)
    for replica, seconds in ((0, 0.3), (1, 0.1), (2, 0.2)):
        token, _ = asks.begin(0.0, b"?", 1, 1.0, [replica])
        asks.answered(seconds, token, replica)
    token, step = asks.begin(0.0, b"?", 2, 1.0, [0, 1, 2])
    assert step.sends == [(token, 1), (token, 2)]


def test_one_that_was_slow_is_tried_again_some_day() -> None:
    asks = RegionAsks(SETTINGS)
    for replica, seconds in ((0, 0.5), (1, 0.001)):
        token, _ = asks.begin(0.0, b"?", 1, 1.0, [replica])
        asks.answered(seconds, token, replica)
    chosen = set()
    for _ in range(2000):
        token, step = asks.begin(0.0, b"?", 1, 1.0, [0, 1])
        chosen.add(step.sends[0][1])
        asks.answered(0.5 if step.sends[0][1] == 0 else 0.001, token, step.sends[0][1])
    assert chosen == {0, 1}


def test_another_one_is_asked_in_place_of_one_that_is_lost() -> None:
    asks = RegionAsks(SETTINGS)
    token, step = asks.begin(0.0, b"?", 1, 1.0, [0, 1, 2])
    assert step.sends == [(token, 0)]
    assert asks.lost(0.1, 0, [1, 2]) == ([(token, 1)], [])
    assert asks.lost(0.2, 0, [1, 2]) == ([], [])
    assert asks.lost(0.2, 1, [0, 2]) == ([(token, 2)], [])  # 0 is back, but what it was asked is lost
    assert asks.lost(0.3, 2, [0, 1]) == ([], [(token, 0)])
    assert asks.failed == 1


def test_one_more_is_asked_when_a_replica_may_have_died() -> None:
    asks = RegionAsks(SETTINGS)
    token, _ = asks.begin(0.0, b"?", 1, 1.0, [0, 1, 2])
    assert asks.suspected(0.8, 0, [1, 2]) == ([(token, 1)], [])
    assert asks.suspected(0.8, 1, [2]) == ([(token, 2)], [])
    assert asks.suspected(0.8, 2, [0, 1]) == ([], [])
    # It was only slow: that one's answer counts all the same.
    assert asks.answered(0.9, token, 0) == ([], [(token, 1)])


def test_too_few_replicas_are_a_failure_at_once() -> None:
    asks = RegionAsks(SETTINGS)
    token, step = asks.begin(0.0, b"?", 2, 1.0, [4])
    assert step == ([], [(token, 0)])


def test_a_deadline_ends_a_question_with_what_has_come() -> None:
    asks = RegionAsks(SETTINGS)
    token, _ = asks.begin(0.0, b"?", 2, 1.0, [0, 1])
    asks.answered(0.01, token, 1)
    assert asks.tick(0.05, [0, 1]) == ([], [])  # nobody is left to ask in place of the slow one
    assert asks.next_time() == 1.0
    assert asks.tick(0.9, [0, 1]) == ([], [])
    assert asks.tick(1.0, [0, 1]) == ([], [(token, 1)])
    assert asks.answered(1.1, token, 0) == ([], [])


def test_one_more_is_asked_when_answers_take_longer_than_most() -> None:
    asks = RegionAsks(SETTINGS)
    for number in range(100):
        token, _ = asks.begin(0.0, b"?", 1, 1.0, [0])
        asks.answered(0.001 * (number + 1), token, 0)
    token, step = asks.begin(0.0, b"?", 1, 1.0, [0, 1])
    [(_, first)] = step.sends
    other = 1 - first
    assert asks.next_time() == pytest.approx(0.096)
    assert asks.tick(0.095, [0, 1]) == ([], [])
    assert asks.tick(0.097, [0, 1]) == ([(token, other)], [])
    assert asks.next_time() == 1.0
    assert asks.answered(0.098, token, other) == ([], [(token, 1)])
    assert asks.answered(0.099, token, first) == ([], [])
    assert asks.speculative == 1


def test_who_was_overtaken_is_asked_less() -> None:
    asks = RegionAsks(SETTINGS)
    for replica in (0, 1):
        token, _ = asks.begin(0.0, b"?", 1, 1.0, [replica])
        asks.answered(0.001 * (replica + 1), token, replica)
    token, step = asks.begin(0.0, b"?", 1, 1.0, [0, 1])
    assert step.sends == [(token, 0)]
    asks.tick(0.5, [0, 1])
    asks.answered(0.502, token, 1)
    token, step = asks.begin(1.0, b"?", 1, 2.0, [0, 1])
    assert step.sends == [(token, 1)]


@given(st.lists(st.floats(0.0, 10.0), max_size=500))
def test_the_percentile_is_that_of_the_last_answers(seconds: list[float]) -> None:
    times = AnswerTimes()
    for each in seconds:
        times.note(each)
    recent = sorted(seconds[-200:])
    expected = recent[len(recent) * 95 // 100] if recent else 0.05
    assert times.percentile_95() == expected


EVENTS = st.lists(
    st.tuples(st.sampled_from(["ask", "answer", "lose", "tick", "refuse", "cancel"]), st.integers(0, 4)), max_size=60
)


@given(EVENTS, st.integers(0, 4), st.integers(1, 3))
def test_every_question_is_over_once_and_says_how_many_answered(
    events: list[tuple[str, int]], wanted: int, places: int
) -> None:
    asks = RegionAsks(replace(SETTINGS, asks_max=places))
    available = set(range(5))
    # By number; of each token the number that replicas were asked under.
    answered: dict[int, set[int]] = {}
    asked: dict[int, set[int]] = {}
    numbers: dict[int, int] = {}
    over: dict[int, int] = {}
    cancelled: set[int] = set()
    now = 0.0

    def take(step: ReadActions) -> None:
        for number, replica in step.sends:
            assert replica in available
            assert replica not in asked.setdefault(number, set()), "asked twice"
            asked[number].add(replica)
            answered.setdefault(number, set())
            numbers.update(dict.fromkeys(map(int, asks.question(number).split()), number))
        for token, received in step.over:
            assert token not in over
            assert token not in cancelled
            assert received == len(answered.get(numbers.get(token, 0), ()))
            over[token] = received

    token = 0
    for event, replica in events:
        now += 0.03
        number = max(asked, default=0)
        if event == "ask":
            token, step = asks.begin(now, b"%d " % (token + 1), wanted, now + 0.2, available)
            take(step)
        elif event == "answer" and number:
            if asks.waits_for(number, replica):
                assert replica in asked[number]
                answered[number].add(replica)
            take(asks.answered(now, number, replica))
        elif event == "lose":
            # It is back as soon as it is gone.
            take(asks.lost(now, replica, available - {replica}))
        elif event == "refuse" and number:
            take(asks.refused(now, number, replica, available))
        elif event == "tick":
            take(asks.tick(now, available))
        elif event == "cancel" and token and token not in over:
            cancelled.add(token)
            asks.cancel(token)
        take(asks.fill(now, available))
        assert not asks.fillable
        # Of those that aren't over no more were asked than there are places.
        assert len({numbers[each] for each in numbers if each not in over and each not in cancelled}) <= places
        assert len(asks) == token - len(over) - len(cancelled)
    take(asks.tick(now + 1.0, available))
    assert over.keys() | cancelled == set(range(1, token + 1))
    assert all(received <= wanted for received in over.values())
    assert len(asks) == 0
    assert asks.next_time() is None
    assert not asks._whoms


def test_questions_beyond_the_places_wait_and_go_together() -> None:
    asks = RegionAsks(SETTINGS)
    for _ in range(SETTINGS.asks_max):
        _, step = asks.begin(0.0, b"?", 1, 1.0, [0])
        assert step.sends
    tokens = []
    for number in range(500):
        token, step = asks.begin(0.1, b"%d " % number, 1, 1.0 + number, [0])
        assert step == ([], [])
        tokens.append(token)
    # Who is asked by nobody else is asked at once.
    assert asks.begin(0.1, b"?", 1, 1.0, [0, 1], [1])[1].sends
    assert not asks.fillable
    asks.cancel(tokens[1])
    asks.answered(0.2, 1, 0)
    assert asks.fill(0.2, [0]) == ([(tokens[0], 0)], [])
    assert asks.question(tokens[0]).split() == [b"%d" % number for number in range(500) if number != 1]
    # Each has its own deadline, and the answer is for all that are left.
    assert (tokens[0], 0) in asks.tick(1.0, [0]).over
    assert asks.answered(1.5, tokens[0], 0) == ([], [(token, 1) for token in tokens[2:]])


def test_a_question_that_waits_in_vain_is_over_at_its_deadline() -> None:
    asks = RegionAsks(replace(SETTINGS, asks_max=1))
    asks.begin(0.0, b"?", 1, 5.0, [0])
    token, _ = asks.begin(0.0, b"?", 1, 1.0, [0])
    asks.tick(0.5, [0])
    assert asks.next_time() == 1.0
    assert asks.tick(1.0, [0]) == ([], [(token, 0)])
    assert not asks.fill(1.0, [0]).sends
    assert asks.next_time() == 5.0
