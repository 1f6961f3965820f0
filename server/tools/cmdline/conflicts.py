"""`everwrite conflicts`: see what lost against concurrent writes, bring it back, and try another policy on it."""

import json
import sys
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

import click

from everwrite.errors import ConfigError, ServerError
from everwrite.server.tools.cmdline.support.expelled import expelled_options, recover
from everwrite.server.tools.cmdline.support.lost_writes import bytes_of
from everwrite.server.tools.cmdline.support.node_api import call_node, node_option
from everwrite.server.tools.cmdline.support.options import (
    echo_json,
    echo_line,
    echo_result,
    echo_table,
    output_option,
    refuse_options,
    shown_time,
    stacked,
)
from everwrite.server.tools.cmdline.support.plans import (
    dry_run_option,
    review,
)
from everwrite.server.tools.cmdline.support.unreplicated import VOID_RULES, show_unreplicated
from everwrite.util.choices import parse_choice
from everwrite.util.quantities import plural
from everwrite.util.terminal import columns, escape

__all__ = ["bucket", "conflicts", "why"]

VALUE_SHOWN = 60
RULES = ("lww", "type", "expiry", "replace", "delete", *VOID_RULES)
# The rules whose losers are whole keys, with what has won.
WHOLE_KEY_RULES = {"replace": "a replacement", **dict.fromkeys(VOID_RULES, "a new leader"), "override": "a rewrite"}


# ---- buckets ----


@click.group()
def bucket() -> None:
    """Set conflict policies by key prefix."""


@bucket.command("set")
@click.argument("prefix")
@click.argument("settings", nargs=-1, required=True, metavar="policy=POLICY [resolver=MODULE:FUNCTION]")
@node_option
@output_option
@dry_run_option
def set_bucket(prefix: str, settings: tuple[str, ...], address: str, output: str, dry_run: bool) -> None:
    """Set the policy for the keys with PREFIX.

    It applies in all regions. lww: the last writer wins, and losers go to the conflict journal. siblings: concurrent
    values are kept until a write that has seen them. custom: a resolver merges them on read. delete-wins: as lww,
    but a delete also removes concurrent updates of any type. Values written under another policy stay readable.
    """
    given = dict(setting.partition("=")[::2] for setting in settings)
    if unknown := given.keys() - {"policy", "resolver"}:
        raise click.BadParameter(f"{min(unknown)} is not a bucket setting: use policy or resolver")
    _set_policy(address, prefix, given, output, dry_run=dry_run)


@bucket.command("clear")
@click.argument("prefix")
@node_option
@output_option
@dry_run_option
def clear_bucket(prefix: str, address: str, output: str, dry_run: bool) -> None:
    """Remove a bucket's policy.

    The policy of the next shorter prefix then applies, or lww.
    """
    _set_policy(address, prefix, {}, output, dry_run=dry_run)


def _set_policy(address: str, prefix: str, given: dict[str, str], output: str, *, dry_run: bool) -> None:
    changes = {
        f"buckets.{prefix}.{name}": given.get(name) or unset for name, unset in (("policy", "none"), ("resolver", None))
    }
    review(address, {"config": {"changes": changes}}, output, dry_run=dry_run)
    buckets = call_node(address, "POST", "/v1/buckets", {"prefix": prefix, **given})
    rows = [("prefix", "policy", "resolver")]
    rows += [(each["prefix"], each["policy"], each["resolver"] or "-") for each in buckets]
    echo_table(output, buckets, rows)


# ---- the journal ----


@click.group()
def conflicts() -> None:
    """List and restore writes that lost or were set aside."""


_limit_option = partial(
    click.option, "--limit", type=click.IntRange(1, 10_000), show_default=True, help="Maximum number of conflicts."
)
_filters = stacked(
    click.option("--prefix", help="Only keys with this prefix."),
    click.option("--region", help="The losing write came from this region."),
    click.option("--rule", type=click.Choice(RULES, case_sensitive=False), help="Resolved by this rule."),
    click.option("--since", "since_ms", type=int, metavar="MS", help="Resolved since this Unix time in ms."),
    click.option("--until", "until_ms", type=int, metavar="MS", help="Resolved before this Unix time in ms."),
    _limit_option(default=100),
)


def _find(address: str, **filters: Any) -> Any:
    query = urlencode({name: value for name, value in filters.items() if value is not None})
    return call_node(address, "GET", f"/v1/conflicts?{query}")


