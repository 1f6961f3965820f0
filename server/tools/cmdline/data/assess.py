"""`everwrite assess`: whether a Redis application fits, and which machines it needs."""

import json
import os
import re
import shlex
import textwrap
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from everwrite.errors import ConfigError
from everwrite.server.common.util.addresses import NAME_PATTERN
from everwrite.server.tools.cmdline.data.transfer import reporting, source_of, source_options
from everwrite.server.tools.cmdline.support.options import Seconds, echo_result, output_option
from everwrite.util.terminal import escape

if TYPE_CHECKING:
    from everwrite.server.tools.assessment.assessing import Assessment

__all__ = ["assess"]

PREFIXES_SHOWN: Final = 20
# Leaves room for a node's number, and for the suffixes that Kubernetes adds.
_NAME_LETTERS_MAX: Final = 40
_HEADINGS: Final = {
    "missing": "Missing in Everwrite",
    "differs": "Different in Everwrite",
    "ordered": "Ordered commands: they run at the home, so other regions wait for it",
}


def _name(text: str) -> str:
    if not (re.match(NAME_PATTERN, text) and len(text) <= _NAME_LETTERS_MAX):
        raise click.BadParameter(
            f"{text!r} must be 1 to {_NAME_LETTERS_MAX} of a-z, 0-9 and '-', with no '-' at either end"
        )
    return text


def _regions(_ctx: click.Context, _param: click.Parameter, text: str) -> list[str]:
    names = [_name(each.strip()) for each in text.split(",")]
    if len(set(names)) < len(names):
        raise click.BadParameter("a region is named twice")
    return names


@click.command()
@click.argument("source")
@click.option("--regions", required=True, metavar="A,B", callback=_regions, help="The regions of the new cluster.")
@click.option("--witness", metavar="NAME", type=_name, help="Add a witness, so that two regions fail over.")
@click.option(
    "--name", metavar="NAME", default="everwrite", show_default=True, type=_name, help="The new cluster's name."
)
@click.option("--domain", help="Each node's address is NODE.DOMAIN.  [default: db.example, or the pods' domain]")
@click.option("--kubernetes", "namespace", metavar="NAME", type=_name, help="The namespace of its pods.")
@click.option(
    "--cluster-file", "file", type=click.Path(path_type=Path, dir_okay=False), default="cluster.toml",
    show_default=True, metavar="FILE", help="Where to write the cluster file.",
)  # fmt: skip
@click.option("--force", is_flag=True, help="Replace the cluster file if it exists.")
@click.option("--sample", type=click.IntRange(1), default=200_000, show_default=True, help="Keys per database.")
@click.option(
    "--rate", type=click.IntRange(10), default=10_000, show_default=True,
    help="Commands per second to a server. Each KiB of replies counts as one.",
)  # fmt: skip
@click.option(
    "--watch", type=Seconds(0, 86_400), default=10, show_default=True, metavar="DURATION",
    help="How long to measure a server's load; 0 for the average since its start.",
)  # fmt: skip
@click.option("--reads", type=click.IntRange(0, 10**7), help="Reads per second to size for.  [default: as measured]")
@click.option("--writes", type=click.IntRange(0, 10**7), help="Writes per second to size for.  [default: as measured]")
@source_options
@output_option
def assess(
    source: str,
    regions: list[str],
    witness: str | None,
    name: str,
    domain: str | None,
    namespace: str | None,
    file: Path,
    force: bool,
    sample: int,
    rate: int,
    watch: int,
    reads: int | None,
    writes: int | None,
    output: str,
    **files: Path | None,
) -> None:
    """Check a Redis application's fit, and size its cluster.

    SOURCE is as for `everwrite import`: a server, which is only read, or a file. No cluster is needed. The report names
    what is missing or different, what pays round trips between regions, the machines, and what could not be seen. The
    cluster file is for `everwrite cluster init`.
    """
    from everwrite.server.common.settings.certs import write_files
    from everwrite.server.tools.assessment import assessing
    from everwrite.server.tools.assessment.draft import draft_cluster_file
    from everwrite.server.tools.assessment.sizing import size_cluster
    from everwrite.server.tools.assessment.trial import Volumes

    if witness in regions:
        raise click.BadParameter("the witness needs a name that is not among --regions", param_hint="--witness")
    at = source_of(source, **files)
    # A mistake in these should not cost a pass over the source.
    _check_target(file, at, force)
    draft_cluster_file(name, regions, domain, namespace, size_cluster(Volumes(), None)[1], {}, witness)
    with reporting(output, quiet=True) as report:
        found = assessing.assess(at, assessing.Options(sample, rate, watch, reads, writes), report)
    text = draft_cluster_file(name, regions, domain, namespace, found.machines, found.settings, witness)
    write_files({file.resolve(): text.encode()}, force=True)
    shown = {**_as_json(found), "regions": regions, "witness": witness, "cluster_file": str(file)}
    hint = f"Wrote {file}. Check its addresses, and run: everwrite cluster init {shlex.quote(str(file))}"
    echo_result(output, shown, *_report(found, len(regions), witness), hint)


