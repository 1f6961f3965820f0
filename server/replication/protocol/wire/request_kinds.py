"""The kinds of requests that nodes send each other by `Forward`, and which of them a node answers."""

from typing import TYPE_CHECKING, Final

from everwrite.server.common.placement.ring import bitmap_of, partitions_in

if TYPE_CHECKING:
    from everwrite.server.replication.protocol.wire.messages import Hello

__all__ = [
    "ACCEPTOR",
    "ACROSS",
    "ANSWERED",
    "AT_HOME",
    "BACKUP",
    "COMMANDS",
    "CONFIG",
    "CURSOR",
    "DATABASE_SCOPE",
    "ELSEWHERE",
    "FEED",
    "FETCH",
    "FRONTIER",
    "HAND_OVER",
    "HEALTH",
    "HOLD",
    "HOME",
    "HOME_BROADCAST",
    "HOME_PIPELINE",
    "INSPECT",
    "INSTANCES",
    "KEY_COUNT",
    "KINDS",
    "LISTING",
    "LOST_WRITES",
    "MOVE_HOME",
    "OPERATE",
    "POSITIONS",
    "PROVE",
    "REACH",
    "REGION",
    "RELAY",
    "REPLIES",
    "RETIRE",
    "RIGHTS",
    "SERIAL",
    "SESSION",
    "WAIT",
    "WITH_STATES",
    "answers",
]

# The numbers 1 and 27 are reserved.
COMMANDS: Final = 0
WAIT: Final = 2
SESSION: Final = 3
REGION: Final = 4
HOLD: Final = 5
SERIAL: Final = 6
ACCEPTOR: Final = 7
OPERATE: Final = 8
POSITIONS: Final = 9
FETCH: Final = 10
PROVE: Final = 11
HOME: Final = 12
MOVE_HOME: Final = 13
RIGHTS: Final = 14
HEALTH: Final = 15
HOME_BROADCAST: Final = 16
HOME_PIPELINE: Final = 17
INSTANCES: Final = 18
LISTING: Final = 19
CONFIG: Final = 20
HAND_OVER: Final = 21
INSPECT: Final = 22
BACKUP: Final = 23
FEED: Final = 24
CURSOR: Final = 25
KEY_COUNT: Final = 26
REPLIES: Final = 28
ELSEWHERE: Final = 29
DATABASE_SCOPE: Final = 30
LOST_WRITES: Final = 31
# The link takes no more requests. It is answered by the link itself, and no `Hello` lists it.
RETIRE: Final = 32
# A request for a node that its sender has no link to.
RELAY: Final = 33
AT_HOME: Final = 35
FRONTIER: Final = 36
REACH: Final = 37
# Their requests or replies may have key states.
WITH_STATES: Final = frozenset((SESSION, REGION, HOLD, SERIAL, ACCEPTOR, FETCH, HOME, HOME_PIPELINE))

# Nodes of other regions may send these alone.
ACROSS: Final = frozenset(
    (REGION, SERIAL, OPERATE, POSITIONS, FETCH, HOME, MOVE_HOME, RIGHTS, HEALTH, CONFIG, HAND_OVER, INSPECT,
     DATABASE_SCOPE, HOME_BROADCAST, HOME_PIPELINE, INSTANCES, LOST_WRITES, ELSEWHERE, AT_HOME, LISTING)
)  # fmt: skip
KINDS: Final = ACROSS | {
    COMMANDS,
    WAIT,
    SESSION,
    HOLD,
    ACCEPTOR,
    PROVE,
    BACKUP,
    FEED,
    CURSOR,
    KEY_COUNT,
    REPLIES,
    RELAY,
    FRONTIER,
    REACH,
}
# What a `Hello` tells of them.
ANSWERED: Final = bitmap_of(KINDS, max(KINDS) + 1)


def answers(hello: Hello, kind: int) -> bool:
    """Whether the node that has sent this hello answers requests of a kind, if only by refusing them."""
    return kind in partitions_in(hello.requests)
