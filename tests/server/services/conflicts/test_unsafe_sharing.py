"""How races are grouped, what is advised, and when a problem ends."""

from __future__ import annotations

from string import ascii_letters

import pytest

from everwrite.server.services.conflicts import unsafe_sharing
from everwrite.server.services.conflicts.unsafe_sharing import ACTIVE_SECONDS, PREFIXES_MAX, Sharing, UnsafeSharing


class Reports:
    def __init__(self, monkeypatch):
        self.settings, self._races = {}, []
        monkeypatch.setattr(unsafe_sharing, "take_races", lambda _: self._races)
        self._sharing = UnsafeSharing(
            None, place=("cluster", "here"), settings=lambda: self.settings, has_regions=bool, names=dict,
            has_home=lambda _: False, alert=None,
        )  # fmt: skip

    def after(self, *races):
        """The active groups, after races that are given as "KEY KIND"."""
        self._races = [(key.encode(), kind, 1 << 16) for key, kind in map(str.split, races)]
        self._sharing.collect()
        return [f"{each.prefix} {each.kind}" for each in self._sharing.active()]


@pytest.mark.parametrize("kind", ["nx", "take", "update", "id", "tail", "cap", "order"])
def test_only_queues_are_advised_to_be_regional(kind):
    for group in (Sharing(0, "p:", kind), Sharing(3, "p:", kind)):
        assert "`everwrite home move p: REGION`" in str(group)
        assert "scope=regional" not in f"{group} {group.setting}"


@pytest.mark.trio
async def test_a_queue_gets_one_advice(monkeypatch):
    races = "bull:wait pop", "bull:id id", "bull:events tail", "lock:1 nx", "lock:1 revive", "user:id id"
    races += "user:1 order", "login:1 order", "login:1 revive", "set:1 order"
    assert Reports(monkeypatch).after(*races) == ["bull: pop", "lock: nx", "login: revive", "set: order", "user: id"]


@pytest.mark.trio
async def test_the_advised_setting_ends_the_problem(monkeypatch):
    reports = Reports(monkeypatch)
    assert reports.after("jobs:1 pop", "login:1 revive") == ["jobs: pop", "login: revive"]
    for group, left in (Sharing(0, "login:", "revive"), ["jobs: pop"]), (Sharing(0, "jobs:", "pop"), []):
        reports.settings = reports.settings | dict([group.setting.split("=")])
        assert reports.after() == left


@pytest.mark.trio
async def test_groups_that_have_ended_make_room(monkeypatch, mock_clock):
    reports = Reports(monkeypatch)
    assert " nx" in reports.after(*(f"{letter}:1 nx" for letter in ascii_letters[: PREFIXES_MAX + 1]))
    mock_clock.jump(ACTIVE_SECONDS + 1)
    assert reports.after("new:1 nx") == ["new: nx"]


def test_a_known_queue_is_advised_its_preset():
    assert "`everwrite preset apply celery --keeper REGION`" in str(Sharing(0, "celery", "pop"))
    assert "preset" not in str(Sharing(0, "mine:", "pop"))


@pytest.mark.trio
async def test_a_prefix_shows_no_part_of_a_token(monkeypatch):
    races = "reset_kQzX take", "reset_PabW take", "otp-AbCd take", "rate_limit:ada update"
    assert Reports(monkeypatch).after(*races) == ["otp- take", "rate_limit: update", "reset_ take"]
