"""Regenerates the parts of the manual that come from the code: `python docs/reference.py`.

A page marks such a part with `<!-- generated: NAME -->` and `<!-- end -->`. `BLOCKS` maps each name to its generator.
"""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from unittest import mock

import click

from everwrite.server.commands.handlers.command_table import GROUP_OF, SUBCOMMANDS, TABLE
from everwrite.server.commands.handlers.merges import BELOW_ROOT, Merge, Order, Outcome
from everwrite.server.commands.handlers.rows import Row
from everwrite.server.common.settings import global_settings
from everwrite.server.common.settings.config import SETTINGS
from everwrite.server.common.settings.main_settings import MAIN_CLUSTER_SETTINGS, MAIN_NODE_SETTINGS
from everwrite.server.control.region_health import health
from everwrite.server.replication.protocol import protocol
from everwrite.server.services.inspection.lag_checks import CAUSES
from everwrite.server.services.inspection.problems import PROBLEMS
from everwrite.server.services.web.app import routes_of
from everwrite.server.services.web.metrics import FAMILIES
from everwrite.server.services.web.openapi import endpoints
from everwrite.server.tools.cmdline.cli import cli
from everwrite.server.tools.cmdline.support.login import login_options

BLOCK = re.compile(r"(<!-- generated: ([\w-]+) -->\n).*?(<!-- end -->)", re.DOTALL)
GROUP_TITLES = {
    "string": "Strings",
    "generic": "Keys and databases",
    "hash": "Hashes",
    "set": "Sets",
    "list": "Lists",
    "sorted-set": "Sorted sets",
    "geo": "Geospatial indexes",
    "bitmap": "Bitmaps",
    "hyperloglog": "HyperLogLog",
    "stream": "Streams",
    "json": "JSON",
    "bf": "Bloom filters",
    "blocking": "Blocking commands",
    "pubsub": "Pub/sub",
    "acl": "Access control",
    "cluster": "Redis Cluster",
    "everwrite": "Everwrite's own commands",
}
CLASSES = {
    Order.LOCAL: ("local", "It runs in the client's region."),
    Order.HOME: ("ordered", "It runs at the home."),
    Order.CLAIM: ("claim", "It is ordered outside a transaction."),
    Order.SCRIPT: ("script", "It is ordered unless its script only reads."),
    Order.ENCLOSED: ("enclosed", "The commands that it encloses decide."),
}
LOGIN_OPTIONS = click.command("login")(login_options(lambda: None)).params


def escape(text: str) -> str:
    """Escape what Markdown would take for HTML or emphasis, outside of code spans."""
    return re.sub(r"(`[^`]*`)|[<*]", lambda match: match[1] or f"\\{match[0]}", text)


def table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """A Markdown table."""
    lines = [columns, ["---"] * len(columns), *rows]
    return "".join("| " + " | ".join(escape(cell).replace("|", "\\|") for cell in cells) + " |\n" for cells in lines)


def outcome_name(outcome: Outcome) -> str:
    """The name of an outcome. The manual keeps the word "ordered" for the class."""
    return "one order" if outcome is Outcome.ORDERED else outcome.name.lower()


def class_cell(merge: Merge) -> str:
    """The class of a write, and the options that change it."""
    options = ", ".join(merge.other_class).replace(BELOW_ROOT, "a path below the root")
    other = Order.HOME if merge.order is Order.LOCAL else Order.LOCAL
    return CLASSES[merge.order][0] + f"; {options}: {CLASSES[other][0]}" * bool(options)


def merge_cell(merge: Merge, rules: list[str]) -> str:
    """The outcome of a command and of its options, each with the number of its rule."""
    options = [f"{', '.join(names.split())}: {merge_cell(rule, rules)}" for names, rule in merge.options]
    return "; ".join([f"{outcome_name(merge.outcome)} ({rules.index(merge.text) + 1})", *options])


def command_group(group: str, rows: list[Row]) -> str:
    """The table of one group of Redis commands, followed by its merge rules."""
    merges = [row.merge for row in rows if row.merge]
    rules = list(dict.fromkeys(rule.text for merge in merges for rule in (merge, *dict(merge.options).values())))
    columns = ["Command", "Summary", "Categories", *["Class", "Across regions"] * bool(rules)]
    lines = [
        [
            f"`{row.name.upper().replace('|', ' ')}`",
            f"{row.summary}. {row.differs}".strip(),
            " ".join(category[1:] for category in row.categories),
            class_cell(row.merge) if row.merge else "",
            merge_cell(row.merge, rules) if row.merge else "",
        ][: len(columns)]
        for row in sorted(rows, key=lambda row: row.name)
    ]
    listed = "".join(f"{number}. {rule}\n" for number, rule in enumerate(rules, 1))
    title = GROUP_TITLES.get(group, group.capitalize())
    return "\n".join(filter(None, (f"## {title}\n", table(columns, lines), listed)))


