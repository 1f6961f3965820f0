"""`everwrite ring migrate`: move stopped nodes to another placement rule."""

import json
import os
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path

import click

from everwrite.server.tools.cmdline.support.options import output_option

__all__ = ["migrate"]


@click.command()
@click.argument("paths", metavar="STORE...", type=click.Path(path_type=Path), nargs=-1, required=True)
@click.option(
    "--to", "rule", type=click.Choice(["slots", "hash-tags", "whole-key"]), default="hash-tags", show_default=True,
    help="The new placement rule. Without this option, stores with slots keep them.",
)  # fmt: skip
@click.option("--pin", "pins", multiple=True, metavar="PREFIX", help="Keep a bucket on one replica set; name them all.")
@click.option(
    "--pin-database", "databases", type=click.IntRange(0, 15), multiple=True, metavar="NUMBER",
    help="Keep a Redis database on one replica set; name them all.",
)  # fmt: skip
@click.option(
    "--exchange", type=click.Path(path_type=Path, file_okay=False), metavar="DIRECTORY",
    help="Where the nodes of a sharded cluster leave keys for each other.",
)  # fmt: skip
@click.option(
    "--cancel", is_flag=True, help="Keep the old rule. It needs all nodes too, and fails once one has imported."
)
@click.option("--without", multiple=True, metavar="REGION/NODE", help="With --cancel: a node whose data is lost.")
@output_option
def migrate(
    paths: tuple[Path, ...],
    rule: str,
    pins: tuple[str, ...],
    exchange: Path | None,
    cancel: bool,
    output: str,
    databases: tuple[int, ...] = (),
    without: tuple[str, ...] = (),
) -> None:
    """Change how keys map to partitions, offline.

    STORE are the data directories of stopped nodes. Stop the whole cluster, and run the same command for every node of
    every region. In a sharded cluster a node finishes once the exchange directory has the files of all data nodes;
    until then the exit status is 1. Repeat the command after copying these files, and after any interruption.
    """
    from everwrite.api.database import open_database
    from everwrite.crdt.database_keys import database_pin
    from everwrite.server.control.config_sync.config_agent import newest_in
    from everwrite.server.control.rings.pinning import scope_pins
    from everwrite.server.replication.protocol.ring import placement_migration

    if without and not cancel:
        raise click.UsageError("--without needs --cancel")
    with ExitStack() as stack:
        stores = [stack.enter_context(open_database(path, create=False, background=False)) for path in paths]
        defaulted = click.get_current_context().get_parameter_source("rule") is click.core.ParameterSource.DEFAULT
        if defaulted and any(store.placement.slots for store in stores):
            rule = "slots"
        if cancel:
            results = placement_migration.cancel(stores, exchange, without)
        else:
            prefixes = [*map(os.fsencode, pins), *map(database_pin, databases)]
            prefixes += scope_pins(prefixes, newest_in(stores[0]).settings)
            results = placement_migration.migrate(
                stores, exchange, hash_tags=rule != "whole-key", pins=prefixes, slots=rule == "slots"
            )
    for each in results:
        if output == "json":
            click.echo(json.dumps(asdict(each)))
        elif each.waits_for:
            step, others = "withdrawn" if cancel else "exported", ", ".join(each.waits_for)
            hint = "; name a lost node with --without" if cancel else ""
            click.echo(f"{each.node}: {step}; repeat when {exchange} has the current files of {others}{hint}")
        else:
            click.echo(f"{each.node}: places keys by {each.placement}")
    if any(each.waits_for for each in results):
        click.get_current_context().exit(1)
