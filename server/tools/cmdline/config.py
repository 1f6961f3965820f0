"""`everwrite config`: the settings that hold in all regions, their versions, and who may change them."""

import json
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import click

from everwrite.errors import ConfigError, DeadlineError, UnreachableError, translating
from everwrite.server.common.settings.main_settings import MAIN_CLUSTER_SETTINGS, MAIN_NODE_SETTINGS, rank
from everwrite.server.tools.cmdline.serve import show
from everwrite.server.tools.cmdline.support.node_api import call_node, node_option
from everwrite.server.tools.cmdline.support.options import (
    DRY_RUN_NOTE,
    Seconds,
    echo_json,
    echo_line,
    echo_result,
    output_option,
    shown_time,
    stacked,
)
from everwrite.server.tools.cmdline.support.plans import (
    approve,
    dry_run_option,
    preview,
    review,
    setting_lines,
    setting_text,
    yes_option,
)
from everwrite.server.tools.cmdline.support.progress import ProgressLine
from everwrite.server.tools.cmdline.traffic.exabgp import exabgp
from everwrite.server.tools.cmdline.traffic.haproxy import haproxy

__all__ = ["config", "settings_by_path"]

LOOK_SECONDS = 0.5

expect_option = click.option(
    "--expect", type=click.IntRange(0), metavar="VERSION", help="Only if this is the current version."
)
wait_option = click.option(
    "--wait", type=Seconds(0), default="1h", show_default=True, metavar="DURATION",
    help="How long to wait until changed residency rules are enforced. The change goes on afterwards.",
)  # fmt: skip
force_option = click.option("--force", is_flag=True, help="Override the refusals that offer this.")
_change_options = stacked(
    dry_run_option, yes_option, force_option, expect_option, wait_option, node_option, output_option
)


class _WithSettings(click.Command):
    """A command whose help ends with the main settings."""

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        from everwrite.server.common.settings.global_settings import KINDS, paths

        kinds = dict(zip(paths(), KINDS.values(), strict=True))
        with formatter.section("Main cluster settings"):
            formatter.write_dl(
                [(path, f"{kinds[path].meaning} [{kinds[path].allowed}]") for path in MAIN_CLUSTER_SETTINGS]
            )
        with formatter.section("Main node settings, which `everwrite serve --help` describes"):
            formatter.write_text(", ".join(MAIN_NODE_SETTINGS))


class _ConfigGroup(_WithSettings, click.Group):
    pass


@click.group(cls=_ConfigGroup)
def config() -> None:
    """Show and change cluster-wide settings.

    `show` prints the settings of a single node. docs/reference/settings.md lists both kinds.
    """


config.add_command(exabgp)
config.add_command(haproxy)
config.add_command(show)


@config.command()
@click.argument("paths", nargs=-1, metavar="[PATH ...]")
@node_option
@output_option
def get(paths: tuple[str, ...], address: str, output: str) -> None:
    """Show the current settings.

    Shows all that are set, the main ones first, or those at or below each PATH.
    """
    found = call_node(address, "GET", "/v1/config")
    settings = settings_by_path(found["settings"])
    chosen = {
        path: value
        for path, value in settings.items()
        if not paths or any(path == each or path.startswith(f"{each}.") for each in paths)
    }
    if paths and not chosen:
        raise ConfigError(f"{', '.join(paths)}: not set in version {found['version']}")
    lines = [f"{path}={setting_text(chosen[path])}" for path in sorted(chosen, key=lambda path: (rank(path), path))]
    if paths:
        echo_result(output, chosen, *lines)
    else:
        echo_result(output, found, _summary(found), *lines)


@config.command("set", cls=_WithSettings)
@click.argument("pairs", nargs=-1, metavar="[PATH=VALUE ...]")
@click.option("--file", type=click.Path(path_type=Path), help="TOML, or JSON (.json), with the complete settings.")
@_change_options
def set_settings(
    pairs: tuple[str, ...],
    file: Path | None,
    dry_run: bool,
    yes: bool,
    wait: int,
    address: str,
    output: str,
    **conditions: Any,
) -> None:
    """Change settings atomically in all regions.

    For example `regions.apac.weight=0.5` or `buckets.cart:.policy=siblings`. `PATH=` removes a setting.
    """
    from everwrite.server.common.settings.global_settings import flat, nested, parse_pairs, read_file

    if not pairs and file is None:
        raise click.UsageError("give a setting, such as regions.apac.weight=0.5, or --file")
    body: dict[str, Any] = {"changes": parse_pairs(pairs)}
    if file is not None:
        content = read_file(file)
        with translating(ConfigError, ConfigError, f"{file}: "):
            body["settings"] = nested(flat(content))
    body |= conditions
    _change(address, body, review(address, {"config": body}, output, dry_run=dry_run, yes=yes), wait, output)