def redis_commands() -> str:
    """Every Redis command that a client may send, by group."""
    groups: dict[str, list[Row]] = {}
    for row in TABLE:
        only_contains = row.name in SUBCOMMANDS and not row.accepts(1)
        if not (only_contains or row.name.endswith("|help") or "internal" in row.flags):
            groups.setdefault(GROUP_OF[row], []).append(row)
    outcomes = table(
        ["Across regions", "If two regions run the command concurrently"],
        ([outcome_name(outcome), outcome.value] for outcome in Outcome),
    )
    classes = table(["Class", "Where the write runs"], CLASSES.values())
    return "\n".join([classes, outcomes, *(command_group(group, rows) for group, rows in groups.items())])


def main_settings() -> str:
    """The settings that most operators need."""
    node = {setting.path: setting for setting in SETTINGS}
    cluster = dict(zip(global_settings.paths(), global_settings.KINDS.values(), strict=True))
    rows = [
        *(
            [f"`{s.path}`", "node", s.default and f"`{s.default}`", s.description]
            for s in map(node.__getitem__, MAIN_NODE_SETTINGS)
        ),
        *([f"`{path}`", "cluster", cluster[path].default, cluster[path].meaning] for path in MAIN_CLUSTER_SETTINGS),
    ]
    return table(["Setting", "Of", "Default", "Meaning"], rows)


def node_settings() -> str:
    """The fields of `NodeConfig`."""
    return table(
        ["Setting", "Default", "Meaning", "Allowed"],
        ([f"`{s.path}`", f"`{s.default}`" if s.default else "", s.description, s.allowed] for s in SETTINGS),
    )


def cluster_settings() -> str:
    """The paths of the cluster configuration."""
    kinds = zip(global_settings.paths(), global_settings.KINDS.values(), strict=True)
    return table(
        ["Path", "Default", "Meaning", "Allowed"],
        ([f"`{path}`", kind.default, kind.meaning, kind.allowed] for path, kind in kinds),
    )


def metrics() -> str:
    """Every metric family, by name."""
    return table(
        ["Name", "Type", "Labels", "Meaning"],
        sorted([f"`{f.sample}`", f.kind, ", ".join(f"`{label}`" for label in f.labels), f.help] for f in FAMILIES),
    )


def placeholders(text: str) -> str:
    """A template with its fields in upper case."""
    return re.sub(r"\{(\w+)\}", lambda match: match[1].upper(), text)


def problems() -> str:
    """Every problem that the status reports."""
    return table(
        ["Problem", "When", "Next step", "`--ignore`", "`--wait`", "Alerts, after `Everwrite`"],
        (
            [
                f"`{each.name}`", each.when, placeholders(each.advice), each.check and f"`{each.check}`",
                "waits" * each.blocks, ", ".join(f"`{alert.name}`" for alert in each.alerts),
            ]
            for each in PROBLEMS
        ),
    )  # fmt: skip


def lag_causes() -> str:
    """The causes of replication lag that the status tells apart."""
    return table(["Cause", "Next step"], ([name, placeholders(advice)] for name, (_, advice) in CAUSES.items()))


def alert_rules() -> str:
    """The file of Prometheus rules."""
    lines = [
        "# Prometheus alert rules, which docs/reference.py generates from the problems of `everwrite status`.",
        '# Use one job per cluster, with a name that starts with "everwrite".',
        *("groups:", "  - name: everwrite", "    rules:"),
    ]
    for problem in PROBLEMS:
        for alert in problem.alerts:
            expression = alert.expression or f'everwrite_problem{{problem="{problem.name}"}} == 1'
            summary = alert.summary or f"{{{{ $labels.instance }}}} reports: {problem.when}."
            lines += [
                f"      - alert: Everwrite{alert.name}",
                f"        expr: '{expression}'",
                *[f"        for: {alert.duration}"] * bool(alert.duration),
                f"        labels: {{severity: {problem.severity}}}",
                "        annotations:",
                f"          summary: {json.dumps(summary)}",
                f'          description: "everwrite status gives the cause and the next step (problem {problem.name})"',
            ]
    return "\n".join(lines) + "\n"


def options_table(options: Iterable[click.Parameter], context: click.Context) -> str:
    """Options as `--help` describes them."""
    records = filter(None, (option.get_help_record(context) for option in options))
    return table(["Option", "Meaning"], ([f"`{flags}`", " ".join(text.split())] for flags, text in records))


