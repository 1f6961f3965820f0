"""`everwrite lab failover`: what clients notice when a region dies, told as it happens."""

from collections import Counter
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

import click
import trio

from everwrite.client import AsyncClient
from everwrite.errors import (
    Behind,
    ConnectionLostError,
    DeadlineError,
    EverwriteError,
    LabError,
    Outcome,
    ReadTimeout,
    Unavailable,
    UnreachableError,
    WriteTimeout,
)
from everwrite.server.tools.labs.control import LabStatus, call
from everwrite.server.tools.labs.process import get_json
from everwrite.util.quantities import plural
from everwrite.util.terminal import escape

__all__ = ["play"]

CLIENTS: Final = 50
PAUSE_SECONDS: Final = 0.1
BEFORE_SECONDS: Final = 3.0
AWAY_SECONDS: Final = 8.0
BACK_SECONDS_MAX: Final = 120.0
START_SECONDS_MAX: Final = 130.0
# What clients have written goes by itself.
TTL_SECONDS: Final = 3600
PAGE: Final = 500

_REASONS: Final[dict[type[EverwriteError], str]] = {
    DeadlineError: "without a reply in time",
    UnreachableError: "as no node could be reached",
    ConnectionLostError: "as the connection ended before the reply",
    Unavailable: "refused without a quorum",
    WriteTimeout: "as too few nodes answered in time",
    ReadTimeout: "as too few nodes answered in time",
}


@dataclass(slots=True)
class _Tally:
    """What the clients have noticed."""

    began: float
    acknowledged: list[bytes] = field(default_factory=list)
    failed: Counter[str] = field(default_factory=Counter)
    anew: int = 0  # sessions that nobody else could go on with
    wrong: int = 0  # reads that didn't show what their session had written
    waited: float = 0.0  # the longest time that a client was without an answer
    problem: str = ""  # why it can't go on

    def tell(self, what: str) -> None:
        click.echo(f"{trio.current_time() - self.began:6.1f} s  {escape(what)}")


async def play(data: Path, region: str | None) -> None:
    """Have clients write while a region of the lab is killed and started again. Raises LabError if anything is lost."""
    status = await _lab(data, "status")
    regions: dict[str, list[str]] = {}
    for node in status.nodes if status is not None else []:
        regions.setdefault(node.region, []).append(f"127.0.0.1:{node.redis_port}")
    home = region or next(iter(regions), "")
    if status is None or home not in regions or len(regions) < 2:
        raise LabError(f"{home!r} isn't one of several regions of the lab: {', '.join(regions)}")
    witness = next(node.http_port for node in status.nodes if node.region != home)
    tally, over = _Tally(trio.current_time()), trio.Event()
    async with (
        AsyncClient(regions=regions, home=home, connections_max=CLIENTS) as client,
        trio.open_nursery() as nursery,
    ):
        for number in range(CLIENTS):
            nursery.start_soon(_write, client, number, tally, over)
        tally.tell(f"{CLIENTS} clients write in {home}, each reads what it has written")
        try:
            await _kill_and_start(data, home, witness, tally)
        except LabError as error:
            # Raised here it would come out in a group.
            tally.problem = str(error)
        over.set()
    if tally.problem:
        raise LabError(tally.problem)
    lost = await _missing(regions, tally)
    tally.tell(f"every region has been checked for all {plural(len(tally.acknowledged), 'acknowledged write')}")
    failed = "; ".join(f"{count}, {reason}" for reason, count in tally.failed.most_common()) or "none"
    click.echo(
        f"\nlongest wait of a client: {tally.waited:.1f} s\n"
        f"calls that failed: {failed}\n"
        f"sessions that depended on {home}, and were restarted: {tally.anew}\n"
        f"reads that missed what their session had written: {tally.wrong}\n"
        f"acknowledged writes that are lost: {lost}"
    )
    if lost or tally.wrong:
        raise LabError("an acknowledged write was lost, or a read went back in time")


async def _kill_and_start(data: Path, home: str, witness: int, tally: _Tally) -> None:
    await trio.sleep(BEFORE_SECONDS)
    tally.tell(f"all nodes of {home} are killed")
    await _lab(data, "kill", home)
    await _until(witness, home, "healthy", "unhealthy", tally)
    await trio.sleep(AWAY_SECONDS)
    tally.tell(
        f"{plural(len(tally.acknowledged), 'write is', 'writes are')} acknowledged so far; {home} is started again"
    )
    await _lab(data, "start", home)
    await _until(witness, home, "unhealthy", "healthy", tally)


async def _write(client: AsyncClient, number: int, tally: _Tally, over: trio.Event) -> None:
    """One client: write something new, and read it, until it is over."""
    session, count, answered = client.session(), 0, trio.current_time()
    while not over.is_set():
        count += 1
        key = b"failover/%d/%d" % (number, count)
        try:
            await session.put(key, key, ttl=TTL_SECONDS)
            tally.acknowledged.append(key)
            tally.wrong += await session.get(key) != key
        except Behind:
            # What it had seen is on the dead nodes alone.
            session.reset()
            tally.anew += 1
        except EverwriteError as error:
            tally.failed[_reason(error)] += 1
        else:
            tally.waited = max(tally.waited, trio.current_time() - answered)
            answered = trio.current_time()
        await trio.sleep(PAUSE_SECONDS)


def _reason(error: EverwriteError) -> str:
    """Why a call has failed, in words that are the same for all that have failed alike."""
    if "OVERLOADED " in str(error):
        return "refused by overloaded nodes"
    words = next((words for kind, words in _REASONS.items() if isinstance(error, kind)), str(error))
    return words + (", and may have written" if error.outcome is Outcome.UNKNOWN else "")


async def _until(http_port: int, region: str, told: str, state: str, tally: _Tally) -> None:
    """Tell each state that a region gets into after the one that was `told`, until it is `state`."""
    with trio.move_on_after(BACK_SECONDS_MAX):
        while told != state:
            answer = await get_json(http_port, "/v1/health")
            found: list[Any] = answer[1].get("regions", []) if answer and isinstance(answer[1], dict) else []
            for each in found:
                if each["region"] == region and each["state"] != told:
                    told = each["state"]
                    tally.tell(f"{region} is {told}" + (f": {each['reasons'][0]}" if each["reasons"] else ""))
            await trio.sleep(PAUSE_SECONDS)
        return
    raise LabError(f"{region} isn't {state} after {BACK_SECONDS_MAX:g} s, but {told}")


async def _missing(regions: dict[str, list[str]], tally: _Tally) -> int:
    """How many acknowledged writes some region lacks, once it has had time to get them."""
    missing = 0
    for region, nodes in regions.items():
        async with AsyncClient(regions={region: nodes}) as client:
            lacking = tally.acknowledged
            deadline = trio.current_time() + BACK_SECONDS_MAX
            while lacking and trio.current_time() < deadline:
                found = [await client.get_many(lacking[at : at + PAGE]) for at in range(0, len(lacking), PAGE)]
                values = [value for page in found for value in page]
                lacking = [key for key, value in zip(lacking, values, strict=True) if value != key]
                await trio.sleep(PAUSE_SECONDS)
            missing += len(lacking)
    return missing


async def _lab(data: Path, command: str, *arguments: str) -> LabStatus | None:
    """Have the lab do something; its status if it was asked for that."""
    run = partial(call, data, command, list(arguments), timeout_seconds=START_SECONDS_MAX)
    return (await trio.to_thread.run_sync(run)).status