@config.command()
@click.argument("version", type=click.IntRange(1))
@click.option("--with-nodes", is_flag=True, help="Also return the rings to the nodes of that version.")
@_change_options
def rollback(
    version: int, with_nodes: bool, dry_run: bool, yes: bool, wait: int, address: str, output: str, **conditions: Any
) -> None:
    """Restore an earlier VERSION as a new version."""
    body: dict[str, Any] = {"version": version}
    if with_nodes:
        kept = {each["version"]: each["settings"] for each in call_node(address, "GET", "/v1/config/history")}
        if "nodes" not in kept.get(version, {}):
            raise ConfigError(f"version {version} lists no nodes, or is not retained: see `everwrite config history`")
        body = {"settings": {name: table for name, table in kept[version].items() if name != "rings"}}
        # Unlike a file, an earlier version does not omit a residency rule by accident.
        removed = settings_by_path(kept[max(kept)]).keys() - settings_by_path(kept[version]).keys()
        body["changes"] = {path: None for path in removed if path.endswith((".regions", ".standby"))}
    body |= conditions
    if not dry_run:
        _change(address, body, approve(address, {"config": body}, yes=yes), wait, output)
        return
    _preview_rollback(address, version, body["expect"], output, with_nodes=with_nodes)
    preview(address, {"config": body}, output)
    if output != "json":
        click.echo(DRY_RUN_NOTE)


def _preview_rollback(address: str, version: int, expect: int | None, output: str, *, with_nodes: bool) -> None:
    from everwrite.server.common.settings.instance_settings import with_instances_of
    from everwrite.server.common.settings.ring_settings import with_rings_of

    kept = {each["version"]: each["settings"] for each in call_node(address, "GET", "/v1/config/history")}
    if version not in kept:
        raise ConfigError(f"version {version} is not retained: see `everwrite config history`")
    if expect not in (None, max(kept)):
        raise ConfigError(f"the current version is {max(kept)}, not {expect}")
    before, after = (settings_by_path(kept[each] | {"rings": {}}) for each in (max(kept), version))
    after = with_instances_of(after, before)
    _tell_differences(before, after if with_nodes else with_rings_of(after, before), output)


@config.command()
@node_option
@output_option
def history(address: str, output: str) -> None:
    """List the retained versions and their changes.

    The newest comes last.
    """
    versions = call_node(address, "GET", "/v1/config/history")
    if output == "json":
        echo_json(versions)
        return
    for number, each in enumerate(versions):
        _tell_version(each, versions[number - 1] if number else None)


@config.command()
@click.argument("versions", nargs=-1, type=click.IntRange(0), metavar="[FROM [TO]]")
@node_option
@output_option
def diff(versions: tuple[int, ...], address: str, output: str) -> None:
    """Compare two versions.

    By default, the previous version and the current one.
    """
    if len(versions) > 2:
        raise click.UsageError("name at most two versions")
    known: dict[int, Any] = {0: {}} | {
        each["version"]: each for each in call_node(address, "GET", "/v1/config/history")
    }
    newest = max(known)
    before, after = (*versions, *((newest,) if versions else (max(0, newest - 1), newest)))[:2]
    if missing := {before, after} - known.keys():
        kept = ", ".join(str(each) for each in sorted(known) if each)
        raise ConfigError(f"version {min(missing)} is not retained; retained versions: {kept or 'none yet'}")
    _tell_differences(known[before].get("settings", {}), known[after].get("settings", {}), output)


def _tell_differences(before: Any, after: Any, output: str) -> None:
    from everwrite.server.common.settings.global_settings import differences

    found = differences(settings_by_path(before), settings_by_path(after))
    echo_result(output, [{"path": path, "before": old, "after": new} for path, old, new in found], *_lines(found))


