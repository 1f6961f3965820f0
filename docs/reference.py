"""Regenerates the parts of the manual that come from the code: `python docs/reference.py`.

A page marks such a part with `<!-- generated: NAME -->` and `<!-- end -->`. `BLOCKS` maps each name to its generator.
"""

from __future__ import annotations

import inspect
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

import click

from everwrite.server.commands.handlers.command_table import GROUP_OF, SUBCOMMANDS, TABLE
from everwrite.server.commands.handlers.merges import Merge, Order, Outcome
from everwrite.server.commands.handlers.rows import Row
from everwrite.server.commands.types.folders import type_modules
from everwrite.server.common.settings import global_settings
from everwrite.server.common.settings.config import SETTINGS
from everwrite.server.common.settings.main_settings import MAIN_CLUSTER_SETTINGS, MAIN_NODE_SETTINGS
from everwrite.server.common.util.addresses import NAME_ALLOWED
from everwrite.server.control.region_health import health
from everwrite.server.replication.protocol import protocol
from everwrite.server.replication.protocol.wire.messages import Heartbeat
from everwrite.server.services.inspection.lag_checks import CAUSES
from everwrite.server.services.inspection.problems import PROBLEMS
from everwrite.server.services.web.metrics import FAMILIES
from everwrite.server.services.web.route_table import ROUTES
from everwrite.server.tools.cmdline.cli import cli
from everwrite.server.tools.cmdline.support.login import login_options
from everwrite.server.tools.deployment.monitoring import alert_rules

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
# Redis documents what these commands do, so their notes have only the differences.
DATA_GROUPS = {each.GROUP for each in type_modules("*rows.py")}
DATA_GROUPS |= {"blocking", "generic", "transactions", "scripting", "pubsub"}
# In the other groups, the commands and containers whose summaries say no more than Redis's documentation.
AS_IN_REDIS = {
    "auth", "echo", "hello", "quit", "reset", "select", "time", "command", "latency",
    "client|getname", "client|id", "client|info", "client|setinfo", "client|setname", "config|get", "config|resetstat",
    "acl|cat", "acl|deluser", "acl|dryrun", "acl|genpass", "acl|users", "acl|whoami", "readwrite", "cluster|keyslot",
    "cluster|myid", "cluster|myshardid", "cluster|shards", "cluster|slots", "sentinel|myid",
}  # fmt: skip
# An option that so many commands share is described at the top of the page.
COMMON_OPTION_USES = 6
# A text with fewer words than this is repeated, and not replaced by a reference to another command.
LINKED_WORDS_MIN = 12
COMMON = "the common options"
# From the help of the `--node` of commands that act on one node or region, which the page describes itself.
ONE_NODE_HELP = "or its name or region in the profile"
SETTING_COLUMNS = ("Default", "Meaning", "Allowed")
LOGIN_OPTIONS = click.command("login")(login_options(lambda: None)).params


def escape(text: str) -> str:
    """Escape what Markdown would take for HTML or emphasis, outside of code spans."""
    return re.sub(r"(`[^`]*`)|[<*]", lambda match: match[1] or f"\\{match[0]}", text)


def table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """A Markdown table."""
    lines = [columns, ["---"] * len(columns), *rows]
    return "".join("| " + " | ".join(escape(cell).replace("|", "\\|") for cell in cells) + " |\n" for cells in lines)


def merged_table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """A table in which the rows that differ only in their first cell are one."""
    names: dict[tuple[str, ...], list[str]] = {}
    for name, *rest in rows:
        names.setdefault(tuple(rest), []).append(name)
    return table(columns, ([", ".join(group), *rest] for rest, group in names.items()))


def outcome_name(outcome: Outcome) -> str:
    """The name of an outcome. The manual keeps the word "ordered" for the class."""
    return "one order" if outcome is Outcome.ORDERED else outcome.name.lower()


def class_cell(merge: Merge) -> str:
    """The class of a write, and the options that change it."""
    options = merge.other_class_text
    other = Order.HOME if merge.order is Order.LOCAL else Order.LOCAL
    return CLASSES[merge.order][0] + (f"; {options}: {CLASSES[other][0]}" if options else "")