def _check_target(file: Path, source: object, force: bool) -> None:
    if isinstance(source, Path) and file.resolve() == source.resolve():
        raise ConfigError(f"--cluster-file: {file} is the source")
    if os.path.lexists(file) and not force:
        raise ConfigError(f"{file} exists: add --force to replace it, or name another --cluster-file")
    if not (file.parent.is_dir() and os.access(file.parent, os.W_OK)):
        raise ConfigError(f"--cluster-file: {file.parent} is not a writable directory")
    if file.exists() and not file.is_file():
        raise ConfigError(f"--cluster-file: {file} is not a regular file")


def _as_json(found: Assessment) -> dict[str, Any]:
    return asdict(found) | {
        "findings": [each._asdict() for each in found.findings],
        "prefixes": [each._asdict() for each in found.prefixes],
        "trades": [each._asdict() for each in found.trades],
        "sizes": found.sizes._asdict(),
        "machines": found.machines._asdict(),
    }


def _report(found: Assessment, regions: int, witness: str | None) -> Iterator[str]:
    types = ", ".join(f"{count:,} {name}" for name, count in found.types.items())
    databases = ", ".join(map(str, found.databases))
    yield f"Keys: {found.keys:,}" + f" ({types}) in database {databases}" * bool(found.keys)
    for status, heading in _HEADINGS.items():
        rows = [
            ("user " * (each.area == "user") + each.name, each.text) for each in found.findings if each.status == status
        ]
        yield from _section(heading, rows, "nothing that was seen" * (status == "missing"))
    yield from _section("Round trips outside the home, and how to trade them away", list(_trades(found)))
    prefixes = []
    for each in found.prefixes[:PREFIXES_SHOWN]:
        kind = "channels" if each.database is None else f"{'/'.join(each.types) or 'keys'} in database {each.database}"
        prefixes.append((each.pattern, f"{each.names:,} {kind}. {each.advice}".strip()))
    if more := len(found.prefixes[PREFIXES_SHOWN:]):
        prefixes.append((f"and {more:,} more", "see --output json"))
    yield from _section("Prefixes of no known library", prefixes)
    carried = [(name, json.dumps(value, ensure_ascii=False)) for name, value in found.settings.items()]
    yield from _section("Settings in the cluster file", carried)
    yield from _section("Sizes", list(_sizes(found, regions, witness)))
    yield from _section("Not seen", [(text, "") for text in found.not_seen])
    yield ""


def _trades(found: Assessment) -> Iterator[tuple[str, str]]:
    for each in found.trades[:PREFIXES_SHOWN]:
        yield each.name, each.round_trips
        if not all(map(each.name.startswith, each.prefixes)):
            yield "", textwrap.shorten(f"prefixes: {' '.join(each.prefixes)}", 80, placeholder=" ...")
        if each.command:
            yield from (("", f"optional: {each.command}"), ("", f"gives up: {each.gives_up}"))
    if more := len(found.trades[PREFIXES_SHOWN:]):
        yield f"and {more:,} more", "see --output json"


def _sizes(found: Assessment, regions: int, witness: str | None) -> Iterator[tuple[str, str]]:
    from everwrite.server.common.planning.sizes import bytes_text as size

    sizes, machines, load = found.sizes, found.machines, found.load
    yield "live data", f"{size(sizes.live_bytes)}, as maxmemory counts it"
    yield "disk", f"{size(sizes.table_bytes)} of tables and {size(sizes.log_bytes)} of log for each copy"
    yield "memory", f"{size(sizes.memory_bytes)} during the import, and then the block cache"
    if sizes.index_bytes:
        yield "indexes", f"{size(sizes.index_bytes)} of memory at the source"
    if load is None or sizes.cpu_cores is None:
        yield "CPU", "unknown"
    else:
        yield "CPU", f"{sizes.cpu_cores:g} cores for {load.reads:,.0f} reads and {load.writes:,.0f} writes a second"
    if regions > 1:
        rate = "unknown" if sizes.traffic_bytes_per_second is None else f"{size(sizes.traffic_bytes_per_second)}/s"
        yield "traffic", f"{size(sizes.import_traffic_bytes)} to each other region for the import, and then {rate}"
    each = f"{machines.cpu_cores} cores, {size(machines.memory_bytes)} of memory, {size(machines.disk_bytes)} of disk"
    yield "machines", f"{machines.nodes} nodes in each region, each with {each}"
    if witness is not None:
        yield "witness", f"one process in {witness}, with a fraction of a core, 256 MiB of memory, 1 GiB of disk"
    elif regions == 2:
        yield "regions", "with only two, ordered commands stop while their home is lost: add --witness NAME"


def _section(heading: str, rows: list[tuple[str, str]], otherwise: str = "") -> Iterator[str]:
    if rows or otherwise:
        yield from ("", f"{heading}:")
        width = min(max((len(escape(name)) for name, _ in rows), default=0), 28)
        yield from (f"  {escape(name):<{width}}  {text}".rstrip() for name, text in rows or [(otherwise, "")])
