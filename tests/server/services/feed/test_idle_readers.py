"""Readers that wait for changes share one timer."""

from unittest.mock import MagicMock

import pytest
import trio

from everwrite.server.services.feed.source import RECHECK_SECONDS, Source
from tests.support.stores import open_store


class Log:
    committed = looks = 0

    def has_more(self, position):
        self.looks += 1
        return position < self.committed


def source_of(log, state):
    with open_store(1) as store:
        source = Source(store, state, *[MagicMock()] * 3, lambda: state.reasons, 1.0, MagicMock(), lambda: state.keys)
    source._reader = log
    return source


@pytest.mark.trio
@pytest.mark.parametrize("leavers", [0, 1, 49])
async def test_an_unannounced_commit_wakes_all_readers_after_any_have_left(autojump_clock, nursery, leavers):
    source, woken = source_of(log := Log(), MagicMock(reasons=[])), []

    async def read(seconds):
        with trio.move_on_after(seconds):
            await source._wait_for_more(0)
            woken.append(seconds)

    for number in range(50):
        nursery.start_soon(read, 1 if number < leavers else 100)
        await trio.sleep(0.001)
    await trio.sleep(10)
    assert log.looks <= 100 + 10 / RECHECK_SECONDS + 1
    log.committed = 1
    await trio.sleep(RECHECK_SECONDS + 0.01)
    assert len(woken) == 50 - leavers


@pytest.mark.trio
@pytest.mark.parametrize("changed", ["reasons", "ring", "keys", "users"])
async def test_idle_readers_sleep_until_the_node_changes(autojump_clock, nursery, changed):
    source, woken = source_of(Log(), state := MagicMock(reasons=[])), []

    async def read():
        woken.append(await source._wait_for_more(0))

    for _ in range(20):
        nursery.start_soon(read)
    await trio.sleep(10)
    assert not woken
    if changed == "users":
        source.interrupt()
    else:
        setattr(state, changed, ["different"])
    await trio.sleep(RECHECK_SECONDS + 0.01)
    assert len(woken) == 20