def merge_cell(merge: Merge, rules: list[str]) -> str:
    """The outcome of a command and of its options, each with the number of its rule."""
    options = [f"{', '.join(names.split())}: {merge_cell(rule, rules)}" for names, rule in merge.options]
    return "; ".join([f"{outcome_name(merge.outcome)} ({rules.index(merge.text) + 1})", *options])


def command_note(group: str, row: Row) -> str:
    """What a reader who knows Redis has to learn about a command."""
    if group == "everwrite":
        return " ".join(filter(None, (f"{row.summary}.", row.differs, f"({' '.join(row.categories)})")))
    if row.name in AS_IN_REDIS or row.name.partition("|")[0] in AS_IN_REDIS:
        return row.differs
    if group in DATA_GROUPS and not row.unsupported and not row.name.startswith("memory|"):
        return row.differs
    return f"{row.summary}. {row.differs}".strip()


def command_group(group: str, rows: list[Row], rules: list[str], noted: dict[str, str]) -> str:
    """One group of Redis commands: a table of its writes, the other commands, and the notes.

    `noted` has the first command of each long note, and grows.
    """
    writes, others = [], []
    notes: dict[str, list[str]] = {}
    for row in sorted(rows, key=lambda row: row.name):
        name, note = f"`{row.name.upper().replace('|', ' ')}`", command_note(group, row)
        if row.merge:
            writes.append([name, class_cell(row.merge), merge_cell(row.merge, rules)])
        elif not note:
            others.append(name)
        if note:
            notes.setdefault(noted.get(note, note), []).append(name)
    noted |= {note: f"As for {names[0]}." for note, names in notes.items() if len(note.split()) >= LINKED_WORDS_MIN}
    parts = [f"## {GROUP_TITLES.get(group, group.capitalize())}\n"]
    if writes:
        parts.append(merged_table(["Writes", "Class", "Across regions"], writes))
    if others:
        parts.append(f"As in Redis: {', '.join(others)}.\n")
    if notes:
        parts.append("".join(f"- {', '.join(names)}: {escape(note)}\n" for note, names in notes.items()))
    return "\n".join(parts)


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
    merges = [row.merge for rows in groups.values() for row in rows if row.merge]
    rules = list(dict.fromkeys(rule.text for merge in merges for rule in (merge, *dict(merge.options).values())))
    listed = "".join(f"{number}. {rule}\n" for number, rule in enumerate(rules, 1))
    noted: dict[str, str] = {}
    tables = (command_group(group, rows, rules, noted) for group, rows in groups.items())
    return "\n".join([classes, outcomes, *tables, f"## Merge rules\n\n{listed}"])


def allowed_cell(allowed: str) -> str:
    """The values of a setting, without the words that make them part of an error message."""
    allowed = allowed.removeprefix("a whole number from ").removeprefix("one of ")
    return allowed.replace("strings like ", "").replace(NAME_ALLOWED, "a [label](#units-and-spelling)")


def setting_rows() -> tuple[dict[str, list[str]], dict[str, list[str]]]:
    """The rows of the node settings and of the cluster settings that an operator can change, by path."""
    node = {
        s.path: [f"`{s.path}`", s.default and f"`{s.default}`", s.description, allowed_cell(s.allowed)]
        for s in SETTINGS
    }
    cluster = {
        path: [f"`{path}`", kind.default, kind.meaning, allowed_cell(kind.allowed)]
        for path, kind in zip(global_settings.paths(), global_settings.KINDS.values(), strict=True)
        if kind.default != "read-only"
    }
    return node, cluster


def main_settings() -> str:
    """The settings that most operators need."""
    node, cluster = setting_rows()
    return "\n".join(
        [
            table(["Node setting", *SETTING_COLUMNS], (node[path] for path in MAIN_NODE_SETTINGS)),
            table(["Cluster setting", *SETTING_COLUMNS], (cluster[path] for path in MAIN_CLUSTER_SETTINGS)),
        ]
    )


def node_settings() -> str:
    """The other fields of `NodeConfig`."""
    rows = (row for path, row in setting_rows()[0].items() if path not in MAIN_NODE_SETTINGS)
    return table(["Setting", *SETTING_COLUMNS], rows)


