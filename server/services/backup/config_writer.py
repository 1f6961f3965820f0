"""Adds the settings, homes, indexes, scripts and users of an `Image` to a running cluster. What it has stays."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from everwrite.errors import AuthenticationError, BackupError, ServerError
from everwrite.server.commands.auth.directory import PREFIX as USERS
from everwrite.server.commands.auth.rules import DEFAULT
from everwrite.server.commands.handlers.index_catalog import arguments_in, index_records
from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.commands.scripting.catalog import Catalog
from everwrite.server.common.settings.residency_settings import is_residency
from everwrite.server.control.config_sync.config_agent import newest_in
from everwrite.server.requests.homes.home_table import HomeTable
from everwrite.server.requests.homes.moves import name_of
from everwrite.server.services.backup.index_copies import (
    IndexClient,
    IndexName,
    IndexRefused,
    definition_of,
    is_equivalent,
)
from everwrite.server.services.backup.key_writer import Scope, run_retried

if TYPE_CHECKING:
    from everwrite.client.blocking import Client
    from everwrite.server.services.backup.image import Image
    from everwrite.server.services.backup.messages import Layout
    from everwrite.server.services.backup.nodes import Nodes

__all__ = ["AddedIndexes", "add_homes", "add_indexes", "add_scripts", "add_settings", "add_users"]


def add_settings(image: Image, nodes: Nodes, target: Layout) -> list[str]:
    """Set the cluster-wide settings that are unset, and return their paths. Raises `BackupError` if they are refused.

    Lists of nodes never apply to another cluster; weights and the topology only to one with the same regions.
    """
    sections: tuple[str, ...] = ("buckets.", "databases.", "features.")
    if image.backup.regions == target.regions:
        sections += ("regions.", "replication.")
    present = nodes.settings()
    changes = {
        path: value
        for path, value in newest_in(image.stores[0]).settings.items()
        if path.startswith(sections)
        and path != "features.rings"
        and path not in present
        and not is_residency(path)
        # A keeper only says where the source cluster stored the keys.
        and not path.endswith(".keeper")
        # The home of a database may have moved since it was set: `add_homes` restores the current one.
        and not (path.startswith("databases.") and not path.endswith(".scope"))
    }
    if changes:
        try:
            nodes.fetch("POST", "/v1/config", json.dumps({"changes": changes}).encode())
        except ServerError as error:
            raise BackupError(f"the backup's settings were refused: {error}; --no-config skips them") from None
    return sorted(changes)


def add_homes(image: Image, nodes: Nodes, target: Layout) -> list[str]:
    """Give buckets without a home region their old one, if the cluster has that region. Returns their prefixes."""
    present = {each["prefix"] for each in json.loads(nodes.fetch("GET", "/v1/homes", None))}
    added = []
    for move, _ in HomeTable(image.stores[0], "", {}).moves():
        if move.region in target.regions and (prefix := move.prefix.decode()) not in present:
            body = {"prefix": prefix, "region": move.region}
            if move.voters and {*move.voters} <= {*target.regions}:
                body["failover"] = "automatic"
            nodes.fetch("POST", "/v1/homes", json.dumps(body).encode())
            added.append(name_of(move.prefix))
    return added


@dataclass
class AddedIndexes:
    """`kept`: the cluster has other indexes of these names. `refused`: those that were left out, with the reasons."""

    created: list[IndexName] = field(default_factory=list)
    kept: list[IndexName] = field(default_factory=list)
    refused: dict[IndexName, str] = field(default_factory=dict)


def add_indexes(image: Image, scope: Scope, cluster: IndexClient, *, dry_run: bool) -> AddedIndexes:
    """Create the missing search indexes that can cover keys of the scope."""
    added = AddedIndexes()
    for (number, name), record in sorted(index_records(image.stores[0]).items()):
        if number not in scope.databases:
            continue
        index = IndexName(number, name)
        try:
            prefixes = definition_of(arguments := arguments_in(record)).prefixes
            if not any(each.startswith(scope.prefix) or scope.prefix.startswith(each) for each in prefixes):
                continue
            if (present := cluster.describe(index)) is None:
                (added.created if dry_run or cluster.create(index, arguments, exact=True) else added.kept).append(index)
            elif not is_equivalent(present.arguments, arguments, exact=True):
                added.kept.append(index)
        except (BackupError, CommandError, IndexRefused) as error:
            added.refused[index] = str(error)
    return added


def add_scripts(image: Image, client: Client) -> int:
    """Load the scripts of SCRIPT LOAD and the missing function libraries, and return how many."""
    catalog = Catalog(image.stores[0])
    present = {each[b"library_name"] for each in run_retried(client, [("FUNCTION", "LIST")])[0]}
    libraries = [each.code for name, each in catalog.libraries().items() if name not in present]
    scripts = catalog.loaded_scripts()
    run_retried(client, [("SCRIPT", "LOAD", body) for body in scripts])
    run_retried(client, [("FUNCTION", "LOAD", "REPLACE", code) for code in libraries])
    return len(scripts) + len(libraries)


def add_users(image: Image, client: Client) -> tuple[list[bytes], list[bytes]]:
    """Create the users that the cluster has no record of. Returns their names, and those that differ and were kept."""
    records = {name.removeprefix(USERS): record for name, record in image.stores[0].system_items(USERS) if record}
    added, kept = [], []
    # Replacing `default` may end this connection's login.
    for name in sorted(records, key=lambda name: name == DEFAULT):
        try:
            [reply] = run_retried(client, [("EW.PUTUSER", name, b"", records[name])])
        except AuthenticationError as error:
            # The new record closed the connection before the reply, and refused the retry's login.
            if name != DEFAULT or not str(error).startswith(("NOAUTH", "WRONGPASS")):
                raise
            reply = "OK"
        if reply in ("OK", b"OK"):
            added.append(name)
        elif reply != records[name]:
            kept.append(name)
    return added, kept
