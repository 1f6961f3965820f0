"""The payloads of the request kind `AT_HOME`."""

from enum import IntEnum
from typing import Final

import msgspec

from everwrite.server.replication.protocol.wire.messages import Forward
from everwrite.server.requests.homes.forwarding.frontiers import Frontier

__all__ = [
    "REQUESTS", "RESULTS", "Acks", "Inquiry", "Leader", "Look", "Origin", "Relay", "Request", "Result", "Run", "Status",
    "Wait",
]  # fmt: skip


class Origin(msgspec.Struct, array_like=True, frozen=True):
    """What a home has to know of the client's region. Only release 0.6 uses the first three fields."""

    contexts: dict[bytes, dict[int, int]] = {}
    after: dict[int, int] = {}
    code: dict[bytes, bytes] = {}
    selectable: list[int] = []  # the `KeyMap.view` of each database there
    writable: list[int] = []  # those of them that this home writes, as after a drain or takeover
    regions: list[str] = []  # under residency rules: those through which the reply passes


class Leader(msgspec.Struct, array_like=True, frozen=True):
    """A node that runs commands in its region."""

    node: str
    origin: int  # 0: unknown
    tenure: int  # the start of its newest one; 0: the region has no leases, so its replies are not recorded
    bits: int  # the region has 2 ** bits partitions
    partitions: bytes  # a bitmap


class Request(msgspec.Struct, array_like=True, frozen=True, tag_field="kind"):
    """A request to a home. Any node there passes it on to `node`, unless that is empty."""

    node: str


class Look(Request, frozen=True, tag=1):
    """Asks for `Result.leaders` and `Result.frontier`."""


class Run(Request, frozen=True, tag=2):
    """One attempt to run a batch, or an encoded `Command`. It is never sent twice."""

    attempt: int
    region: str
    level: int
    origin: Origin
    work: Forward | bytes
    after: Frontier  # the home needs these writes first
    held: dict[int, int] | None  # what the client's region has; None: run it however far behind that is
    settled: list[int]  # earlier attempts whose results have arrived
    writer: int = 0  # without a tenure: the `Leader.origin` in whose log the sender would look for its effect
    stamp_ms: int = 0  # the sender's time, for `log_start`; 0: no home fails over


class Inquiry(Request, frozen=True, tag=3):
    """Asks for the result of an attempt, which will not start afterwards."""

    attempt: int
    age: float  # seconds since it was sent, at most
    from_records: bool  # consult the recorded replies: the attempt's result has left commands in doubt
    # As in `Doubt`, with each command's partitions as a bitmap.
    request: int
    origin: int
    tenure: int
    since: int
    commands: list[tuple[int, bytes, bool]]


class Wait(Request, frozen=True, tag=4):
    """The wait of a blocked client, or its cancellation; see routing/blocking.pxd."""

    sender: int
    region: str
    forward: Forward


class Acks(Request, frozen=True, tag=5):
    """Asks how many other regions hold the node's writes, once `regions` do. The count is in `Result.replies`."""

    regions: int


class Relay(Request, frozen=True, tag=6):
    """Asks a node of a third region to pass an encoded request for `node` on to its home."""

    home: str
    turn: int  # as in `Hop`
    request: bytes


class Status(IntEnum):
    """What has become of an attempt."""

    RAN = 0  # `replies` are those of its first commands, and the others are `refused`
    RECOVERED = 1  # `by_index` has the replies of the commands that have, or may have, run
    NOT_RUN = 2
    WAITED = 3  # not run, because `Run.after` was slow to arrive, and the clients may have left meanwhile
    BEHIND = 4  # not run, because its reply would wait long for `frontier`
    RUNNING = 5
    UNKNOWN = 6


class Result(msgspec.Struct, array_like=True, frozen=True):
    """The answer to any of these requests."""

    status: Status
    replies: bytes = b""
    refused: str = ""
    frontier: Frontier = Frontier()  # what the home had afterwards
    congested: bool = False  # its log to the client's region has a backlog
    leaders: list[Leader] | None = None  # of the home; None: the same as before
    by_index: dict[int, bytes] = {}


REQUESTS: Final = msgspec.msgpack.Decoder(Look | Run | Inquiry | Wait | Acks | Relay)
RESULTS: Final = msgspec.msgpack.Decoder(Result)
