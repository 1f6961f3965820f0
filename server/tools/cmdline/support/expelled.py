"""The unreplicated writes of an expelled region, for `conflicts list` and `conflicts restore` with `--expelled`."""

from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from everwrite.server.tools.cmdline.support.lost_writes import Listing, LostWrite, name_of
from everwrite.server.tools.cmdline.support.options import stacked
from everwrite.util.quantities import plural

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.tools.lane import Addition, Part, Shown

__all__ = ["expelled_options", "recover"]

_SHOWN_CHARACTERS: Final = 40


_FOLDERS: Final[dict[str, Any]] = {"metavar": "DIR", "type": click.Path(path_type=Path), "multiple": True}
# The options that `recover` takes.
expelled_options = stacked(
    click.option("--expelled", **_FOLDERS, help="Data directory of an expelled node; repeat it for each one."),
    click.option(
        "--into", **_FOLDERS,
        help="With --expelled: data directory of a stopped, up-to-date node; in a sharded region, of every node.",
    ),
    click.option(
        "--incomplete", is_flag=True, help="With --expelled: continue despite missing directories or updates."
    ),
)  # fmt: skip


def recover(expelled: Sequence[Path], into: Sequence[Path], output: str, *, replay: bool, incomplete: bool) -> None:
    """Print the writes that only the stores in `expelled` have, and with `replay` write them to those in `into`."""
    if not (expelled and into):
        raise click.UsageError("give both --expelled and --into")
    from everwrite.api.database import open_database
    from everwrite.server.replication.protocol.residency import plan_in
    from everwrite.tools.lane import additions
    from everwrite.tools.lane import replay as write_anew

    with ExitStack() as stack:
        others = [stack.enter_context(open_database(path, create=False)) for path in expelled]
        stores = [stack.enter_context(open_database(path, create=False)) for path in into]
        if replay and any(plan_in(store).active for store in (*others, *stores)):
            raise click.ClickException(
                "a restore records key names in all regions, which would break the cluster's residency rules: show the "
                "keys with `everwrite conflicts list`, and write them with a client"
            )
        for path, store in zip(into, stores, strict=True):
            _check_caught_up(others, store, path, incomplete=incomplete)
        found = (write_anew if replay else additions)(_parts(others), _parts(stores), incomplete=incomplete)
        listing, left = Listing(output), 0
        for addition in found:
            listing.add(_lost_write(addition))
            left += bool(addition.by_hand)
    state = "written" if replay else "to write with `everwrite conflicts restore`"
    listing.note(f"{plural(listing.counts['expelled'] - left, 'key')} {state}, {left} to resolve manually")


def _parts(stores: Sequence[Database]) -> list[Part]:
    """The stores, each with what its node has of the keys."""
    from everwrite.server.replication.replicator.repair.bootstrap import filled_partitions
    from everwrite.tools.lane import Part

    return [Part(store, filled_partitions(store)) for store in stores]


def _check_caught_up(others: Sequence[Database], store: Database, folder: Path, *, incomplete: bool) -> None:
    """Raise ConfigError when the store has yet to get anything: it would be written twice then, and win over newer.

    `incomplete`: what nobody writes as any more won't come.
    """
    from everwrite.errors import ConfigError
    from everwrite.server.common.placement.file import RingFile, decode_rings
    from everwrite.server.replication.protocol.identity.expulsions import is_over, is_over_for_good
    from everwrite.server.replication.protocol.reports import origin_names
    from everwrite.tools.lane import beyond

    known = RingFile(folder, "ring").load()
    rings = {ring.region: ring for ring in decode_rings(known)} if known is not None else {}
    for origin in beyond(others, store):
        if is_over_for_good(store, origin):
            continue
        if not is_over(store, origin, rings):
            raise ConfigError(
                f"{store.path}: it lacks updates of the store {origin >> 16:012x}, which wasn't expelled and may "
                "still send them: let its node run until it has caught up, or expel the region (everwrite region expel)"
            )
        if not incomplete:
            raise ConfigError(
                f"{store.path}: it lacks updates of the store {origin >> 16:012x}, that of "
                f"{'/'.join(origin_names(store)[origin])}, which has left its region or was replaced; other nodes may "
                "still send them: let the node run until it has caught up, or add --incomplete if no node has them"
            )


def _lost_write(addition: Addition) -> LostWrite:
    sides = {"now": addition.now, "then": addition.then}
    summary = " -> ".join(map(_summary, sides.values())) + (f"  ({addition.by_hand})" if addition.by_hand else "")
    details: dict[str, Any] = {
        name: {"type": side.kind, "value": _plain(side.value), "expires_at_ms": side.deadline_ms}
        for name, side in sides.items()
    }
    details["by_hand"] = addition.by_hand or None
    return LostWrite("expelled", *name_of(addition.key), addition.then.kind, None, None, summary, details)


def _summary(shown: Shown) -> str:
    if shown.value is None:
        return "nothing"
    if isinstance(shown.value, dict | set):
        return f"{shown.kind} of {len(shown.value)}"
    text = repr(shown.value).removeprefix("b")
    return text if len(text) <= _SHOWN_CHARACTERS else text[:_SHOWN_CHARACTERS] + "..."


def _plain(value: Any) -> Any:
    """A value as JSON has it: bytes that are no text with \\x.. in it."""
    if isinstance(value, bytes):
        return value.decode("utf-8", "backslashreplace")
    if isinstance(value, dict):
        return [[_plain(name), _plain(each)] for name, each in value.items()]
    if isinstance(value, set | tuple):
        return [_plain(each) for each in (sorted(value) if isinstance(value, set) else value)]
    return value
