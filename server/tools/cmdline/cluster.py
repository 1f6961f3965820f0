"""`everwrite cluster`: generate the files of all nodes from one cluster file."""

import json
import math
import shlex
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from everwrite.errors import ConfigError
from everwrite.server.tools.cmdline.data.backup import backup
from everwrite.server.tools.cmdline.ring import SPARES_NOTE, traffic_lines
from everwrite.server.tools.cmdline.support.login import login_options
from everwrite.server.tools.cmdline.support.node_api import NodeAddress, call_node
from everwrite.server.tools.cmdline.support.options import echo_line, output_option
from everwrite.util.terminal import columns

if TYPE_CHECKING:
    from everwrite.server.common.settings.bundles import Bundle
    from everwrite.server.common.settings.cluster_file import Cluster, Member

__all__ = ["cluster"]


NODE = "NODE=ADDRESS[,SETTING=VALUE]"


@click.group()
def cluster() -> None:
    """Generate each node's files from one cluster file.

    See docs/guides/deployment.md. These commands only write files; they contact no node unless given --node.
    """


def _file_options[Command: Callable[..., Any]](command: Command) -> Command:
    directory = click.option(
        "--directory", type=click.Path(path_type=Path, file_okay=False), metavar="DIR",
        help="The cluster directory.  [default: the cluster's name, beside FILE]",
    )  # fmt: skip
    return click.argument("file", type=click.Path(path_type=Path))(directory(output_option(command)))


@cluster.command()
@_file_options
@click.option("--renew", is_flag=True, help="Give every node a new key and certificate now.")
def init(file: Path, directory: Path | None, output: str, renew: bool) -> None:
    """Write a bundle for each node of the cluster file FILE.

    It also writes the profile with which other commands find the cluster, the files for Prometheus and Grafana, and
    with a table [kubernetes] a Helm chart.

    The first run generates the certificate authority and the password. Later runs keep them, update the bundles, and
    renew certificates that expire within 90 days.
    """
    from everwrite.server.common.settings.cluster_file import parse_cluster
    from everwrite.server.common.settings.config import read_text

    parsed = parse_cluster(read_text(file), str(file))
    directory = directory or file.parent / parsed.name
    _report(parsed, directory, _write(parsed, directory, renew=renew), output)


def _write(parsed: Cluster, directory: Path, new_region: str | None = None, *, renew: bool = False) -> list[Bundle]:
    from everwrite.server.common.settings.bundles import write_bundles
    from everwrite.server.tools.cmdline.support.profile import write_profile
    from everwrite.server.tools.deployment.kubernetes import write_chart
    from everwrite.server.tools.deployment.monitoring import write_monitoring

    if parsed.backup:
        _check_schedule(parsed.backup.schedule(), parsed.source)
    bundles = write_bundles(parsed, directory, new_region=new_region, renew=renew)
    write_profile(parsed, directory)
    write_monitoring(parsed, directory)
    if parsed.kubernetes:
        write_chart(parsed, directory)
    return bundles


def _check_schedule(arguments: list[str], source: str) -> None:
    """Raise ConfigError for arguments that `everwrite backup` would refuse, or with which it would store nothing."""
    try:
        given = backup.make_context("backup", arguments, help_option_names=[]).params
    except click.UsageError as error:
        # That directory is on another host.
        if isinstance(error, click.BadParameter) and error.param and error.param.name == "scratch":
            return
        raise ConfigError(f"{source}: backup: {error.format_message()}") from None
    if given["to"] or given["dry_run"]:
        raise ConfigError(f'{source}: backup: options: must be options of a schedule, like ["--verify"]')


