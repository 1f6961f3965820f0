"""Compares what a source uses with what Everwrite offers."""

import re
import shlex
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any, Final, Literal, NamedTuple

from everwrite.errors import ConfigError
from everwrite.server.commands.auth.rules import RuleError, User, apply_rules
from everwrite.server.commands.handlers.command_table import BY_NAME, MODULES
from everwrite.server.commands.handlers.merges import Order
from everwrite.server.common.settings.presets.catalog import select
from everwrite.server.common.settings.presets.suggestions import Sample, Suggestion, is_typable
from everwrite.server.common.settings.pubsub_settings import normalize_keyspace_events
from everwrite.server.services.backup.index_copies import Described, IndexName, IndexRefused, definition_of
from everwrite.server.tools.assessment.census import Census
from everwrite.server.tools.assessment.usage import Usage
from everwrite.util.quantities import plural

__all__ = [
    "Finding", "Prefix", "Trade", "of_commands", "of_indexes", "of_keys", "of_settings", "of_users", "other_prefixes",
    "trades",
]  # fmt: skip

CLIENTS_MAX: Final = 10_000
# Redis's replicas and Sentinels send these, and Everwrite replaces both.
_OWN_REPLICATION: Final = ("psync", "sync", "replconf", "replicaof", "slaveof")
_BUILT_IN_MODULES: Final = (*MODULES, "json", "searchlight")  # with their other names
# The shards of RediSearch send these to each other, and its primaries to their replicas.
_SEARCH_INTERNALS: Final = ("_ft.", "search.cluster", "ft._create", "ft._drop")
# The command table's texts are Markdown, for the reference.
_LINK: Final = re.compile(r"\[([^]]+)\]\(([^)]+)\)")
# By parameter: the node setting, Redis's default, and the highest value.
_NUMBERS: Final = {
    "timeout": ("idle_timeout_seconds", 0, (1 << 31) - 1),
    "lua-time-limit": ("busy_reply_threshold_ms", 5000, 10**9),
    "tracking-table-max-keys": ("tracking_table_max_keys", 1_000_000, 1 << 40),
}
_PUBSUB_LIMITS: Final = (
    ("pubsub_buffer_bytes", 32 << 20, 1 << 40),
    ("pubsub_soft_buffer_bytes", 8 << 20, 1 << 40),
    ("pubsub_soft_buffer_seconds", 60, 10**9),
)
_CONDITIONS: Final = {
    Order.HOME: "One round trip each",
    Order.CLAIM: "One round trip each, outside a transaction",
    Order.SCRIPT: "One round trip each, if the script writes",
    Order.ENCLOSED: "One round trip each, if it watches or reads a key that it writes, or has an ordered command",
}
_LOCKS: Final = "lock|mutex|lease|leader|semaphore"
# By type: the round trips, the setting that avoids them, and what that gives up.
_OWN_QUEUES: Final = ("scope=regional", "Each region has its own keys, which wait for a takeover if it is lost.")
_COSTS: Final = {
    "list": ("one for each pop or move; none for a push", *_OWN_QUEUES),
    "stream": ("one for each XADD, and each read of a group", *_OWN_QUEUES),
    "zset": ("one for each pop, ZREM or conditional ZADD", "ordering=local", "Two regions can take the same member."),
}
_LOCK_COST: Final = ("one to take a lock", "ordering=local", "Two regions can hold the same lock.")
_ADVICE: Final = {
    "seq|next|ids?|counter": "If INCR issues numbers, two regions can get the same one: give it a home.",
    "sess|session|login|token|auth": "If a delete must win over a concurrent write, set the policy delete-wins.",
    "stock|inventory|balance|credit|quota": "If plain decrements must not pass a bound, give it a home.",
}


class Finding(NamedTuple):
    """Something in use. `ordered`: it runs at the home, so clients of other regions wait for a round trip."""

    area: Literal["command", "data", "setting", "user"]
    status: Literal["missing", "differs", "ordered"]
    name: str
    text: str


class Trade(NamedTuple):
    """The `round_trips` that a library or prefix pays outside the home, and the `command` that avoids them."""

    name: str
    prefixes: list[str]
    round_trips: str
    command: str
    gives_up: str


class Prefix(NamedTuple):
    """A `KeyGroup` that no preset covers, with the number of its sampled `names`. Without `advice`, its types merge."""

    database: int | None
    pattern: str
    prefix: str
    names: int
    types: list[str]
    advice: str