@conflicts.command("list")
@_filters
@click.option("--unreplicated", is_flag=True, help="List what failed regions and leaders had not replicated.")
@expelled_options
@node_option
@output_option
def show_conflicts(
    address: str,
    output: str,
    unreplicated: bool,
    expelled: tuple[Path, ...],
    into: tuple[Path, ...],
    incomplete: bool,
    **filters: Any,
) -> None:
    """List the writes that lost, or were set aside.

    By default, the newest entries of the node's conflict journal: writes that lost to a concurrent write, or that a new
    leader discarded.

    With --unreplicated, each region's last outage with the writes that arrived late (`missed`), those that a new leader
    has discarded (`void`), and those that a takeover or the failover of a home has set aside (`set_aside`). They are
    known once the failed region is back.

    With --expelled and --into, the writes that only the data directories of an expelled region have (`expelled`). It
    needs no running node, and shows each key's value now and with these writes.

    With either and --output json, each line is an `outage`, or a write with its `kind`, `database`, `key`, `type`,
    `region` and `at_ms`.
    """
    if expelled or into or incomplete:
        refuse_options("--expelled", *filters, "unreplicated", "address")
        recover(expelled, into, output, replay=False, incomplete=incomplete)
        return
    if unreplicated:
        refuse_options("--unreplicated", *filters.keys() - {"region", "prefix"})
        show_unreplicated(address, output, region=filters["region"], prefix=filters["prefix"])
        return
    found = _find(address, **filters)
    rows = [("id", "key", "rule", "lost", "written in", "at", "won")]
    for each in found:
        loser, winner = each["loser"], each["winner"]
        rows.append(
            (
                each["id"], _key_of(each), each["rule"], _lost(each), _place(loser), shown_time(loser["at_ms"]),
                f"{WHOLE_KEY_RULES.get(each['rule']) or _shown(winner['value'])} in {_place(winner)}",
            )
        )  # fmt: skip
    echo_table(output, found, rows)


@conflicts.command("show")
@click.argument("name", metavar="ID")
@node_option
def show_conflict(name: str, address: str) -> None:
    """Show one conflict in full, as JSON."""
    echo_json(call_node(address, "GET", f"/v1/conflicts/{quote(name, safe='')}"))


@conflicts.command()
@_filters
@node_option
def export(address: str, **filters: Any) -> None:
    """Print conflicts with full values, as JSON lines."""
    for each in _find(address, **filters):
        click.echo(json.dumps(call_node(address, "GET", f"/v1/conflicts/{each['id']}")))


@conflicts.command()
@click.argument("names", nargs=-1, metavar="[ID ...]")
@expelled_options
@node_option
def restore(
    names: tuple[str, ...], expelled: tuple[Path, ...], into: tuple[Path, ...], incomplete: bool, address: str
) -> None:
    """Restore a losing value in all regions.

    It is written again, as an ordinary write, with its own TTL or else that of the key.

    With --expelled and --into instead of an ID, writes what `conflicts list` shows with these options. The writes
    replicate when the node starts. Later writes win over older ones, and deletes are not undone. Use --incomplete only
    if no other node has the missing updates: replayed as new writes, they would win over later ones.
    """
    if expelled or into or incomplete:
        refuse_options("--expelled", "names", "address")
        recover(expelled, into, "text", replay=True, incomplete=incomplete)
        return
    if not names:
        raise click.UsageError("give an ID from `everwrite conflicts list`, or --expelled")
    several = [call_node(address, "GET", f"/v1/conflicts/{quote(name, safe='')}") for name in names]
    # A set or a map may be there in several parts, of which the newest has to come first: it stays.
    several.sort(key=lambda found: "" if found["type"] == "string" else found["id"], reverse=True)
    # A value in a JSON document is overwritten, as is a key by a void write, so there the newest comes last.
    overwriting = sorted(filter(_overwrites, several), key=lambda found: found["id"])
    for found in [*(found for found in several if not _overwrites(found)), *overwriting]:
        value = found["loser"]["value"]
        if not call_node(address, "POST", f"/v1/conflicts/{found['id']}/restore")["restored"]:
            result = f"is left as it is: the value of {found['id']} has expired"
        elif _is_json_path(found):
            result = f"has {_shown(value)} again"
        elif found["type"] != "string":
            result = f"is a {found['type']}"
        else:
            result = f"is {'deleted' if value is None else _shown(value)}"
        echo_line(f"{_key_of(found)} {result}")


def _key_of(conflict: Any) -> str:
    number = conflict.get("database")
    return _shown(conflict.get("name", conflict["key"])) + f" in database {number}" * bool(number)


def _overwrites(conflict: Any) -> bool:
    return _is_json_path(conflict) or conflict["rule"] in VOID_RULES


def _is_json_path(conflict: Any) -> bool:
    """Whether two writes of the same path in a document have conflicted."""
    return (conflict["type"], conflict["rule"]) == ("json", "lww")