@cluster.command("add-node")
@_file_options
@click.argument("region")
@click.argument("members", nargs=-1, required=True, metavar=f"{NODE}...")
@click.option(
    "--node", "address", type=NodeAddress(), metavar="HOST:PORT",
    help="HTTP address of a node of REGION, to ask which commands the new nodes would break.",
)  # fmt: skip
@login_options
def add_node(
    file: Path, region: str, members: tuple[str, ...], directory: Path | None, output: str, address: str | None
) -> None:
    """Add nodes to REGION in FILE, and write their bundles.

    Once started, they join the region's ring. No other node needs a restart. An unsharded region gets spares, unless
    it has the setting spread. If spreading would separate keys that the region's transactions or scripts use together,
    they wait for `everwrite ring apply`.
    """
    _add(file, region, members, directory, output, new_region=False, address=address)


@cluster.command("add-region")
@_file_options
@click.argument("region")
@click.argument("members", nargs=-1, required=True, metavar=f"{NODE}...")
def add_region(file: Path, region: str, members: tuple[str, ...], directory: Path | None, output: str) -> None:
    """Add REGION with its nodes to FILE, and write their bundles.

    Once started, they copy all data from the other regions. No other node needs a restart. A single node with
    roles=witness adds a witness.
    """
    _add(file, region, members, directory, output, new_region=True)


def _add(
    file: Path,
    region: str,
    nodes: tuple[str, ...],
    directory: Path | None,
    output: str,
    *,
    new_region: bool,
    address: str | None = None,
) -> None:
    from everwrite.server.common.settings.bundles import FOUNDERS_FILE
    from everwrite.server.common.settings.cluster_file import parse_cluster, with_nodes
    from everwrite.server.common.settings.config import read_text

    text, entries = read_text(file), dict(map(_node, nodes))
    before = parse_cluster(text, str(file))
    directory = directory or file.parent / before.name
    regions = [*dict.fromkeys(member.region for member in before.processes)]
    if not (directory / FOUNDERS_FILE).exists():
        raise ConfigError(f"{directory}: is not a cluster directory: run `everwrite cluster init`, or give --directory")
    if new_region and region in regions:
        raise ConfigError(f"{file}: has region {region} already: use `everwrite cluster add-node`")
    if not new_region and region not in regions:
        raise ConfigError(
            f"{file}: has no region {region}, only {', '.join(regions)}: use `everwrite cluster add-region`"
        )
    if len(entries) < len(nodes):
        raise ConfigError("a node is named twice")
    if taken := [member.name for member in before.processes if member.name in entries]:
        raise ConfigError(f"{file}: has {', '.join(taken)} already: `everwrite cluster init` writes its bundle again")
    text = with_nodes(text, str(file), region, entries)
    after = parse_cluster(text, str(file))
    added = {each.name for each in after.processes} - {each.name for each in before.processes}
    plan = None if address is None else _plan(address, region, [each for each in after.members if each.name in added])
    bundles = _write(after, directory, region if new_region else None)
    _replace_text(file, text)
    _report(after, directory, [bundle for bundle in bundles if bundle.node in added], output, plan)
    if output != "json" and after.witness and not before.witness:
        setting = f"replication.witness={region}@{after.witness.peer().address}"
        echo_line(f"Start the witness, and then run: everwrite config set {shlex.quote(setting)}")
    if output == "json" or new_region:
        return
    if plan is not None:
        for line in traffic_lines(plan):
            click.echo(line)
    elif any(each.name in entries and _spreads(each) for each in _of_large_regions(after)):
        echo_line(
            f"{region} will be sharded: the keys of one transaction or script then need a common {{hash tag}}. If its "
            "traffic lacks one, the new nodes wait for an operator; --node or `everwrite ring plan` lists that traffic."
        )


def _of_large_regions(parsed: Cluster) -> list[Member]:
    """The data nodes of the regions that have more of them than replicas."""
    holders = [each for each in parsed.members if "data" in each.setting("roles")]
    sizes = Counter(each.region for each in holders)
    return [each for each in holders if sizes[each.region] > each.setting("replication_factor")]


def _spreads(member: Member) -> bool:
    return bool(member.setting("spread") or member.setting("redis_cluster") or member.setting("placement") == "slots")