def of_commands(usage: Usage) -> Iterator[Finding]:
    """The commands that were called, the most frequent first."""
    for name, calls in usage.calls.most_common():
        shown, row, counted = name.upper().replace("|", " "), BY_NAME.get(name), plural(calls, "call")
        if name in _OWN_REPLICATION or name.startswith(_SEARCH_INTERNALS):
            continue
        if row is None:
            yield Finding("command", "missing", shown, f"There is no such command ({counted}).")
        elif row.unsupported:
            yield Finding("command", "missing", shown, f"{row.summary} ({counted}).")
        else:
            if row.differs:
                yield Finding("command", "differs", shown, _LINK.sub(r"\1 (docs/reference/\2)", row.differs))
            if not (merge := row.merge):
                continue
            options = merge.other_class_text
            if merge.order is not Order.LOCAL:
                text = _CONDITIONS[merge.order] + f", except with {options}" * bool(options)
                yield Finding("command", "ordered", shown, f"{text} ({counted}).")
            elif options:
                yield Finding("command", "ordered", shown, f"One round trip only with {options} ({counted} in all).")
            elif row.name in ("incr", "incrby", "hincrby"):
                yield Finding("command", "differs", shown, merge.text)
    for module in usage.modules:
        if module not in _BUILT_IN_MODULES:
            yield Finding(
                "command",
                "missing",
                f"module {module}",
                "Modules cannot be loaded; JSON, search and Bloom filters are built in.",
            )


def of_indexes(indexes: Mapping[IndexName, Described]) -> Iterator[Finding]:
    """The search indexes that an import would leave out."""
    for index, described in indexes.items():
        try:
            definition_of(described.arguments)
        except IndexRefused as error:
            yield Finding("data", "missing", f"search index {index}", f"It would be left out: {error}.")


def of_keys(census: Census) -> Iterator[Finding]:
    """The keys that an import would leave out, and the types that behave differently."""
    for reason, (count, example) in census.skipped.items():
        text = f"{plural(round(count), 'key')} would be left out, such as {example}: {reason}."
        yield Finding("data", "missing", "keys", text)
    for name, title in census.sketches.items():
        yield Finding("data", "missing", title, f"The {name} would be left out.")
    values = (piece.entry.value for each in census.strata.values() for piece in each.pieces if piece.entry)
    if any(isinstance(value, bytes) and value.startswith(b"HYLL") for value in values):
        yield Finding("data", "differs", "HyperLogLog", "It is a type of its own: TYPE answers hyperloglog.")


def of_settings(usage: Usage, *, uses_tls: bool) -> tuple[list[Finding], dict[str, Any]]:
    """The parameters that matter, and the node settings that carry some of them over."""
    given, findings, settings = usage.parameters, list[Finding](), dict[str, Any]()

    def note(name: str, text: str, status: Literal["missing", "differs"] = "differs") -> None:
        findings.append(Finding("setting", status, f"{name} {given.get(name, '')}".strip(), text))

    def number(name: str) -> int:
        return int(text) if (text := given.get(name, "")).isdecimal() else 0

    limits = re.search(r"pubsub (\d+) (\d+) (\d+)", given.get("client-output-buffer-limit", ""))
    numbers = [(rule, number(name)) for name, rule in _NUMBERS.items() if name in given]
    numbers += zip(_PUBSUB_LIMITS, map(int, limits.groups()), strict=True) if limits else ()
    settings |= {setting: min(value, most) for (setting, default, most), value in numbers if value != default}
    if events := given.get("notify-keyspace-events"):
        try:
            settings["notify_keyspace_events"] = normalize_keyspace_events(events)
        except ValueError:
            note("notify-keyspace-events", "Only the classes KEAg$lshzxetdmn exist.", "missing")
    if usage.is_cluster:
        settings["redis_cluster"] = True
    policy = given.get("maxmemory-policy", "noeviction")
    if number("maxmemory") and policy == "noeviction":
        note("maxmemory", "Not carried over: data is on disk, and needs no limit.")
    elif number("maxmemory"):
        limit = f"memory.maxmemory={number('maxmemory') * usage.shards} memory.maxmemory-policy={policy}"
        note("maxmemory", f"It is a cluster setting: after the start, run `everwrite config set {limit}`.")
    if given.get("appendonly") == "no" or given.get("appendfsync", "always") != "always":
        name = "appendonly" if given.get("appendonly") == "no" else "appendfsync"
        note(name, "Each write waits for an fsync on a majority of nodes, unless `durability` is interval.")
    if given.get("save"):
        note("save", "No RDB files are written: add [backup] to the cluster file.")
    if number("min-slaves-to-write"):
        note("min-slaves-to-write", "The consistency level replaces it: a write needs a majority of the region.")
    if number("proto-max-bulk-len") not in (0, 512 << 20) and number("proto-max-bulk-len") > 64 << 20:
        note("proto-max-bulk-len", "A value has at most 64 MiB.", "missing")
    if usage.clients > CLIENTS_MAX * usage.shards:
        note("maxclients", f"A node accepts {CLIENTS_MAX:,} clients; spread the {usage.clients:,} over the nodes.")
    if given.get("unixsocket"):
        note("unixsocket", "Not carried over: set `redis_socket` for clients on a node's host.")
    if number("tls-port") and given.get("tls-auth-clients") == "yes":
        note("tls-auth-clients", "Not carried over: set `tls.ca` to require client certificates.")
    if not uses_tls:
        note("TLS", "Clients need rediss:// and the cluster's ca.pem, unless the file sets client_tls = false.")
    return findings, settings


