"""`everwrite anycast`: the process of ExaBGP's that announces the addresses of a region while it serves."""

import ipaddress
import logging
import os
import re
import signal
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import click

from everwrite.server.tools.cmdline.support.login import login_options
from everwrite.server.tools.cmdline.support.logs import log_to_stderr
from everwrite.server.tools.cmdline.support.node_api import NodeAddress, endpoint_of
from everwrite.server.tools.cmdline.support.options import stacked

if TYPE_CHECKING:
    from everwrite.server.common.util.http_client import Node
    from everwrite.server.control.traffic.anycast import Anycast, Dialogue, Route

__all__ = ["anycast", "route_of", "route_options"]

logger = logging.getLogger("everwrite.anycast")

ASK_SECONDS: Final = 0.5
LOOK_SECONDS: Final = 0.25
AS_MAX: Final = 2**32 - 1
COMMUNITY_PART_MAX: Final = 2**16 - 1
_COMMUNITY = re.compile(r"\d{1,10}(:\d{1,10}){1,2}", re.ASCII)


def _next_hops(_context: click.Context, _option: click.Parameter, given: tuple[Any, ...]) -> dict[int, str]:
    return {each.version: str(each) for each in given}


def _communities(_context: click.Context, _option: click.Parameter, given: tuple[str, ...]) -> tuple[str, ...]:
    if wrong := [each for each in given if not _COMMUNITY.fullmatch(each)]:
        raise click.BadParameter(f"{wrong[0]!r} must be like 65010:1, or 65010:1:2")
    for community in given:
        # ExaBGP lets a part overflow into its neighbor: it would announce 65010:70000 as 65011:4464.
        parts = [int(part) for part in community.split(":")]
        if len(parts) == 2 and max(parts) > COMMUNITY_PART_MAX:
            hint = "larger numbers need a large community, as 65010:1:70000"
            raise click.BadParameter(f"{community!r}: both parts must be at most {COMMUNITY_PART_MAX}; {hint}")
        if max(parts) > AS_MAX:
            raise click.BadParameter(f"{community!r}: each part of a large community must be at most {AS_MAX}")
    return given


def _as_path(_context: click.Context, _option: click.Parameter, given: str | None) -> tuple[int, ...]:
    numbers = given.split(",") if given else []
    if not all(each.isascii() and each.isdigit() and 0 < int(each) <= AS_MAX for each in numbers):
        raise click.BadParameter(f"{given!r} must be AS numbers, such as 65010,65010")
    return tuple(map(int, numbers))


_MED: Final = click.IntRange(0, 2**32 - 1)
# What is announced, and how; `route_of` makes a route of them.
route_options = stacked(
    click.option(
        "--prefix", "prefixes", multiple=True, required=True, metavar="NETWORK", type=ipaddress.ip_network,
        help="Prefix to announce, such as 192.0.2.1/32 or 2001:db8::/48. Repeatable.",
    ),
    click.option(
        "--next-hop", "next_hops", multiple=True, metavar="ADDRESS", type=ipaddress.ip_address, callback=_next_hops,
        help="Next hop, one for IPv4 and one for IPv6.  [default: ExaBGP's own address]",
    ),
    click.option(
        "--community", "communities", multiple=True, metavar="A:B[:C]", callback=_communities,
        help="A BGP community, such as 65010:1. Repeatable.",
    ),
    click.option("--med", type=_MED, help="Multi-exit discriminator; the lowest is preferred."),
    click.option("--as-path", metavar="AS[,AS]", callback=_as_path, help="AS path, such as 65010,65010."),
    click.option("--degraded-med", type=_MED, help="MED while the region is degraded.  [default: --med]"),
    click.option(
        "--degraded-as-path", metavar="AS[,AS]", callback=_as_path,
        help="AS path while the region is degraded.  [default: --as-path]",
    ),
    click.option("--recovering", is_flag=True, help="Announce a recovering region as degraded."),
)  # fmt: skip