@config.command()
@click.argument("region")
@node_option
@output_option
@click.option("--force", is_flag=True, help="Bypass consensus after permanent quorum loss.")
def lead(region: str, address: str, output: str, force: bool) -> None:
    """Make REGION the configuration leader.

    Works also when the current leader is down. A majority of the regions must agree, or etcd if it is used. Changes
    that the previous leader has not committed are discarded.
    """
    found = call_node(address, "POST", "/v1/config/lead", {"region": region, "force": force})
    echo_result(output, found, _summary(found))


@config.command()
@node_option
@output_option
def watch(address: str, output: str) -> None:
    """Print each new version that a node applies.

    Runs until interrupted.
    """
    last: dict[str, Any] | None = None
    while True:
        try:
            versions = call_node(address, "GET", "/v1/config/history")
        except UnreachableError:
            # It may be restarted meanwhile; at first it's a mistake.
            if last is None:
                raise
            versions = []
        if last is None:
            last = versions[-1] if versions else {"version": 0, "settings": {}}
            _tell_watched(last, None, output)
        for each in versions:
            if each["version"] > last["version"]:
                _tell_watched(each, last, output)
                last = each
        time.sleep(LOOK_SECONDS)


def _change(address: str, body: dict[str, Any], confirmed: int | None, wait: int, output: str) -> None:
    from everwrite.server.common.settings.residency_settings import rules_in

    body = body if confirmed is None else body | {"expect": confirmed}
    found = call_node(address, "POST", "/v1/config", body)
    echo_result(output, found, _summary(found))
    is_complete = "settings" in body or "version" in body
    concerns_rules = is_complete or any(path.endswith((".regions", ".standby", ".keeper")) for path in body["changes"])
    if concerns_rules and (rules := rules_in(settings_by_path(found["settings"]))):
        _await_rules(address, [str(rule) for rule in rules], wait)


def _await_rules(address: str, rules: list[str], seconds: int) -> None:
    """Return once no link carries a key against these residency rules. Raises `DeadlineError` after `seconds`."""
    deadline, line = time.monotonic() + seconds, ProgressLine()
    try:
        while True:
            status, state = call_node(address, "GET", "/v1/cluster")["residency"], "the node has other rules"
            if status is not None and status["rules"] == rules:
                if status["hold"] or status["phase"] in ("purge", "done"):
                    return
                state = "; ".join([f"phase {status['phase']}", *map(": ".join, status["pending"].items())])
            if time.monotonic() >= deadline:
                raise DeadlineError(
                    f"the residency rules are stored, but not enforced yet ({state}). The change goes on: repeat the "
                    "command to wait for it"
                )
            line.show(f"changing residency: {state}")
            time.sleep(LOOK_SECONDS)
    finally:
        line.clear()


# ---- what is shown ----


def settings_by_path(tables: Any) -> dict[str, Any]:
    """Settings by path, also such as this release doesn't know."""
    found: dict[str, Any] = {}
    for name, item in tables.items():
        if isinstance(item, dict):
            found |= {f"{name}.{path}": value for path, value in settings_by_path(item).items()}
        else:
            found[name] = item
    return found


def _summary(found: Any) -> str:
    who = f"{found['leader']} leads in term {found['term']}" if found["leader"] else "no settings have been made yet"
    return f"version {found['version']}, {who}"


def _tell_version(each: Mapping[str, Any], before: Mapping[str, Any] | None) -> None:
    from everwrite.server.common.settings.global_settings import differences

    made = f", {shown_time(each['at_ms'])}, by {each['by']}" if "by" in each else ""
    echo_line(f"version {each['version']}{made}")
    # Of the oldest one that is kept nobody knows what it has changed.
    known = before["settings"] if before is not None else {}
    for line in _lines(differences(settings_by_path(known), settings_by_path(each["settings"]))):
        echo_line(f"  {line}")


def _tell_watched(each: Mapping[str, Any], before: Mapping[str, Any] | None, output: str) -> None:
    if output == "json":
        click.echo(json.dumps(each))
    else:
        _tell_version(each, before)


def _lines(found: Iterable[tuple[str, Any, Any]]) -> Iterable[str]:
    return [line for each in found for line in setting_lines(*each)]