def cluster_settings() -> str:
    """The other paths of the cluster configuration."""
    rows = (row for path, row in setting_rows()[1].items() if path not in MAIN_CLUSTER_SETTINGS)
    return merged_table(["Setting", *SETTING_COLUMNS], rows)


def metrics() -> str:
    """Every metric family with its labels, in a table for each type."""
    tables = []
    for kind in sorted({family.kind for family in FAMILIES}):
        rows = [
            [f"`{family.sample}{{{','.join(family.labels)}}}`".replace("{}", ""), family.help]
            for family in FAMILIES
            if family.kind == kind
        ]
        tables.append(f"## {kind.capitalize()}s\n\n{table(['Name and labels', 'Meaning'], sorted(rows))}")
    return "\n".join(tables)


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


def help_records(options: Iterable[click.Parameter], context: click.Context) -> list[tuple[str, str]]:
    """The flags and the text of each option, as `--help` prints them."""
    records = filter(None, (option.get_help_record(context) for option in options))
    return [(flags, " ".join(text.split())) for flags, text in records]


def options_list(records: Iterable[tuple[str, str]]) -> str:
    """A list of options."""
    return "".join(f"- `{flags.replace('INTEGER RANGE', 'N')}`: {escape(text)}\n" for flags, text in records)


def help_paragraphs(command: click.Command) -> Iterator[str]:
    """A command's description. Paragraphs that click prints verbatim become code blocks."""
    for paragraph in inspect.cleandoc(command.help or "").partition("\f")[0].split("\n\n"):
        if paragraph.startswith("\b\n"):
            yield f"```text\n{paragraph[2:]}\n```\n"
        else:
            yield escape(" ".join(paragraph.split())) + "\n"


def subcommands(context: click.Context) -> Iterator[click.Context]:
    """The visible commands below a group, depth first."""
    if isinstance(group := context.command, click.Group):
        for name in sorted(group.list_commands(context)):
            command = group.get_command(context, name)
            if command and not command.hidden:
                child = click.Context(command, parent=context, info_name=name)
                yield child
                yield from subcommands(child)


def own_options(context: click.Context) -> tuple[list[tuple[str, str]], list[str]]:
    """A command's options, and links to the sets of options that it takes whole."""
    options = [each for each in context.command.get_params(context) if isinstance(each, click.Option)]
    flags = {option.opts[0] for option in options}
    shared, links = {"--help"}, []
    for whole_set, link in (
        ({option.opts[0] for option in LOGIN_OPTIONS}, "[login](#login-options)"),
        ({setting.flag for setting in SETTINGS}, "a flag for each [node setting](settings.md)"),
    ):
        if whole_set <= flags:
            shared |= whole_set
            links.append(link)
    return help_records((option for option in options if shared.isdisjoint(option.opts)), context), links


def command_section(context: click.Context, described: dict[tuple[str, str], str]) -> Iterator[str]:
    """The paragraphs about one command. `described` links to the section of each option that has one, and grows."""
    command, path = context.command, context.command_path
    yield f"{'###' if context.parent and context.parent.parent else '##'} {path}\n"
    arguments = [piece for param in command.params for piece in param.get_usage_pieces(context)]
    if arguments:
        yield f"Arguments: `{' '.join(arguments)}`\n"
    yield from help_paragraphs(command)
    records, whole_sets = own_options(context)
    by_section: dict[str, list[tuple[str, str]]] = {COMMON: []}
    for record in records:
        by_section.setdefault(described.get(record, ""), []).append(record)
    phrases, own = [], by_section.pop("", [])
    for section, shared in by_section.items():
        names = [f"`{flags.split()[0]}`" for flags, _ in shared]
        if section == COMMON:
            phrases.append(", ".join([*names, *whole_sets]))
        elif sum(len(text.split()) for _, text in shared) >= LINKED_WORDS_MIN:
            phrases.append(f"{', '.join(names)} as in {section}")
        else:
            own += shared
    for record in own:
        described.setdefault(record, f"[{path.partition(' ')[2]}](#{path.replace(' ', '-')})")
    if any(phrases):
        yield f"Options: {'; '.join(filter(None, phrases))}.\n"
    if own:
        yield options_list(sorted(own, key=records.index))


