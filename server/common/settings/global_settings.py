"""The settings that are the same in all regions, by their paths: `buckets.cart:.policy`, `regions.apac.weight`.

A path is a section, in most of them a name, which may have dots in it, and a setting. `KINDS` has all there are. What
is set here wins over what a node's own configuration says of the same.
"""

import difflib
import json
import math
import tomllib
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from everwrite.bindings.siblings import POLICIES
from everwrite.crdt.database_keys import DATABASES, database_prefix
from everwrite.crdt.key_map import REGIONAL_PREFIXES_MAX
from everwrite.errors import ConfigError
from everwrite.server.common.placement.region_paths import Topology, normalize_topology
from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.settings.main_settings import MAIN_CLUSTER_SETTINGS, rank
from everwrite.server.common.settings.memory_settings import (
    EVICTION_POLICIES,
    NO_EVICTION,
    check_limits,
    normalize_limit,
)
from everwrite.server.common.settings.node_config import PREFIX_CHARACTERS_MAX, NodeConfig
from everwrite.server.common.settings.policies import Policy, check_policy
from everwrite.server.common.settings.priorities import LOW, NORMAL
from everwrite.server.common.settings.residency_settings import check_rules, normalize_regions, normalize_standby
from everwrite.server.common.settings.witness_settings import WITNESS_ALLOWED, WitnessAddress
from everwrite.util.choices import parse_choice, parse_switch
from everwrite.util.quantities import parse_duration

__all__ = [
    "KINDS",
    "NO_ADDRESS",
    "NO_POLICY",
    "Settings",
    "Value",
    "changed",
    "check",
    "differences",
    "failover_in",
    "flat",
    "is_internal",
    "is_setting",
    "nested",
    "parse_pairs",
    "read_file",
    "regional_in",
    "regional_prefixes",
    "switched_on",
    "taken",
    "topology_in",
]

# A bucket's, so that not even what a node's own configuration says holds.
NO_POLICY: Final = "none"
# A node's, which only the others of its region know.
NO_ADDRESS: Final = "unknown"
BYTES_MAX: Final = 32 << 10
MAX_AGE_MS_MAX: Final = 86_400_000
PRIORITIES: Final = {"low": LOW, "normal": NORMAL}

Value = str | float | bool
# By path; what isn't there is as each node's configuration says, or else as `KINDS` does.
Settings = Mapping[str, Value]


class _Kind(NamedTuple):
    """A setting: what may be given, in words, how that is taken, what holds without it, and what it does."""

    allowed: str
    take: Callable[[object], Value]
    default: str
    meaning: str


def _word(*words: str) -> Callable[[object], Value]:
    def take(given: object) -> Value:
        return parse_choice(given, words)

    return take


def _text(given: object) -> Value:
    if not isinstance(given, str) or not all(given.partition(":")):
        raise ValueError
    return given


def _of_node(given: object) -> Value:
    """Any text: the ring, or `check`, says what is wrong with it."""
    if not isinstance(given, str) or not given:
        raise ValueError
    return given


def _roles(given: object) -> Value:
    return "+".join(parse_choice(role, ("data", "api")) for role in str(given).split("+"))


def _share(given: object) -> Value:
    if isinstance(given, bool) or not isinstance(given, str | int | float):
        raise ValueError
    number = float(given)
    if not 0 <= number < math.inf:
        raise ValueError
    return number


def _max_age(given: object) -> Value:
    """In its shortest exact unit. A bare number is in seconds, as in Cache-Control."""
    text = str(given).strip()
    age_ms = parse_duration(f"{text}s" if text.replace(".", "").isdigit() else text, "ms")
    if not 0 <= age_ms <= MAX_AGE_MS_MAX:
        raise ValueError
    return f"{age_ms}ms" if age_ms % 1000 else f"{age_ms // 1000}s"


def _topology(given: object) -> Value:
    return normalize_topology(str(given))


def _switch(given: object) -> Value:
    return parse_switch(str(given))


