"""Tasks that are started while a node stops."""

import trio

from everwrite.server.common.util.spawning import spawn


def test_a_task_for_a_closed_nursery_is_dropped():
    ran = []

    async def note(name):
        ran.append(name)

    async def main():
        async with trio.open_nursery() as nursery:
            spawn(nursery, note, "open")
        spawn(nursery, note, "closed")
        await trio.lowlevel.checkpoint()

    trio.run(main)
    assert ran == ["open"]