def command_line() -> str:
    """The options that many commands share, and then every command."""
    contexts = list(subcommands(click.Context(cli, info_name="everwrite")))
    uses = Counter(record for context in contexts for record in own_options(context)[0])
    common: dict[str, str] = {}
    for (flags, text), count in uses.most_common():
        if count >= COMMON_OPTION_USES:
            common.setdefault(flags, text)  # only the commonest meaning of a flag
    described = dict.fromkeys(common.items(), COMMON)
    described[next(record for record in uses if ONE_NODE_HELP in record[1])] = "[Profiles](#profiles)"
    sections = (paragraph for context in contexts for paragraph in command_section(context, described))
    return "\n".join([options_list(sorted(common.items())), *sections])


def region_states() -> str:
    """The health state machine as a diagram, with the time for which each signal must last."""
    arrows = ""
    for state, steps in health.TABLE.items():
        for signal, step in steps.items():
            duration = f" ({step.seconds:g} s)" if step.seconds else ""
            arrows += f"    {state.value} --> {step.to.value}: {signal.value}{duration}\n"
    return f"```mermaid\nstateDiagram-v2\n    [*] --> {health.State.HEALTHY.value}\n{arrows}```\n"


def session_states() -> str:
    """The state machine of a replication connection, with a table for each role."""
    parts = []
    for role, states in protocol.TRANSITIONS.items():
        stays = [{event for event, target in steps.items() if target is state} for state, steps in states.items()]
        anytime = set.intersection(*(each for each in stays if Heartbeat in each))
        events: dict[tuple[str, str], list[str]] = {}
        for state, steps in states.items():
            for event, target in steps.items():
                name = "any time" if event in anytime and target is state else protocol.event_name(event)
                events.setdefault((state.value, target.value), []).append(name)
        rows = ([state, ", ".join(dict.fromkeys(on)), target] for (state, target), on in events.items())
        names = ", ".join(sorted(map(protocol.event_name, anytime)))
        parts += [
            merged_table([f"State of a {role.value}", "Events", "Next state"], rows),
            f"*Any time* stands for: {names}.\n",
        ]
    return "\n".join(parts)


def http_routes() -> str:
    """A node's HTTP routes. The Redis command of a data route says what it does, unless a note adds to that."""

    def names(words: Iterable[str]) -> str:
        return ", ".join(f"`{word}`" for word in words)

    data, notes, others = [], "", []
    for declared in ROUTES:
        method, path, summary, spec = declared.method, declared.path_format, declared.summary, declared.spec
        right = declared.right.partition(" ")[0]
        if summary.startswith("For backups:"):  # only `everwrite backup` calls these
            continue
        query = [f"?{each.name}" for each in spec.query if each.name not in ("consistency", "max_staleness")]
        body = {bytes: "bytes", object: "JSON"}.get(spec.body) or names(getattr(spec.body, "__struct_fields__", ()))
        route, inputs = f"`{method} {path}`", "; ".join(filter(None, (names(query), body)))
        if path.startswith("/v1/keys"):
            data.append([route, f"`{right}`", inputs])
            if re.search(r": |\. ", summary):
                notes += f"- {route}: {escape(summary)}\n"
        else:
            others.append([route, summary, inputs, names([right] if right else [])])
    return "\n".join(
        [
            table(["Data route", "Redis command and right", "Input"], data),
            notes,
            table(["Other route", "Purpose", "Input", "Right"], others),
        ]
    )


BLOCKS: dict[str, Callable[[], str]] = {
    "redis-commands": redis_commands,
    "main-settings": main_settings,
    "node-settings": node_settings,
    "cluster-settings": cluster_settings,
    "metrics": metrics,
    "problems": problems,
    "lag-causes": lag_causes,
    "http-routes": http_routes,
    "login-options": lambda: options_list(help_records(LOGIN_OPTIONS, click.Context(cli))),
    "command-line": command_line,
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