_SIZE: Final = "a size such as 512mb, or 0"
_EVICTION: Final = f"one of {', '.join(EVICTION_POLICIES)}"
_LEVELS: Final = tuple(level.name for level in Level)
_REGIONS: Final = _Kind("REGION,OTHER ...", normalize_regions, "all", "the only regions that store these keys")
_STANDBY: Final = _Kind(
    "none, or HOME:REGION,OTHER ...;HOME:REGION ...", normalize_standby, "all",
    "with a regional scope, the regions that store a copy of each region's instance; unlisted regions have none",
)  # fmt: skip
_ELSEWHERE: Final = _Kind(
    "refuse or forward", _word("refuse", "forward"), "refuse", "what the regions outside `regions` do with a request"
)
_ORDERING: Final = _Kind(
    "home or local", _word("home", "local"), "that of the database, the cluster or the node",
    "where commands that need an order run: at their home, or in the client's region, where they can conflict",
)  # fmt: skip
KINDS: Final[Mapping[tuple[str, str], _Kind]] = {
    ("buckets", "policy"): _Kind(
        f"one of {', '.join(POLICIES)}, {NO_POLICY}", _word(*POLICIES, NO_POLICY), "the node's, or `lww`",
        "conflict policy; `none` inherits from the next shorter prefix",
    ),
    ("buckets", "resolver"): _Kind(
        "MODULE:FUNCTION", _text, "none", "conflict resolver of the policy `custom`"
    ),
    ("buckets", "consistency"): _Kind(
        f"one of {', '.join(_LEVELS)}", _word(*_LEVELS), "the node's `consistency`",
        "default consistency level",
    ),
    ("buckets", "priority"): _Kind(
        "low or normal", _word(*PRIORITIES), "normal",
        "low-priority requests are shed first under overload",
    ),
    ("buckets", "max_age"): _Kind(
        "a duration from 0 to 1d, such as 5s", _max_age, "0s",
        "maximum age of a cached reply to a read at the default level; 0: no caching",
    ),
    ("buckets", "scope"): _Kind(
        "global or regional", _word("global", "regional"), "global",
        "`regional`: each region has its own keys and channels with this prefix, in every database",
    ),
    ("buckets", "keeper"): _Kind(
        "a region", _of_node, "none",
        "the home of the existing keys when the prefix becomes regional; set it together with `scope`",
    ),
    ("buckets", "ordering"): _ORDERING,
    ("databases", "ordering"): _ORDERING,
    ("replication", "ordering"): _ORDERING._replace(default="the node's `ordering`"),
    ("buckets", "regions"): _REGIONS,
    ("buckets", "standby"): _STANDBY,
    ("buckets", "elsewhere"): _ELSEWHERE,
    ("databases", "regions"): _REGIONS,
    ("databases", "standby"): _STANDBY,
    ("databases", "elsewhere"): _ELSEWHERE,
    ("databases", "scope"): _Kind(
        "global or regional", _word("global", "regional"), "global",
        "`regional`: each region has its own keys in this Redis database; changes only while it is empty",
    ),
    ("databases", "home"): _Kind(
        "a region", _of_node, "none",
        "the region that executes all writes of this Redis database; a change moves its home",
    ),
    ("databases", "failover"): _Kind(
        "manual or automatic", _word("manual", "automatic"), "automatic where possible",
        "`automatic`: when the database's home fails, a majority of the regions elects another; needs three regions, "
        "or two and a witness",
    ),
    ("databases", "maxmemory"): _Kind(
        _SIZE, normalize_limit, "under `memory.maxmemory`", "limit on the live data of this Redis database; 0: none"
    ),
    ("databases", "maxmemory-policy"): _Kind(
        _EVICTION, _word(*EVICTION_POLICIES), NO_EVICTION, "which of its keys are evicted at that limit"
    ),
    ("memory", "maxmemory"): _Kind(
        _SIZE, normalize_limit, "0", "limit on the live data of all databases without a limit of their own; 0: none"
    ),
    ("memory", "maxmemory-policy"): _Kind(
        _EVICTION, _word(*EVICTION_POLICIES), NO_EVICTION, "which of their keys are evicted at that limit"
    ),
    ("instances", "generation"): _Kind("a number", _share, "read-only", "generation of the keys that clients use"),
    ("instances", "holder"): _Kind("a region", _of_node, "read-only", "the instance's home after a takeover"),
    ("instances", "alias"): _Kind("a number", _share, "read-only", "its database number in that region"),
    ("instances", "latest"): _Kind("a number", _share, "read-only", "generation that it was last copied to"),
    ("instances", "moving"): _Kind("on or off", _switch, "read-only", "whether it is being copied"),
    ("instances", "sealed_ms"): _Kind("a number", _share, "read-only", "time of the last takeover, hand-back or copy"),
    ("instances", "previous"): _Kind("a number", _share, "read-only", "generation that this move sealed"),
    ("instances", "copied"): _Kind("a version vector", _of_node, "read-only", "log positions at the end of its copy"),
    ("instances", "opened"): _Kind("a number", _share, "read-only", "database id that is being filled or deleted"),
    ("regions", "weight"): _Kind(
        "a number, 0 or more", _share, "the name server's `--weight`, or 1", "the region's share of clients; 0: none"
    ),
    ("replication", "topology"): _Kind(
        "mesh, hub: REGION, OTHER ... or hierarchical: REGION, OTHER ...; REGION, OTHER ...", _topology,
        "the node's `topology`", "replication paths between regions",
    ),
    ("replication", "witness"): _Kind(
        WITNESS_ALLOWED, WitnessAddress.normalize, "the node's `witness`", "the witness's region and peer address"
    ),
    ("features", "alerts"): _Kind("on or off", _switch, "on", "whether alerts are sent"),
    ("features", "resolvers"): _Kind(
        "on or off", _switch, "on", "whether resolvers run; if not, `custom` acts as `siblings`"
    ),
    ("features", "rings"): _Kind("on or off", _switch, "off", "whether the nodes and rings of all regions are listed"),
    ("nodes", "address"): _Kind("HOST:PORT", _of_node, "no such node", "the node's peer address"),
    ("nodes", "weight"): _Kind("a number above 0", _share, "1", "its share of the region's partitions"),
    ("nodes", "rack"): _Kind("a name", _of_node, "none", "its failure domain"),
    ("nodes", "roles"): _Kind("data, api or data+api", _roles, "data", "whether it stores data"),
    ("rings", "epoch"): _Kind("a number", _share, "read-only", "epoch of the ring that the node list is based on"),
    ("rings", "digest"): _Kind("a hash", _of_node, "read-only", "hash of that ring; `+` if the list has changed"),
    ("rings", "partitions"): _Kind("a number", _share, "read-only", "number of partitions"),
    ("rings", "replication_factor"): _Kind("a number", _share, "read-only", "replicas of each partition"),
}  # fmt: skip
# What each section has names of.
NAMED: Final = {
    "buckets": "PREFIX",
    "databases": "NUMBER",
    "instances": "NUMBER/REGION",
    "regions": "REGION",
    "nodes": "REGION/NODE",
    "rings": "REGION",
}