def route_of(
    prefixes: tuple[Any, ...],
    next_hops: dict[int, str],
    communities: tuple[str, ...],
    med: int | None,
    as_path: tuple[int, ...],
    degraded_med: int | None,
    degraded_as_path: tuple[int, ...],
) -> Route:
    """What these options say."""
    from everwrite.server.control.traffic.anycast import Path, Route

    degraded = Path(med if degraded_med is None else degraded_med, degraded_as_path or as_path)
    return Route(prefixes, next_hops, communities, Path(med, as_path), degraded)


@click.command()
@click.option(
    "--node", "nodes", type=NodeAddress(), multiple=True, default=["127.0.0.1:7380"], show_default=True,
    metavar="HOST:PORT",
    help="HTTP address or URL of a node of the region; give several to tolerate a node failure.",
)  # fmt: skip
@login_options
@route_options
def anycast(nodes: tuple[str, ...], recovering: bool, **options: Any) -> None:
    """Announce anycast routes while a region is up.

    ExaBGP runs this process with `encoder text`; `everwrite config exabgp` prints the configuration. Without ExaBGP it
    prints the commands that it would send.
    """
    import trio

    from everwrite.server.control.traffic.anycast import Dialogue

    places = [endpoint_of(node) for node in nodes]
    # ExaBGP has its own name, time and level for what it says itself, and passes this on.
    log_to_stderr()
    trio.run(_serve, places, Dialogue(route_of(**options)), recovering)


async def _serve(places: Sequence[Node], dialogue: Dialogue, recovering: bool) -> None:
    """Until a signal, or until ExaBGP has gone; what was announced is withdrawn then."""
    import trio

    from everwrite.server.control.traffic.anycast import Anycast, Level

    state = Anycast(trio.current_time(), recovering=recovering)
    try:
        with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
            async with trio.open_nursery() as nursery:
                for place in places:
                    nursery.start_soon(_ask, state, place)
                nursery.start_soon(_announce, state, dialogue)
                nursery.start_soon(_hear, dialogue, nursery.cancel_scope)
                async for _ in signals:
                    nursery.cancel_scope.cancel()
    finally:
        # ExaBGP keeps what a process has announced that is no more.
        _write(dialogue.say(trio.current_time(), Level.WITHDRAWN))


async def _ask(state: Anycast, place: Node) -> None:
    """Ask a node again and again how things are."""
    import trio

    from everwrite.server.control.traffic.anycast import told_of
    from everwrite.server.control.traffic.polling import WEIGHTS, ask

    complaint = ""
    while True:
        try:
            told = told_of(*await ask(place, "/readyz", "/v1/health", WEIGHTS))
            state.heard(trio.current_time(), told)
            complaint = ""
        except (OSError, ValueError) as error:
            if str(error) != complaint:
                complaint = str(error)
                logger.warning("%s, port %d: %s [event=node_silent]", *place[:2], complaint)
        await trio.sleep(ASK_SECONDS)


async def _announce(state: Anycast, dialogue: Dialogue) -> None:
    """Tell ExaBGP what follows from what the nodes tell."""
    import trio

    level = None
    while True:
        now = trio.current_time()
        verdict = state.look(now)
        if verdict is not None:
            if verdict.level is not level:
                level = verdict.level
                logger.warning("%s: %s [event=anycast]", level.value, verdict.why)
            _write(dialogue.say(now, verdict.level))
        await trio.sleep(LOOK_SECONDS)


def _write(commands: list[str]) -> None:
    """Say this to ExaBGP. If that has gone `_hear` notices."""
    if commands:
        with suppress(BrokenPipeError):
            os.write(1, "".join(f"{command}\n" for command in commands).encode())


async def _hear(dialogue: Dialogue, scope: Any) -> None:
    """Take ExaBGP's answers until it has gone."""
    import trio

    held = b""
    # Not by a file object, whose lock a thread that is left behind would keep.
    while piece := await trio.to_thread.run_sync(os.read, 0, 65536, abandon_on_cancel=True):
        *lines, held = (held + piece).split(b"\n")
        for line in lines:
            if refused := dialogue.answered(trio.current_time(), line.decode(errors="replace").strip()):
                logger.error("ExaBGP refused `%s`; see its log [event=refused]", refused)
    scope.cancel()