def help_paragraphs(command: click.Command) -> Iterator[str]:
    """A command's description. Paragraphs that click prints verbatim become code blocks."""
    for paragraph in inspect.cleandoc(command.help or "").partition("\f")[0].split("\n\n"):
        if paragraph.startswith("\b\n"):
            yield f"```text\n{paragraph[2:]}\n```\n"
        else:
            yield escape(" ".join(paragraph.split())) + "\n"


def command_sections(context: click.Context) -> Iterator[str]:
    """The paragraphs about a command and its subcommands."""
    command = context.command
    if context.parent:
        yield f"{'###' if context.parent.parent else '##'} {context.command_path}\n"
        yield f"```text\n{' '.join([context.command_path, *command.collect_usage_pieces(context)])}\n```\n"
        yield from help_paragraphs(command)
        options = [each for each in command.get_params(context) if isinstance(each, click.Option)]
        flags = {option.opts[0] for option in options}
        shared = {"--help"}
        for common, note in (
            ({option.opts[0] for option in LOGIN_OPTIONS}, "Takes the [login options](#login-options).\n"),
            ({setting.flag for setting in SETTINGS}, "Takes a flag for each [node setting](settings.md).\n"),
        ):
            if common <= flags:
                shared |= common
                yield note
        if own := [option for option in options if shared.isdisjoint(option.opts)]:
            yield options_table(own, context)
    if isinstance(command, click.Group):
        for name in sorted(command.list_commands(context)):
            subcommand = command.get_command(context, name)
            if subcommand and not subcommand.hidden:
                yield from command_sections(click.Context(subcommand, parent=context, info_name=name))


def region_states() -> str:
    """The health state machine, as a diagram and a table."""
    steps = [
        [state.value, step.to.value, signal.value, f"{step.seconds:g} s"]
        for state, steps in health.TABLE.items()
        for signal, step in steps.items()
    ]
    arrows = "".join(f"    {before} --> {after}: {signal}\n" for before, after, signal, _ in steps)
    diagram = f"```mermaid\nstateDiagram-v2\n    [*] --> {health.State.HEALTHY.value}\n{arrows}```\n"
    return f"{diagram}\n{table(['From', 'To', 'When', 'For at least'], steps)}"


def session_states() -> str:
    """The state machine of a replication connection."""
    events: dict[tuple[str, str, str], list[str]] = {}
    for role, states in protocol.TRANSITIONS.items():
        for state, steps in states.items():
            for event, target in steps.items():
                events.setdefault((role.value, state.value, target.value), []).append(protocol.event_name(event))
    return table(["Role", "State", "Next state", "Events"], ([*step, ", ".join(on)] for step, on in events.items()))


def http_routes() -> str:
    """The table of a node's HTTP routes."""

    def names(words: Iterable[str]) -> str:
        return ", ".join(f"`{word}`" for word in words)

    rows = []
    for method, path, summary, right, spec in endpoints(routes_of(mock.MagicMock())):
        query = [each.name for each in spec.query if each.name not in ("consistency", "max_staleness")]
        body = {bytes: "bytes", object: "JSON"}.get(spec.body) or names(getattr(spec.body, "__struct_fields__", ()))
        rows.append([f"`{method} {path}`", summary, names(query), body, names([right] if right else [])])
    return table(["Route", "Purpose", "Query", "Body", "Right"], rows)


BLOCKS: dict[str, Callable[[], str]] = {
    "redis-commands": redis_commands,
    "main-settings": main_settings,
    "node-settings": node_settings,
    "cluster-settings": cluster_settings,
    "metrics": metrics,
    "problems": problems,
    "lag-causes": lag_causes,
    "http-routes": http_routes,
    "login-options": lambda: options_table(LOGIN_OPTIONS, click.Context(cli)),
    "command-line": lambda: "\n".join(command_sections(click.Context(cli, info_name="everwrite"))),
    "region-states": region_states,
    "session-states": session_states,
}


def outdated() -> dict[Path, str]:
    """The pages whose generated parts differ from the code, with their new text."""
    pages = {page: page.read_text(encoding="utf-8") for page in Path(__file__).parent.rglob("*.md")}
    texts = {
        page: BLOCK.sub(lambda match: f"{match[1]}\n{BLOCKS[match[2]]()}\n{match[3]}", old)
        for page, old in pages.items()
    }
    texts[Path(__file__).parent / "deploy" / "alerts.yml"] = alert_rules()
    return {path: new for path, new in texts.items() if new != path.read_text(encoding="utf-8")}


if __name__ == "__main__":
    for path, text in outdated().items():
        path.write_text(text, encoding="utf-8")
        print(path)