def paths() -> list[str]:
    """All there are, with a word in place of names."""
    return [".".join(filter(None, (section, NAMED.get(section), name))) for section, name in KINDS]


def is_internal(path: str) -> bool:
    """Whether only the cluster itself writes a setting. Raises ConfigError if there is no such setting."""
    return _kind_of(path).default == "read-only"


def is_setting(path: str) -> bool:
    """Whether this release has a setting."""
    try:
        _kind_of(path)
    except ConfigError:
        return False
    return True


def _is_retired(path: str) -> bool:
    """Whether a stored setting is one of an earlier release, which no longer has an effect."""
    return path.startswith("buckets.") and path.endswith(".sharing")


def _kind_of(path: str) -> _Kind:
    """Raises ConfigError when there is no such setting."""
    section, _, rest = path.partition(".")
    name, _, setting = rest.rpartition(".")
    kind = KINDS.get((section, setting))
    if kind is None or bool(name) != (section in NAMED) or len(name) > PREFIX_CHARACTERS_MAX:
        raise ConfigError(f"{path[:100]}: there is no such setting; {_advice(path[:100])}")
    first = 0 if setting.startswith(("maxmemory", "ordering")) else 1
    if section == "databases" and name not in map(str, range(first, DATABASES)):
        why = "there is no such database"
        if name == "0":
            why = "database 0 is always global, since HTTP serves it, and only its buckets can have a scope or home"
        raise ConfigError(f"{path[:100]}: {why}: choose one from {first} to {DATABASES - 1}")
    return kind


def _advice(path: str) -> str:
    """What the user may have meant by an unknown `path`."""
    first, _, rest = path.partition(".")
    name, _, last = rest.rpartition(".")
    word = (last or first).lower().replace("_", "-")
    known = {
        each.replace(NAMED[section], name) if name and section in NAMED else each: setting.replace("_", "-")
        for each, ((section, setting), kind) in zip(paths(), KINDS.items(), strict=True)
        if kind.default != "read-only"
    }
    if not rest and word not in known.values() and word.replace("-", "_") in NodeConfig.__struct_fields__:
        return f"{word.replace('-', '_')} is a node setting: put it in the cluster file or the node's, and restart"
    close = difflib.get_close_matches(word, set(known.values()), n=1, cutoff=0.75)
    meant = sorted((each for each in known if known[each] in close and each != path), key=rank)
    if sections := difflib.get_close_matches(first, {each.partition(".")[0] for each in meant}, n=1, cutoff=0.75):
        meant = [each for each in meant if each.startswith(f"{sections[0]}.")]
    if meant:
        return f"did you mean {' or '.join(meant)}?"
    return f"the main ones are {', '.join(MAIN_CLUSTER_SETTINGS)}; docs/reference/settings.md lists all"


