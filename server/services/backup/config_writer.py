"""Adds the settings, homes, indexes, scripts and users of an `Image` to a running cluster. What it has stays."""

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from everwrite.errors import AuthenticationError, BackupError, ServerError
from everwrite.server.commands.auth.directory import stored_users
from everwrite.server.commands.auth.rules import DEFAULT
from everwrite.server.commands.handlers.index_catalog import aliases_in, arguments_in, index_records
from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.commands.scripting.catalog import Catalog
from everwrite.server.common.settings.global_settings import Settings, Value, is_internal, is_setting
from everwrite.server.common.settings.residency_settings import is_residency
from everwrite.server.requests.homes.home_table import HomeTable
from everwrite.server.requests.homes.moves import name_of
from everwrite.server.services.backup.index_copies import (
    IndexClient,
    IndexName,
    IndexRefused,
    definition_of,
    is_equivalent,
)
from everwrite.server.services.backup.key_writer import Scope, Send, run_retried, sender_of

if TYPE_CHECKING:
    from everwrite.client.blocking import Client
    from everwrite.server.services.backup.image import Image
    from everwrite.server.services.backup.messages import Layout
    from everwrite.server.services.backup.nodes import Nodes

__all__ = ["AddedIndexes", "add_homes", "add_indexes", "add_scripts", "add_settings", "add_users", "plan_settings"]


@dataclass
class SettingsPlan:
    """What becomes of a backup's cluster-wide settings.

    Attributes:
        first: Those to set before the keys, whose buckets' policies they are.
        limits: Those to set after the keys, which they could refuse or evict meanwhile.
        left_out: By the reason, the others, as PATH=VALUE.
    """

    first: dict[str, Value] = field(default_factory=dict)
    limits: dict[str, Value] = field(default_factory=dict)
    left_out: dict[str, list[str]] = field(default_factory=dict)


def plan_settings(
    saved: Settings, present: Settings, regions: tuple[Sequence[str], Sequence[str]], *, has_keys: bool
) -> SettingsPlan:
    """Every `saved` setting is restored, unless a rule here names it as left out, or only the cluster writes it.

    `present`, and the second of `regions`, are those of the cluster, which `has_keys` of its own or not.
    """
    plan = SettingsPlan()
    for path, value in sorted(saved.items()):
        section, setting = path.partition(".")[0], path.rpartition(".")[2]
        is_limit, stem = setting.startswith("maxmemory"), path.removesuffix("-policy")
        if not is_setting(path):
            reason = "this release does not have them"
        # A keeper only says where the source cluster stored the keys. `add_homes` restores the current homes.
        elif present.get(path) == value or is_internal(path) or setting in ("keeper", "home", "failover"):
            continue
        elif path in present or (
            is_limit and any(present.get(each, saved.get(each)) != saved.get(each) for each in (stem, f"{stem}-policy"))
        ):
            reason = "the cluster has its own"
        elif section == "nodes" or path in ("features.rings", "replication.witness"):
            reason = "they describe the old cluster's nodes"
        elif is_residency(path):
            reason = "residency rules have to be set before a restore"
        elif section in ("regions", "replication") and regions[0] != regions[1]:
            reason = "the cluster has other regions"
        elif is_limit and has_keys:
            reason = "they could evict or refuse the keys that the cluster already had"
        else:
            (plan.limits if is_limit else plan.first)[path] = value
            continue
        text = {True: "on", False: "off"}[value] if isinstance(value, bool) else value
        plan.left_out.setdefault(reason, []).append(f"{path}={text}")
    return plan


def add_settings(changes: Settings, nodes: Nodes, *, force: bool = False) -> list[str]:
    """Set cluster-wide settings, and return their paths. Raises `BackupError` if they are refused."""
    if changes:
        try:
            nodes.fetch("POST", "/v1/config", json.dumps({"changes": changes, "force": force}).encode())
        except ServerError as error:
            raise BackupError(f"the backup's settings were refused: {error}; --no-config skips them") from None
    return sorted(changes)


def add_homes(image: Image, nodes: Nodes, target: Layout, warn: Callable[[str], object]) -> list[str]:
    """Give buckets without a home region their old one, if the cluster has that region. Returns their prefixes."""
    present = {each["prefix"] for each in json.loads(nodes.fetch("GET", "/v1/homes", None))}
    added = []
    for move, _ in HomeTable(image.stores[0], "", {}).moves():
        if not move.region or (prefix := move.prefix.decode()) in present:
            continue
        if move.region not in target.regions:
            warn(
                f"the home of {name_of(move.prefix)} was not restored, because the cluster has no region {move.region}"
            )
        else:
            body = {"prefix": prefix, "region": move.region} | ({"failover": "manual"} if move.manual else {})
            nodes.fetch("POST", "/v1/homes", json.dumps(body).encode())
            added.append(name_of(move.prefix))
    return added


@dataclass
class AddedIndexes:
    """The outcome for indexes. `kept`: the cluster has others of these names. `refused`: left out, with the reasons."""

    created: list[IndexName] = field(default_factory=list)
    kept: list[IndexName] = field(default_factory=list)
    refused: dict[IndexName, str] = field(default_factory=dict)


def add_indexes(image: Image, scope: Scope, cluster: IndexClient, *, dry_run: bool) -> AddedIndexes:
    """Create the missing search indexes that can cover keys of the scope, and their missing aliases."""
    added = AddedIndexes()
    aliases = {number: aliases_in(image.stores[0], number) for number in scope.databases}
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
            if not dry_run and index not in added.kept:
                for alias in [alias for alias, target in aliases[number].items() if target == name]:
                    cluster.put_alias(index, alias, replace=False)
        except (BackupError, CommandError, IndexRefused) as error:
            added.refused[index] = str(error)
    return added


def add_scripts(image: Image, client: Client, writer: Send) -> int:
    """Load the scripts of SCRIPT LOAD and the missing function libraries, and return how many."""
    catalog = Catalog(image.stores[0])
    present = {each[b"library_name"] for each in run_retried(sender_of(client), [(b"FUNCTION", b"LIST")])[0]}
    libraries = [each.code for name, each in catalog.libraries().items() if name not in present]
    scripts = catalog.loaded_scripts()
    run_retried(writer, [(b"SCRIPT", b"LOAD", body) for body in scripts])
    run_retried(writer, [(b"FUNCTION", b"LOAD", b"REPLACE", code) for code in libraries])
    return len(scripts) + len(libraries)


def add_users(image: Image, client: Client) -> tuple[list[bytes], list[bytes]]:
    """Create the users that the cluster has no record of. Returns their names, and those that differ and were kept."""
    records = stored_users(image.stores[0])
    added, kept = [], []
    # Replacing `default` may end this connection's login.
    for name in sorted(records, key=lambda name: name == DEFAULT):
        try:
            [reply] = run_retried(sender_of(client), [(b"EW.PUTUSER", name, b"", records[name])])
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
