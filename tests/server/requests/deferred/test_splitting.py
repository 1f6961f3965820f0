"""Commands whose keys run in several places."""

from __future__ import annotations

from unittest.mock import AsyncMock, MagicMock

import pytest

from everwrite import errors
from everwrite.client.replies import Remedy, error_of
from everwrite.server.commands.resp.resp import encode
from everwrite.server.common.settings.consistency import Level
from everwrite.server.requests.deferred.intake import Intake
from everwrite.server.requests.deferred.messages import Answer
from everwrite.server.requests.deferred.splitting import Split, failure_of

DONE, NOT, UNKNOWN = (
    b"+OK\r\n",
    b"-UNAVAILABLE nobody (required 2, alive 1)\r\n",
    b"-WRITETIMEOUT late (received 1, required 2)\r\n",
)


@pytest.mark.parametrize(
    ("replies", "writes", "reply"),
    [
        ([DONE, DONE], True, None),
        ([NOT, NOT], True, NOT),
        ([NOT, DONE], False, NOT),
        ([DONE, UNKNOWN, NOT], True, UNKNOWN),
        ([NOT, b""], False, NOT),
    ],
)
def test_a_divided_command_fails_as_its_parts_do(replies: list[bytes], writes: bool, reply: bytes | None) -> None:
    assert failure_of(replies, writes=writes) == reply


@pytest.mark.parametrize("replies", [[DONE, NOT, DONE], [NOT, DONE, DONE], [DONE, b"", DONE]])
def test_a_write_that_was_done_in_part_has_an_unknown_outcome(replies: list[bytes]) -> None:
    failure = failure_of(replies, writes=True)
    assert failure is not None
    error, remedy = error_of(failure[1:].decode().strip())
    assert isinstance(error, errors.WriteTimeout)
    assert (error.received, error.required, error.outcome, remedy) == (2, 3, errors.Outcome.UNKNOWN, Remedy.NONE)


@pytest.mark.parametrize(
    ("command", "parts", "replies", "reply"),
    [
        (b"MSET a 1 b 2 c 3", [b"MSET a 1 c 3", b"MSET b 2"], [b"+OK\r\n"] * 2, b"+OK\r\n"),
        (
            b"JSON.MGET a b c $",
            [b"JSON.MGET a c $", b"JSON.MGET b $"],
            [encode([1, 3]), encode([2])],
            encode([1, 2, 3]),
        ),
    ],
)
def test_the_row_says_how_to_split(command: bytes, parts: list[bytes], replies: list[bytes], reply: bytes) -> None:
    split = Split(command.split(), "xyx")
    assert ([b" ".join(part) for part in split.parts], split.combine(replies)) == (parts, reply)


@pytest.mark.trio
async def test_a_wait_knows_which_nodes_have_run_a_command_that_was_divided() -> None:
    stages = MagicMock(home_of=lambda _: None, homes=MagicMock(home_of=lambda _: None))
    stages.frontend.cluster.targets = lambda keys, _, writes: [key[0] - ord("a") for key in keys]
    stages.frontend.key_map.view = int
    stages.remote.run_commands = lambda text, *more: more[-1](b":1\r\n", 1 if b"a1" in text else 4)
    client = MagicMock(id=7, wrote_at=0b1000, across=0, level=2, positions=None, take_patience=float)
    Intake(stages, 1.0)(client, [b"DEL", b"a1", b"c1", b"c2"])
    stages.frontend.reply.assert_called_once_with(7, b":2\r\n")
    assert client.wrote_at == 0b1101


@pytest.mark.trio
async def test_a_command_stays_whole_during_an_election() -> None:
    stages, words = MagicMock(run=AsyncMock(return_value=Answer(b":2\r\n", {}))), [b"DEL", b"a", b"b"]
    stages.home_of = lambda _: None
    stages.frontend.cluster.targets = lambda keys, _, writes: [-1] * len(keys)
    await Intake(stages, 1.0).execute(words, Level.GLOBAL_QUORUM, None)
    assert [call.args[0].words for call in stages.run.await_args_list] == [words]