@conflicts.command()
@click.option("--bucket", "prefix", required=True, help="The bucket's key prefix.")
@click.option("--policy", required=True, metavar="lww|siblings|custom:MODULE:FUNCTION", help="The policy to try.")
@click.option("--apply", "applies", is_flag=True, help="Also set the policy for the bucket.")
@_limit_option(default=1000)
@node_option
@output_option
def replay(prefix: str, policy: str, applies: bool, limit: int, address: str, output: str) -> None:
    """Replay a bucket's conflicts under another policy."""
    name, _, resolver = policy.partition(":")
    try:
        name = parse_choice(name, ("lww", "siblings", "custom"))
    except ValueError:
        name = ""
    if not name or (name == "custom") != bool(resolver):
        raise click.BadParameter("must be lww, siblings or custom:MODULE:FUNCTION", param_hint="--policy")
    rows = [("key", "shows", "would show")]
    for each in _find(address, prefix=prefix, rule="lww", limit=limit):
        whole = call_node(address, "GET", f"/v1/conflicts/{each['id']}")
        rows.append((_key_of(whole), _shown(whole["winner"]["value"]), _otherwise(whole, name, resolver)))
    if output == "json":
        echo_json([dict(zip(rows[0], row, strict=True)) for row in rows[1:]])
    else:
        differ = sum(row[1] != row[2] for row in rows[1:])
        click.echo(columns([rows[0], *(row for row in rows[1:] if row[1] != row[2])]))
        echo_line(f"{differ} of {plural(len(rows) - 1, 'conflict')} would have been resolved differently")
    if applies:
        call_node(address, "POST", "/v1/buckets", {"prefix": prefix, "policy": name, "resolver": resolver})
        echo_line(f"{prefix} has the policy {name} now", err=output == "json")


def _otherwise(conflict: Any, policy: str, resolver: str) -> str:
    """What a key would have shown."""
    writes = [each for each in (conflict["loser"], conflict["winner"]) if each["value"] is not None]
    if conflict["type"] != "string":
        return _shown(conflict["winner"]["value"])  # policies apply to strings only
    if policy == "lww" or len(writes) < 2:
        return _shown(conflict["winner"]["value"]) if policy == "lww" or not writes else _shown(writes[0]["value"])
    if policy == "siblings":
        return " and ".join(_shown(each["value"]) for each in writes)
    from everwrite.server.services.conflicts.resolver_worker import Question, Sibling, resolve

    siblings = [
        Sibling(
            _bytes(each["value"]), each["region"], each["node"], each["at_ms"], int(each["origin"], 16),
            int(each["timestamp"]),
        )
        for each in writes
    ]  # fmt: skip
    answer = resolve(Question(resolver, siblings))
    return f"no value ({answer.reason})" if answer.value is None else _shown_bytes(answer.value)


# ---- one key ----


@click.command()
@click.argument("key")
@click.option("--database", type=click.IntRange(0, 15), default=0, show_default=True, help="The Redis database.")
@node_option
@click.option(
    "--output", type=click.Choice(["text", "json"], case_sensitive=False),
    help="Output format.  [default: text on a terminal, otherwise json]",
)  # fmt: skip
def why(key: str, database: int, address: str, output: str | None) -> None:
    """Explain a key's rules and its value.

    Shows where the key is stored, who writes it, how it merges and which settings say so; then its last write, and the
    regions that lack it.
    """
    as_text = output == "text" if output else sys.stdout.isatty()
    try:
        found = call_node(address, "GET", f"/v1/keys/{quote(key, safe='')}/why?database={database}")
    except ServerError as error:
        if as_text and error.code == "residency":
            query = urlencode({"key": key, "database": database})
            for line in call_node(address, "GET", f"/v1/cluster/key?{query}")["rules"]:
                echo_line(line)
        raise
    echo_result("text" if as_text else "json", found, *_explanation(found))


def _explanation(found: Any) -> list[str]:
    def author(dot: Any) -> str:
        return f"in {dot.get('region') or dot['origin']} at {shown_time(dot['physical_ms'])}"

    kind = {"map": "hash", "sequence": "list", "multi": "siblings", "none": "no such key"}.get(
        found["type"], found["type"]
    )
    lines = [f"{_shown(found['key'])} in database {found.get('database', 0)}: {kind}", *found.get("rules", ())]
    lines.append(f"value: {found['rule']}")
    lines += [f"last write: {author(found['visible'])}"] if found["visible"] else []
    lines += [f"last write that lost a conflict: {author(dot)}" for dot in found["lost"]]
    for label, state in (("not replicated to", False), ("unknown in", None)):
        if regions := sorted(region for region, held in found["held_by"].items() if held is state):
            lines.append(f"{label}: {', '.join(regions)}")
    return lines


# ---- what is shown ----


def _bytes(shown: Any) -> bytes:
    """The bytes that `bodies.shown_bytes` has shown whole. Raises ConfigError when they weren't."""
    if (value := bytes_of(shown)) is None:
        raise ConfigError(f"a value of {shown.get('bytes')} bytes is too large to show in full")
    return value


def _shown(value: Any) -> str:
    if value is None:
        return "nothing"
    return f"{value['bytes']} bytes" if "bytes" in value else _shown_bytes(_bytes(value))


def _shown_bytes(value: bytes) -> str:
    text = escape(value)
    return text if len(text) <= VALUE_SHOWN else f"{text[:VALUE_SHOWN]}..."


def _lost(conflict: Any) -> str:
    if conflict["value_left_out"]:
        return "a large value"
    has_value = conflict["type"] == "string" or conflict["loser"]["value"] is not None
    return _shown(conflict["loser"]["value"]) if has_value else f"a {conflict['type']}"


def _place(write: Any) -> str:
    return str(write["region"] or write["origin"])
