"""What `everwrite lab failover` says of calls that have failed."""

from __future__ import annotations

import pytest

from everwrite.client.replies import error_of
from everwrite.errors import ConnectionLostError, DeadlineError, EverwriteError, Outcome, UnreachableError
from everwrite.server.tools.labs.failover import _reason

BUSY = "OVERLOADED the node is overloaded; nothing was done: try again later"


def lost(error: EverwriteError) -> EverwriteError:
    error.outcome = Outcome.UNKNOWN
    return error


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (error_of(BUSY)[0], "refused by overloaded nodes"),
        (DeadlineError(f"no reply within the timeout: h:1: {BUSY}"), "refused by overloaded nodes"),
        (DeadlineError("no reply within the timeout: h:1: no answer"), "without a reply in time"),
        (UnreachableError("no node answers (tried lately: h:1)"), "as no node could be reached"),
        (lost(ConnectionLostError("h:1: reset")), "as the connection ended before the reply, and may have written"),
        (error_of("UNAVAILABLE no quorum (required 2, alive 1)")[0], "refused without a quorum"),
        (error_of("ERR something else")[0], "ERR something else"),
    ],
)
def test_calls_that_have_failed_alike_have_one_reason(error: EverwriteError, reason: str) -> None:
    assert _reason(error) == reason