def taken(path: str, given: object) -> Value:
    """A setting as it is kept. Raises ConfigError when there is no such one, or it can't be that."""
    kind = _kind_of(path)
    try:
        return kind.take(given)
    except ValueError, KeyError, TypeError:
        raise ConfigError(f"{path} = {str(given)[:100]!r}: must be {kind.allowed}") from None


def parse_pairs(pairs: Iterable[str]) -> dict[str, Value | None]:
    """What `path=value` says, each once; without a value the setting is taken out. Raises ConfigError."""
    found: dict[str, Value | None] = {}
    for pair in pairs:
        # A prefix may have the sign in it, a value can't.
        path, sign, text = pair.rpartition("=")
        if not sign:
            raise ConfigError(f"{pair[:100]!r}: must be like PATH=VALUE, as regions.eu-west.weight=0.5")
        if path in found:
            raise ConfigError(f"{path} is given twice: leave one out")
        _kind_of(path)
        found[path] = taken(path, text) if text else None
    return found


def read_file(path: Path) -> Any:
    """What a TOML or JSON file holds. Raises ConfigError that says where it can't be read."""
    try:
        text = path.read_text(encoding="utf-8-sig")
        return json.loads(text) if path.suffix == ".json" else tomllib.loads(text)
    except OSError as error:
        raise ConfigError(f"{path} can't be read: {error.strerror or error}") from None
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"{path} is no {'JSON' if path.suffix == '.json' else 'TOML'}: {error}") from None


def flat(content: object) -> dict[str, Value]:
    """The settings in tables within each other, as a file has them. Raises ConfigError for anything else."""
    found: dict[str, Value] = {}

    def take(table: object, path: str, depth: int) -> None:
        if not isinstance(table, dict):
            raise ConfigError(f"{path or 'the whole'}: must be a table, as {'.'.join(['buckets', 'cart:'][:depth])}")
        for name, item in table.items():
            below = f"{path}.{name}" if path else str(name)
            section = below.partition(".")[0]
            if depth < 1 + (section in NAMED):
                take(item, below, depth + 1)
            else:
                found[below] = taken(below, item)

    take(content, "", 0)
    return found


def nested(settings: Settings) -> dict[str, Any]:
    """Settings as tables within each other: what `flat` takes."""
    tables: dict[str, Any] = {}
    for path, value in sorted(settings.items()):
        if _is_retired(path):
            continue
        section, _, rest = path.partition(".")
        name, _, setting = rest.rpartition(".")
        table = tables.setdefault(section, {})
        table = table.setdefault(name, {}) if name else table
        # A later release may have one below another, which no file can say.
        if isinstance(table, dict):
            table[setting] = value
    return tables


def changed(settings: Settings, changes: Mapping[str, Value | None]) -> dict[str, Value]:
    """Settings after some were given, or taken out (None)."""
    return {path: value for path, value in {**settings, **changes}.items() if value is not None}


def differences(before: Settings, after: Settings) -> list[tuple[str, Value | None, Value | None]]:
    """What differs, by path: what it was and what it is; None: it wasn't, or isn't, set."""
    return [
        (path, before.get(path), after.get(path))
        for path in sorted({*before, *after})
        if before.get(path) != after.get(path)
    ]


def check(settings: Settings, before: Settings, *, resolvers: Collection[str]) -> None:
    """Raise ConfigError unless the settings are well-formed, as far as they are new since `before`.

    `resolvers` are those that a node may run. The planner judges what depends on the cluster.
    """
    new = {path: value for path, value in settings.items() if path not in before or before[path] != value}
    for path, value in new.items():
        if not _is_retired(path) and taken(path, value) != value:
            raise ConfigError(f"{path} = {value!r}: must be {_kind_of(path).allowed}")
    check_limits(settings)
    for number in range(1, DATABASES):
        if failover_in(settings, number) and f"databases.{number}.home" not in settings:
            raise ConfigError(
                f"databases.{number}.failover = automatic needs databases.{number}.home: set or remove both"
            )
    for number in regional_in(settings):
        for prefix in _buckets(settings):
            if prefix.startswith(database_prefix(number)):
                raise ConfigError(
                    f"databases.{number}.scope = regional conflicts with the bucket {prefix!r}, which names keys of "
                    "the global database: use the prefix as clients name it"
                )
    _check_prefix_scopes(settings)
    check_rules(settings)
    held = policies_in(before)
    for prefix, policy in policies_in(settings).items():
        if policy != held.get(prefix):
            check_policy(prefix, policy, resolvers)
    if (size := len(msgspec.msgpack.encode(settings))) > BYTES_MAX:
        raise ConfigError(f"the settings have {size} bytes in total, and the limit is {BYTES_MAX}: remove some")


