"""`everwrite preset`: tune a cluster for the libraries that an application uses."""

import shlex
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from everwrite.errors import ConfigError, ServerError
from everwrite.server.common.util.refusal_texts import RefusalText
from everwrite.server.tools.cmdline.config import settings_by_path
from everwrite.server.tools.cmdline.data.transfer import reporting, source_of, source_options
from everwrite.server.tools.cmdline.support.node_api import call_node, node_option, require_named_node
from everwrite.server.tools.cmdline.support.options import DRY_RUN_NOTE, echo_json, echo_line, output_option
from everwrite.server.tools.cmdline.support.plans import (
    approve,
    preview,
)

if TYPE_CHECKING:
    from everwrite.server.common.settings.presets.catalog import Preset

__all__ = ["preset"]

PREFIXES_SHOWN: Final = 30


@click.group()
def preset() -> None:
    """Trade a library's round trips to the home for local latency."""


@preset.command("list")
@click.argument("names", nargs=-1, metavar="[NAME|FILE]...")
@output_option
def show(names: tuple[str, ...], output: str) -> None:
    """Explain all presets, or check and explain the given ones."""
    import msgspec

    from everwrite.server.common.settings.presets.catalog import catalog, find
    from everwrite.server.common.settings.presets.files import read_preset

    presets = dict(find(name, read_preset) for name in names) or catalog()
    if output == "json":
        echo_json(msgspec.to_builtins(presets))
    else:
        _explain(presets)


@preset.command()
@click.argument("names", nargs=-1, required=True, metavar="NAME|FILE[=PREFIX]...")
@click.option("--keeper", metavar="REGION", help="The home of existing keys that become regional.")
@click.option("--home", metavar="REGION", help="The home of keys that need one.  [default: the node's region]")
@click.option(
    "--failover",
    type=click.Choice(["manual", "automatic"]),
    help="Of that home.  [default: automatic from three regions, or two and a witness]",
)
@click.option("--dry-run", is_flag=True, help="Only explain the presets, and show what would change.")
@node_option
@output_option
def apply(
    names: tuple[str, ...],
    keeper: str | None,
    home: str | None,
    failover: str | None,
    dry_run: bool,
    address: str,
    output: str,
) -> None:
    """Add the settings of presets to a running cluster.

    FILE is a preset of your own, such as shop.toml. NAME=PREFIX names a library's custom prefix, or a queue. Existing
    settings and homes stay, so the command can be repeated.
    """
    from everwrite.server.common.settings.global_settings import check
    from everwrite.server.common.settings.presets.catalog import plan, select
    from everwrite.server.common.settings.presets.files import read_preset

    presets = select(names, read_preset)
    config, health = call_node(address, "GET", "/v1/config"), call_node(address, "GET", "/v1/health")
    regions = [each["region"] for each in health["regions"]]
    if unknown := {keeper, home} - {None, *regions}:
        raise ConfigError(f"there is no region {unknown.pop()!r}: there are {', '.join(sorted(regions))}")
    homed = [each["prefix"] for each in call_node(address, "GET", "/v1/homes") if each["region"]]
    keeper = keeper or (regions[0] if len(regions) == 1 else "")
    settings = settings_by_path(config["settings"])
    changes, homeless, kept = plan(presets.values(), settings, homed, keeper)
    check(settings | changes, settings, resolvers=())
    if homeless and not home and len(regions) > 1:
        require_named_node("--home")
    home = home or health["region"]
    moves = [{"prefix": prefix, "region": home} | ({"failover": failover} if failover else {}) for prefix in homeless]

    def tell(line: str) -> None:
        if output != "json":
            echo_line(line)

    if output != "json":
        _explain(presets)
    body = {"changes": changes, "expect": config["version"]}
    with _naming_keeper():
        if dry_run:
            preview(address, {"config": body, "homes": moves}, output)
        else:
            approve(address, {"config": body, "homes": moves})
            if changes:
                call_node(address, "POST", "/v1/config", body)
    for path, value in changes.items():
        tell(f"+ {path}={value}")
    for move in moves:
        if not dry_run:
            call_node(address, "POST", "/v1/homes", move)
        tell(f"+ the home of {move['prefix']} is {home}" + f", with {failover} failover" * bool(failover))
    for path, value in kept.items():
        tell(f"LEFT OUT: {path} stays {value}; remove that setting to use the preset's")
    if dry_run or not (changes or moves):
        tell(DRY_RUN_NOTE if dry_run else "nothing to change")
    if output == "json":
        echo_json({"changes": changes, "homes": moves, "kept": kept, "dry_run": dry_run})


@preset.command()
@click.argument("source")
@click.option("--sample", type=click.IntRange(1), default=200_000, show_default=True, help="Keys per database.")
@click.option("--preset", "own", multiple=True, metavar="FILE", help="Also look for the keys of this preset file.")
@source_options
@output_option
def suggest(source: str, sample: int, own: tuple[str, ...], output: str, **files: Path | None) -> None:
    """Name the presets that fit the keys of a Redis server or file.

    SOURCE is as for `everwrite import`. A server is only read: SCAN, TYPE, PUBSUB, SMEMBERS, XREVRANGE and XINFO.
    """
    from everwrite.server.common.settings.presets import suggestions
    from everwrite.server.common.settings.presets.files import read_preset
    from everwrite.server.tools.transfer.sampling import sample_file, sample_server

    at, presets = source_of(source, **files), {file: read_preset(file) for file in own}
    with reporting(output) as report:
        keys = sample_file(at, sample, report) if isinstance(at, Path) else sample_server(at, sample, report)
    found = suggestions.suggest(keys, presets)
    unknown, captured = ({str(each): len(each.names) for each in groups} for groups in (found.unknown, found.captured))
    if output == "json":
        shown = found._asdict() | {"unknown": unknown, "captured": captured, "warnings": report.warnings}
        echo_json(shown)
        return
    _list("optional presets that fit, by keys and channels", found.presets)
    _list("unknown keys and channels", unknown)
    _list("WARNING: the presets would also apply to these; rename them if that is wrong", captured)
    for reason in found.uncovered:
        echo_line(f"LEFT OUT: {reason}")
    if found.arguments:
        echo_line(f"run: everwrite preset apply {shlex.join(found.arguments)}")
    elif not found.presets:
        echo_line("no preset fits")


@contextmanager
def _naming_keeper() -> Iterator[None]:
    try:
        yield
    except ServerError as error:
        if RefusalText.NEEDS_KEEPER.occurs_in(error):
            raise ConfigError(f"{error}. For a preset, add --keeper REGION") from None
        raise


def _explain(presets: Mapping[str, Preset]) -> None:
    for name, each in presets.items():
        echo_line(f"{name}: {each.library}")
        for rule in each.rules:
            effects = [f"{setting}={value}" for setting, value in rule.settings.items()] + ["a home region"] * rule.home
            echo_line(f"  {' '.join(rule.prefixes) or 'PREFIX'} -> {', '.join(effects)}")
            if rule.why:
                echo_line(f"    {rule.why}")
        for label, text in (("round trips without it", each.round_trips), ("gives up", each.gives_up)):
            if text:
                echo_line(f"  {label}: {text}")
        for note in each.notes:
            echo_line(f"  note: {note}")


def _list(title: str, counts: Mapping[str, int]) -> None:
    if counts:
        echo_line(f"{title}:")
    for name, count in list(counts.items())[:PREFIXES_SHOWN]:
        echo_line(f"{count:>10,}  {name}")
    if len(counts) > PREFIXES_SHOWN:
        echo_line(f"  and {len(counts) - PREFIXES_SHOWN:,} more: see --output json")