def _plan(address: str, region: str, members: list[Member]) -> Any:
    """The answer of a running node to `POST /v1/ring/plan` for adding `members`."""
    peers = (member.peer() for member in members)
    added = [
        {"name": each.node, "address": each.address, "weight": each.weight, "rack": each.rack, "roles": each.roles}
        for each in peers
    ]
    plan = call_node(address, "POST", "/v1/ring/plan", {"add": added})
    if plan["region"] != region:
        raise ConfigError(f"--node: {address} is in region {plan['region']}, not in {region}")
    return plan


def _node(text: str) -> tuple[str, dict[str, Any]]:
    (name, _, address), *settings = (part.partition("=") for part in text.split(","))
    if not (name and address and all(key and value for key, _, value in settings)):
        raise click.UsageError(f"{text!r} must be {NODE}")
    return name, {"address": address, **{key: _value(key, value) for key, _, value in settings}}


def _value(key: str, text: str) -> Any:
    """A setting from the command line, as the type that it has in TOML."""
    if key == "roles":
        return text.split("+")
    try:
        value = json.loads(text)
    except ValueError, RecursionError:
        return text
    is_number = isinstance(value, int) or (isinstance(value, float) and math.isfinite(value))
    return value if is_number and key != "rack" else text


def _replace_text(file: Path, text: str) -> None:
    from everwrite.server.common.settings.certs import replace_file

    try:
        replace_file(file.resolve(), text.encode(), mode=file.stat().st_mode & 0o777)
    except OSError as error:
        raise ConfigError(f"{file}: can't be written: {error.strerror}") from error


def _report(parsed: Cluster, directory: Path, bundles: list[Bundle], output: str, plan: Any = None) -> None:
    from everwrite.server.common.settings.ordering import WITHOUT_WITNESS
    from everwrite.server.tools.cmdline.support.profile import PROFILE_FILE, PROFILE_VARIABLE, remember

    profile = directory / PROFILE_FILE
    is_in_use = remember(profile)
    if output == "json":
        nodes = [bundle._asdict() for bundle in bundles]
        shown = {"cluster": parsed.name, "directory": directory, "nodes": nodes}
        if plan is not None:
            shown["multi_key_traffic"] = plan.get("multi_key_traffic")
        click.echo(json.dumps(shown, indent=2, default=str))
        return
    rows = [("region", "node", "address", "bundle", "status")]
    rows += [(each.region, each.node, each.address, str(each.path), each.status) for each in bundles]
    click.echo(columns(rows))
    install = "Install each bundle as /etc/everwrite on its host."
    if parsed.kubernetes:
        install = f"Install {directory / 'kubernetes' / 'chart'} with Helm, and the regions' values files beside it."
    echo_line(f"{install} Keep {directory} private, and back it up.")
    if plan is None and not all(map(_spreads, _of_large_regions(parsed))):
        echo_line(f"Unless a region is sharded already, its data nodes beyond the replicas are spares. {SPARES_NOTE}")
    if parsed.backup is None:
        echo_line("There are no scheduled backups: add a table [backup] with a destination.")
    elif parsed.backup.encrypt:
        echo_line(
            f"Copy {directory / 'backup.key'} to a place apart from the hosts and the backups, such as a password "
            "manager: no backup can be restored without it."
        )
    if len(parsed.regions) == 2 and not parsed.witness:
        echo_line(WITHOUT_WITNESS)
    echo_line(f"{directory / 'monitoring'} has the files for Prometheus and Grafana.")
    if is_in_use:
        echo_line(f"Commands without --node now use this cluster, by its profile {profile}.")
    else:
        echo_line(
            f"To use this cluster without --node: export {PROFILE_VARIABLE}={shlex.quote(str(profile.resolve()))}"
        )
    echo_line(
        f"To log in, use {directory / 'password'}" + (f" and {directory / 'ca.pem'}." if parsed.client_tls else ".")
    )