def _check_prefix_scopes(settings: Settings) -> None:
    keepers = regional_prefixes(settings)
    if len(keepers) > REGIONAL_PREFIXES_MAX:
        raise ConfigError(f"{len(keepers)} prefixes are regional, and the limit is {REGIONAL_PREFIXES_MAX}")
    for prefix, bucket in _buckets(settings).items():
        path = f"buckets.{prefix.decode()}"
        if "keeper" in bucket and prefix not in keepers:
            raise ConfigError(f"{path}.keeper needs {path}.scope = regional: set or remove both")
        for outer in keepers if "scope" in bucket else ():
            if prefix != outer and prefix.startswith(outer):
                raise ConfigError(
                    f"{path}.scope conflicts with buckets.{outer.decode()}.scope = regional, which covers its keys: "
                    "remove one of them"
                )
    for prefix in keepers:
        if prefix.startswith(b"\0"):
            path = f"buckets.{prefix.decode()}"
            raise ConfigError(f"{path!r}: a regional prefix cannot begin with a zero byte, which marks stored keys")


def policies_in(settings: Settings) -> dict[bytes, Policy]:
    """The policies of buckets, by prefix; those with a resolver alone among them, which `check` refuses."""
    return {
        prefix: Policy(str(bucket.get("policy", "")).replace(NO_POLICY, ""), str(bucket.get("resolver", "")))
        for prefix, bucket in _buckets(settings).items()
        if bucket.keys() & {"policy", "resolver"}
    }


def levels_in(settings: Settings) -> dict[bytes, Level]:
    """The consistency levels of buckets, by prefix."""
    named = {prefix: bucket.get("consistency") for prefix, bucket in _buckets(settings).items()}
    return {prefix: Level[str(name)] for prefix, name in named.items() if name in _LEVELS}


def priorities_in(settings: Settings) -> dict[bytes, int]:
    """The priorities of buckets, by prefix."""
    named = {prefix: bucket.get("priority") for prefix, bucket in _buckets(settings).items()}
    return {prefix: PRIORITIES[str(name)] for prefix, name in named.items() if name in PRIORITIES}


def max_ages_in(settings: Settings) -> dict[bytes, int]:
    """The ages that buckets allow for cached reads, in milliseconds, by prefix."""
    named = {prefix: bucket.get("max_age") for prefix, bucket in _buckets(settings).items()}
    return {prefix: parse_duration(age, "ms") for prefix, age in named.items() if isinstance(age, str)}


def _buckets(settings: Settings) -> dict[bytes, dict[str, Value]]:
    """The settings of buckets, by prefix; a later release's may be among them, which this one doesn't know."""
    found: dict[bytes, dict[str, Value]] = {}
    for path, value in settings.items():
        section, _, rest = path.partition(".")
        prefix, _, setting = rest.rpartition(".")
        if section == "buckets" and prefix:
            found.setdefault(prefix.encode(), {})[setting] = value
    return found


def failover_in(settings: Settings, number: int) -> bool | None:
    """Whether the failover of a database's home is set to automatic; None if it is not set."""
    return None if (value := settings.get(f"databases.{number}.failover")) is None else value == "automatic"


def regional_in(settings: Settings) -> list[int]:
    """The numbers of the regional databases, ascending."""
    return [number for number in range(1, DATABASES) if settings.get(f"databases.{number}.scope") == "regional"]


def regional_prefixes(settings: Settings) -> dict[bytes, str]:
    """The regional prefixes, each with its keeper or an empty string."""
    buckets = sorted(_buckets(settings).items())
    return {prefix: str(bucket.get("keeper", "")) for prefix, bucket in buckets if bucket.get("scope") == "regional"}


def topology_in(settings: Settings) -> Topology | None:
    """By way of which regions changes get to others; None: as each node's configuration says."""
    text = settings.get("replication.topology")
    return None if text is None else Topology.parse(str(text))


def switched_on(settings: Settings, feature: str) -> bool:
    """Whether a feature is."""
    return settings.get(f"features.{feature}", True) is not False