def of_users(usage: Usage) -> Iterator[Finding]:
    """Each user, and the rules that cannot be copied. No password or hash is shown."""
    for line in usage.users:
        _, raw_name, *rules = line.split() or [b"", b""]
        name = raw_name.decode(errors="backslashreplace")
        if refused := [rule.decode(errors="backslashreplace") for rule in _unknown_rules(rules)]:
            yield Finding("user", "missing", name, f"These rules do not exist: {' '.join(refused)}")
        if name != "default":
            yield Finding("user", "differs", name, "An import copies no users: create it with `everwrite user set`.")
        elif b"on" in rules:
            text = "It has no password now, and will need one." if b"nopass" in rules else "It gets a new password."
            yield Finding("user", "differs", name, f"{text} `cluster init` writes that to the file `password`.")


def _unknown_rules(rules: list[bytes]) -> Iterator[bytes]:
    for word in rules:
        rule = word.removeprefix(b"(").removesuffix(b")")
        try:
            # Hashing a password takes long.
            apply_rules(User(b""), [] if rule[:1] in b"#>" else [rule])
        except RuleError:
            yield rule


def other_prefixes(sample: Sample, found: Suggestion) -> list[Prefix]:
    """The prefixes that no preset knows: first those with advice, and then by their number of names."""
    types = defaultdict[str, set[str]](set)
    for fact in sample.facts:
        name, _, kind = fact.decode(errors="backslashreplace").rpartition("\0")
        if " " not in kind:
            types[name].add(kind)
    prefixes = []
    for group in found.unknown:
        kinds = sorted({kind for name in group.names for kind in types.get(name, ())})
        advice = next((advice for words, advice in _ADVICE.items() if _has_word(group.pattern, words)), "")
        if group in found.captured:
            advice = "A preset would apply to these keys too: rename them if that is wrong."
        prefixes.append(Prefix(group.database, group.pattern, group.prefix, len(group.names), kinds, advice))
    return sorted(prefixes, key=lambda each: not each.advice)


def _has_word(prefix: str, words: str) -> bool:
    return re.search(rf"(?i)(?<![a-z])({words})s?(?![a-z])", prefix) is not None


def trades(found: Suggestion, prefixes: list[Prefix]) -> Iterator[Trade]:
    """What the recognised libraries pay, and what other prefixes may pay, judging by their names and types."""
    arguments = [each for each in found.arguments if _is_accepted(each)]
    for name, preset in select(arguments).items():
        command = shlex.join(["everwrite", "preset", "apply", *(a for a in arguments if a.partition("=")[0] == name)])
        yield Trade(name, [*dict.fromkeys(preset.prefixes)], preset.round_trips, command, preset.gives_up)
    for _, pattern, prefix, _, types, _ in prefixes:
        costs = [_LOCK_COST] if _has_word(pattern, _LOCKS) else [_COSTS[kind] for kind in types if kind in _COSTS]
        for round_trips, setting, gives_up in costs[:1]:
            command = shlex.join(["everwrite", "config", "set", f"buckets.{prefix}.{setting}"])
            can_be_named = prefix and is_typable(prefix) and "=" not in prefix
            yield Trade(pattern, [prefix] * bool(prefix), round_trips, command if can_be_named else "", gives_up)


def _is_accepted(argument: str) -> bool:
    """A preset's prefix comes from a key, so it may be anything."""
    try:
        select([argument])
    except ConfigError:
        return False
    return True
