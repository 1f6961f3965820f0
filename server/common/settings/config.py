"""A node's configuration: what can be set, where a value came from, and what is wrong with it.

A setting has one name, its key path in the TOML file (`redis_port`, `certs.ca`). Its flag is `--redis-port`,
`--certs-ca`; its environment variable `EVERWRITE_REDIS_PORT`, `EVERWRITE_CERTS_CA`. The first of these that
gives a value wins: flag, environment, file, default.

Reading configuration creates nothing and opens nothing but the files that it names.
"""

import difflib
import re
import shlex
import tomllib
import types
import typing
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec

from everwrite.errors import ConfigError
from everwrite.server.common.dns.setup import ZoneError, zone_of
from everwrite.server.common.placement import ring
from everwrite.server.common.placement.region_paths import Topology, normalize_topology
from everwrite.server.common.settings.environment import PASSWORD_VARIABLE
from everwrite.server.common.settings.node_config import (
    Bucket,
    Certs,
    Dns,
    Etcd,
    Kafka,
    NodeConfig,
    Peer,
    Tls,
    cluster_port,
)
from everwrite.server.common.settings.presets.catalog import select
from everwrite.server.common.settings.pubsub_settings import normalize_keyspace_events
from everwrite.server.common.settings.witness_settings import WitnessAddress
from everwrite.server.common.util.addresses import (
    ANY_HOST,
    DUAL_STACK,
    is_host,
    is_loopback,
    normalize_address,
    split_address,
)
from everwrite.server.common.util.urls import check_http_url
from everwrite.util.choices import parse_choice, parse_switch
from everwrite.util.quantities import unit_of

__all__ = [
    "PASSWORD_VARIABLE",
    "SETTINGS",
    "TABLES",
    "Bucket",
    "Certs",
    "Dns",
    "Etcd",
    "Loaded",
    "NodeConfig",
    "Peer",
    "Setting",
    "checked_config",
    "file_values",
    "load",
    "parse_toml",
    "read_text",
    "suggestion",
]

ENVIRONMENT_PREFIX = "EVERWRITE_"
FILE_BYTES_MAX = 1 << 20

# Variables of ours that are no settings: the file to read, and what the build and the tests listen to.
_NOT_SETTINGS = re.compile(r"EVERWRITE_(PASSWORD|PROFILE|CONFIG|CHECKED|CFLAGS|LDFLAGS|BUILD_.*|TEST_.*|BENCH_.*)")
# Kubernetes sets these for each service called everwrite or everwrite-*; refusing them would refuse to start there.
_KUBERNETES = re.compile(r"EVERWRITE_(\w+_)?(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT_\d+_(TCP|UDP|SCTP)(_\w+)?)")
# The value that Kubernetes gives to <SERVICE>_PORT. For a service called everwrite-http that is also a setting's name.
_SERVICE_LINK = re.compile(r"(tcp|udp|sctp)://\S+")

# The tables of settings that are there as a whole or not at all.
TABLES: dict[str, type[msgspec.Struct]] = {"certs": Certs, "dns": Dns, "etcd": Etcd, "kafka": Kafka, "tls": Tls}

_CLIENT_SCHEMES = {"redis": 7379, "everwrite": 7379}

# A flag gives one entry of a list, and is repeated.
_SINGULAR = {"peers": "peer", "buckets": "bucket"}


class Setting(msgspec.Struct, frozen=True):
    """One thing that can be set. `path` is its key in the file."""

    path: str
    hint: Any
    default: str
    allowed: str
    description: str

    @property
    def flag(self) -> str:
        """The flag of `everwrite serve`."""
        return "--" + _SINGULAR.get(self.path, self.path).replace(".", "-").replace("_", "-")

    @property
    def variable(self) -> str:
        """The environment variable."""
        return ENVIRONMENT_PREFIX + self.path.replace(".", "_").upper()


class Loaded(msgspec.Struct, frozen=True):
    """A checked configuration, where each setting's value came from, and warnings about ignored input."""

    config: NodeConfig
    origins: dict[str, str]
    warnings: tuple[str, ...] = ()


def load(
    file: Path | None = None, *, flags: Mapping[str, Any] | None = None, environment: Mapping[str, str] | None = None
) -> Loaded:
    """Merge flags, environment, file and defaults, and check the result.

    `flags` maps setting paths to values; values may be text, as typed. Relative paths in the file start at the
    file's folder, all others at the working directory.

    Raises `ConfigError` with one line for each thing that is wrong: where, which key, which value, what is allowed.
    """
    problems: list[str] = []
    warnings: list[str] = []
    values: dict[str, Any] = {}
    origins = {setting.path: "default" for setting in SETTINGS}
    if file is not None:
        for path, value in file_values(
            parse_toml(read_text(file), str(file)), str(file), file.parent, problems
        ).items():
            values[path], origins[path] = value, f"file {file}"
    for layer in (_from_environment(environment or {}, problems, warnings), _from_flags(flags or {}, problems)):
        for path, (value, origin) in layer.items():
            values[path], origins[path] = value, origin
    if problems:
        raise ConfigError("\n".join(problems))
    config = checked_config(values, origins, password=bool((environment or {}).get(PASSWORD_VARIABLE)))
    return Loaded(config, origins, tuple(warnings))


def checked_config(values: dict[str, Any], origins: Mapping[str, str], *, password: bool = False) -> NodeConfig:
    """The configuration with `values`, by path. Raises `ConfigError`, citing `origins`, if they contradict each other.

    `password`: the environment has one.
    """
    problems: list[str] = []
    origins = {**dict.fromkeys(_BY_PATH, "default"), **origins}
    config = _build(values, origins, problems)
    wrong = _contradictions(config, origins, password=password)
    problems.extend(f"{_place(origins[path], path)}: {text}" for path, text in wrong)
    if problems:
        raise ConfigError("\n".join(problems))
    return config


# ---- settings, from the structs ----


def _meta(hint: Any) -> tuple[Any, list[msgspec.Meta]]:
    """The bare type of an annotation, and its metadata, the outermost last."""
    metas: list[msgspec.Meta] = []
    while typing.get_origin(hint) is Annotated:
        metas[:0] = [m for m in hint.__metadata__ if isinstance(m, msgspec.Meta)]
        hint = hint.__origin__
    return hint, metas


def _allowed(hint: Any) -> str:
    bare, metas = _meta(hint)
    for meta in reversed(metas):
        if meta.extra and "allowed" in meta.extra:
            return str(meta.extra["allowed"])
    if typing.get_origin(bare) is Literal:
        return "one of " + ", ".join(typing.get_args(bare))
    if bare is bool:
        return "true or false"
    if bare is int or bare is float:
        least = max((m.ge for m in metas if m.ge is not None), default=None)
        most = min((m.le for m in metas if m.le is not None), default=None)
        return f"a {'whole ' if bare is int else ''}number from {least} to {most}"
    if bare is Path:
        return "a path"
    return _allowed(next(arg for arg in typing.get_args(bare) if arg is not types.NoneType))


def _struct_of(hint: Any) -> type[msgspec.Struct] | None:
    """The struct that a setting is a table of, if it is one (`Certs | None`)."""
    bare, _ = _meta(hint)
    for arg in (bare, *typing.get_args(bare)):
        if isinstance(arg, type) and issubclass(arg, msgspec.Struct):
            return arg
    return None


def _settings(struct: type[msgspec.Struct], prefix: str = "") -> Iterator[Setting]:
    hints = typing.get_type_hints(struct, include_extras=True)
    for field in msgspec.structs.fields(struct):
        hint = hints[field.name]
        bare, metas = _meta(hint)
        table = _struct_of(hint)
        if table is not None and typing.get_origin(bare) is not tuple:
            yield from _settings(table, f"{prefix}{field.name}.")
            continue
        extra = {key: text for meta in metas for key, text in (meta.extra or {}).items()}
        default = extra.get("default", "" if field.required else _text(field.default))
        description = next(m.description for m in reversed(metas) if m.description)
        yield Setting(prefix + field.name, hint, default, _allowed(hint), description)


def _text(value: Any) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, tuple):
        return ",".join(value)
    return "" if value is None else str(value)


SETTINGS: tuple[Setting, ...] = tuple(_settings(NodeConfig))
_BY_PATH = {setting.path: setting for setting in SETTINGS}


# ---- the layers ----


def _shown(value: Any) -> str:
    # A wrong value may be anything a file can hold: shorten it, so that the message stays one readable line.
    if isinstance(value, str):
        text = '"' + repr(value)[1:-1] + '"'
    else:
        text = _text(value) if isinstance(value, bool) else repr(value)
    text = re.sub(r"://.*@", "://***@", text)  # credentials in a URL
    return text if len(text) <= 80 else text[:60] + "..." + text[-15:]


def suggestion(word: str, known: list[str]) -> str:
    """The end of a message about an unknown `word`: the closest known one, and all of them."""
    close = difflib.get_close_matches(word, known, n=1, cutoff=0.6)
    listed = ", ".join(known)
    return f"did you mean {close[0]}? Known are: {listed}" if close else f"known are: {listed}"


def read_text(file: Path) -> str:
    """The text of a configuration file. Raises `ConfigError` if it is unreadable, too large or not UTF-8."""
    try:
        with file.open("rb") as stream:
            raw = stream.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise ConfigError(f"{file}: can't be read: {error.strerror or error}") from error
    if len(raw) > FILE_BYTES_MAX:
        raise ConfigError(f"{file}: is larger than {FILE_BYTES_MAX} bytes, the limit for a configuration file")
    try:
        return raw.decode()
    except UnicodeDecodeError as error:
        line = raw.count(b"\n", 0, error.start) + 1
        raise ConfigError(f"{file}: line {line}: is not UTF-8 text (byte {raw[error.start]:#04x})") from error


def parse_toml(text: str, file: str) -> dict[str, Any]:
    """Parse TOML. Raises `ConfigError` with the name `file` and the position of the fault."""
    try:
        return tomllib.loads(text.removeprefix("\ufeff"))
    except tomllib.TOMLDecodeError as error:
        lines = text.rstrip().count("\n") + 1
        is_at_end = error.pos >= len(error.doc)
        where = f"line {lines}, at the end" if is_at_end else f"line {error.lineno}, column {error.colno}"
        raise ConfigError(f"{file}: {where}: not valid TOML: {error.msg}") from error
    except RecursionError as error:
        raise ConfigError(f"{file}: not valid TOML: nested too deeply") from error


def file_values(table: Mapping[str, Any], file: str, folder: Path, problems: list[str]) -> dict[str, Any]:
    """The settings in a parsed table, by path; relative paths start at `folder`. Faults are added to `problems`."""
    values: dict[str, Any] = {}

    def walk(struct: type[msgspec.Struct], part: Mapping[str, Any], prefix: str) -> None:
        hints = typing.get_type_hints(struct, include_extras=True)
        for key, value in part.items():
            path = prefix + key
            if key not in hints:
                problems.append(f"{file}: {path}: there is no such setting; {suggestion(key, list(hints))}")
                continue
            inner = _struct_of(hints[key])
            if inner is not None and path in _SINGULAR:
                tables = _tables(inner, path, value, file, problems)
                if tables is not None:
                    values[path] = tables
            elif inner is not None:
                if isinstance(value, dict):
                    walk(inner, value, path + ".")
                else:
                    problems.append(f"{file}: {path} = {_shown(value)}: must be {_allowed(hints[key])}")
            else:
                converted = _convert(path, value, file, problems)
                values[path] = folder / converted if isinstance(converted, Path) else converted

    walk(NodeConfig, table, "")
    return values


def _tables(
    struct: type[msgspec.Struct], path: str, value: Any, file: str, problems: list[str]
) -> tuple[msgspec.Struct, ...] | None:
    """The list of tables `[[path]]` of a file, each as a `struct`."""
    _, metas = _meta(_BY_PATH[path].hint)
    most = next((meta.max_length for meta in metas if meta.max_length is not None), None)
    listed = isinstance(value, list) and all(isinstance(item, dict) for item in value)
    if not listed or (most is not None and len(value) > most):
        problems.append(f"{file}: {path} = {_shown(value)}: must be {_BY_PATH[path].allowed}")
        return None
    hints = typing.get_type_hints(struct, include_extras=True)
    made: list[msgspec.Struct] = []
    for number, item in enumerate(value):
        found = len(problems)
        values: dict[str, Any] = {}
        for key, part in item.items():
            where = f"{path}[{number}].{key}"
            if key not in hints:
                problems.append(f"{file}: {where}: there is no such setting; {suggestion(key, list(hints))}")
            else:
                values[key] = _convert(where, part, file, problems, hint=hints[key])
        problems.extend(
            f"{file}: {path}[{number}]: lacks {field.name}, {_allowed(hints[field.name])}"
            for field in msgspec.structs.fields(struct)
            if field.required and field.name not in item
        )
        if len(problems) == found:
            made.append(struct(**values))
    return tuple(made)


def _from_environment(
    environment: Mapping[str, str], problems: list[str], warnings: list[str]
) -> dict[str, tuple[Any, str]]:
    values: dict[str, tuple[Any, str]] = {}
    variables = {setting.variable: setting for setting in SETTINGS}
    for variable, text in environment.items():
        setting = variables.get(variable)
        injected = variable.endswith("_PORT") and _SERVICE_LINK.fullmatch(text)
        if injected or not variable.startswith(ENVIRONMENT_PREFIX):
            continue
        if setting is not None:
            values[setting.path] = _convert_text(setting, text, variable, problems), variable
        elif _NOT_SETTINGS.fullmatch(variable) or _KUBERNETES.fullmatch(variable):
            continue
        elif variable.endswith("_PORT"):
            # Not an error: applications that share the environment use such a name to find the node.
            ports = ", ".join(name for name in variables if name.endswith("_PORT"))
            warnings.append(f"environment: {variable} = {_shown(text)} is ignored: the port settings are {ports}")
        else:
            problems.append(
                f"environment: {variable}: there is no such setting; {suggestion(variable, list(variables))}"
            )
    return values


def _from_flags(flags: Mapping[str, Any], problems: list[str]) -> dict[str, tuple[Any, str]]:
    values: dict[str, tuple[Any, str]] = {}
    for path, value in flags.items():
        setting = _BY_PATH[path]
        converted = (
            _convert_text(setting, value, setting.flag, problems)
            if isinstance(value, str)
            else _convert(path, value, setting.flag, problems)
        )
        values[path] = converted, setting.flag
    return values


def _convert_text(setting: Setting, text: str, origin: str, problems: list[str]) -> Any:
    if typing.get_origin(_meta(setting.hint)[0]) is not tuple:
        return _convert(setting.path, text, origin, problems, strict=False)
    if setting.path not in _SINGULAR:
        # The items of the name server's lists contain commas.
        parts = text.split() if setting.path.startswith("dns.") else [part.strip() for part in text.split(",")]
        numeric = setting.path == "pinned_databases"
        items = [int(part) if numeric and part.isdecimal() and len(part) < 10 else part for part in parts]
        return _convert(setting.path, items, origin, problems)
    entries: list[msgspec.Struct] = []
    for item in filter(None, (part.strip() for part in text.split(","))):
        try:
            entries.append(_peer_of(item) if setting.path == "peers" else _bucket_of(item))
        except ValueError:
            form = "PREFIX=LEVEL, PREFIX=@HOME, PREFIX=+POLICY or PREFIX=LEVEL@HOME+POLICY"
            if setting.path == "peers":
                form = "REGION=HOST:PORT or REGION/NODE=HOST:PORT"
            problems.append(
                f"{_place(origin, setting.path)} = {_shown(item)}: must be {form}, several separated by commas"
            )
    return tuple(entries)


def _peer_of(text: str) -> Peer:
    who, _, address = text.partition("=")
    region, slash, node = who.partition("/")
    split_address(address)
    return msgspec.convert({"region": region, "address": address} | ({"node": node} if slash else {}), Peer)


def _bucket_of(text: str) -> Bucket:
    prefix, _, settings = text.rpartition("=")
    settings, _, policy = settings.partition("+")
    level, _, home = settings.partition("@")
    resolver = policy if ":" in policy else ""
    given = {"consistency": level, "home": home, "policy": "custom" if resolver else policy, "resolver": resolver}
    if not any(given.values()):
        raise ValueError("nothing about the bucket")
    hints = typing.get_type_hints(Bucket)
    given = {name: _normalized(name, value, hints[name]) for name, value in given.items() if value}
    return msgspec.convert({"prefix": prefix} | given, Bucket)


def _convert(path: str, value: Any, origin: str, problems: list[str], *, hint: Any = None, strict: bool = True) -> Any:
    """`value` as the type of the setting; None, and a line in `problems`, when it can't be."""
    hint = hint or _BY_PATH[path].hint
    try:
        normalized = _normalized(path, value, hint, text_only=not strict)
        converted = msgspec.convert(normalized, hint, strict=strict, dec_hook=_decode_path)
        if path in ("host", "peer_host", "dns.host"):
            if not is_host(converted) and (converted != DUAL_STACK or path == "dns.host"):
                raise ValueError
        elif path.endswith(".address") or (path in ("peer_address", "agent_check") and converted):
            split_address(converted)
        elif path == "topology":
            converted = normalize_topology(converted)
        elif path == "witness":
            converted = WitnessAddress.normalize(converted)
        elif path == "notify_keyspace_events":
            converted = normalize_keyspace_events(converted)
        elif path in ("client_address", "redis_cluster_address", "sentinel_address") and converted:
            converted = normalize_address(converted, _CLIENT_SCHEMES)
        elif path.endswith("roles") and len(set(converted)) < len(converted):
            raise ValueError
    except ValueError:
        shown = "" if path == "alert_webhook" else f" = {_shown(value)}"  # its path is often a secret, too
        unit = unit_of(path)
        also = "" if unit is None else f", or {unit.example} that comes to such a number"
        problems.append(f"{_place(origin, path)}{shown}: must be {_allowed(hint)}{also}")
        return None
    return converted


def _normalized(path: str, value: Any, hint: Any, *, text_only: bool = False) -> Any:
    """`value` with units applied and choices in their own spelling. Raises ValueError.

    `text_only`: the source has no types of its own, so text may also stand for a boolean.
    """
    bare, _ = _meta(hint)
    origin, arguments = typing.get_origin(bare), typing.get_args(bare)
    if origin is tuple and isinstance(value, list):
        return [_normalized(path, item, arguments[0]) for item in value]
    if not isinstance(value, str):
        return value
    if origin in (typing.Union, types.UnionType):
        return _normalized(path, value, arguments[0], text_only=text_only)
    if origin is Literal:
        return parse_choice(value, arguments)
    if bare is bool and text_only:
        return parse_switch(value)
    if bare is int and (unit := unit_of(path)) is not None:
        try:
            return unit.parse(value)
        except ValueError:
            return value  # msgspec knows further spellings of numbers, such as 1e6
    return value.strip() if bare in (int, float) else value


def _decode_path(kind: type, value: Any) -> Path:
    if kind is Path and isinstance(value, str) and value and "\0" not in value:
        return Path(value)
    raise ValueError("not a path")


def _place(origin: str, path: str) -> str:
    """Where a reader finds the setting: file and key, variable, or flag."""
    if origin.startswith("--"):
        return f"command line: {origin}"
    if origin.startswith(ENVIRONMENT_PREFIX):
        return f"environment: {origin}"
    return f"{origin.removeprefix('file ')}: {path}"


# ---- the whole ----


def _build(values: dict[str, Any], origins: Mapping[str, str], problems: list[str]) -> NodeConfig:
    plain = {path: value for path, value in values.items() if "." not in path}
    for name, struct in TABLES.items():
        given = {path.partition(".")[2]: value for path, value in values.items() if path.startswith(f"{name}.")}
        missing = [field.name for field in msgspec.structs.fields(struct) if field.required and field.name not in given]
        if given and missing:
            path = f"{name}.{next(iter(given))}"
            lacking = " and ".join(f"{name}.{each}" for each in missing)
            problems.append(
                f"{_place(origins[path], path)}: needs {lacking} too: {_BY_PATH[f'{name}.{missing[0]}'].allowed}"
            )
        elif given:
            plain[name] = struct(**given)
    return NodeConfig(**plain)


def _contradictions(config: NodeConfig, origins: Mapping[str, str], *, password: bool) -> Iterator[tuple[str, str]]:
    """What is wrong with the settings together: (path, text). `password`: the environment has one."""
    is_protected = config.insecure_bind or config.password_file or password or "witness" in config.roles
    if not (is_loopback(config.host) or is_protected):
        text = (
            f'"{config.host}" can be reached from other machines, and there is no password: set password_file or '
            f"{PASSWORD_VARIABLE}, or use a loopback address (127.0.0.1, ::1, localhost), unless insecure_bind = true "
            "is set because a firewall or proxy protects the node"
        )
        yield "host", text
    try:
        select(config.presets)
    except ConfigError as error:
        yield "presets", str(error)
    ports: dict[int, str] = {}
    for path in (
        "redis_port",
        "http_port",
        "peer_port",
        "sentinel_port",
        *["redis_cluster_port"] * config.redis_cluster,
    ):
        port = cluster_port(config) if path == "redis_cluster_port" else getattr(config, path)
        if port and port in ports:
            other = ports[port]
            blamed, free = (other, path) if origins[path] == "default" else (path, other)
            yield blamed, f"{port} is also {free}: each listener needs a port of its own"
        ports.setdefault(port, path)
    if config.agent_check and (taken := ports.get(split_address(config.agent_check)[1])) is not None:
        yield "agent_check", f'"{config.agent_check}" has the port of {taken}: each listener needs a port of its own'
    try:
        shlex.split(config.alert_command)
    except ValueError as error:
        yield "alert_command", f"cannot be split into arguments: {str(error).lower()}"
    if config.alert_webhook:
        try:
            check_http_url(config.alert_webhook)
        except ValueError as error:
            yield "alert_webhook", str(error)
    if config.dns is not None:
        yield from _wrong_names(config.dns, {config.region, *(peer.region for peer in config.peers)}, ports)
    if config.etcd is not None:
        yield from _wrong_access(config.etcd)
    if config.kafka is not None:
        yield from _wrong_kafka(config, config.kafka)
    if config.tls is not None and config.tls.ca is None and config.tls.client_certificates is not None:
        yield "tls.client_certificates", "client certificates cannot be verified without tls.ca"
    if config.tls is not None and config.tls.ca is None and config.tls.client_user is not None:
        yield "tls.client_user", "client certificates cannot be verified without tls.ca"
    if config.tls is not None and config.tls.plain_port:
        if taken := ports.get(config.tls.plain_port):
            yield "tls.plain_port", f"{config.tls.plain_port} is also {taken}: each listener needs a port of its own"
        if config.client_handoff:
            yield "tls.plain_port", "client_handoff would send its clients to a TLS port: turn one of them off"
    if config.peers and config.certs is None:
        text = "peer connections require mutual TLS: set certs.ca, certs.cert and certs.key"
        yield "peers", text + " (`everwrite certs` makes them)"
    seen: set[tuple[str, str | None]] = set()
    for number, peer in enumerate(config.peers):
        who = peer.region + (f"/{peer.node}" if peer.node else "")
        if (peer.region, peer.node) in ((config.region, config.node), (config.region, None)):
            yield "peers", f"entry {number} ({who}) is this node itself: remove it"
        if (peer.region, peer.node) in seen:
            yield "peers", f"entry {number} ({who}) is a duplicate: list each peer once"
        seen.add((peer.region, peer.node))
    regions = {config.region, *(peer.region for peer in config.peers)}
    yield from _wrong_witness(config, regions)
    named = set(Topology.parse(config.topology).regions) - regions
    if named:
        yield "topology", f"names {', '.join(sorted(named))}, but neither this node nor a peer is in such a region"
    for bucket in config.buckets:
        if bucket.consistency is None and bucket.home is None and bucket.policy is None:
            yield "buckets", f"{_shown(bucket.prefix)} has no consistency, home or policy: it needs one of them"
        elif (bucket.policy == "custom") != (bucket.resolver is not None):
            yield "buckets", f"{_shown(bucket.prefix)}: the policy custom needs a resolver; other policies take none"
        elif bucket.home is not None and bucket.home not in regions:
            where = f"{_shown(bucket.prefix)} has its home in {bucket.home}"
            yield "buckets", f"{where}, but neither this node nor a peer is in such a region"
    if len({bucket.prefix for bucket in config.buckets}) < len(config.buckets):
        yield "buckets", "two have the same prefix: list each prefix once"
    if config.partitions & (config.partitions - 1):
        yield "partitions", f"{config.partitions} isn't a power of two: must be 16, 32, 64 and so on up to 4096"
    elif config.partitions * config.replication_factor > ring.ROWS_BYTES_MAX:
        most = ring.ROWS_BYTES_MAX // config.partitions
        yield "replication_factor", f"with {config.partitions} partitions it must be at most {most}"
    if config.join and not any(peer.region == config.region for peer in config.peers):
        yield "join", "needs peers in this region to bootstrap from"
    if config.join_cluster and not config.peers:
        yield "join_cluster", "needs peers, from which the node gets the cluster's settings"
    if config.auto_join and not config.join:
        yield "auto_join", "needs join = true"
    elif config.auto_join and not config.peer_address and (config.peer_host in ANY_HOST or not config.peer_port):
        yield "auto_join", "needs peer_address, where the other nodes reach this one"
    if config.data.exists() and not config.data.is_dir():
        yield "data", f'"{config.data}" is a file: must be a directory, or a path where one can be created'


def _wrong_witness(config: NodeConfig, regions: set[str]) -> Iterator[tuple[str, str]]:
    witness = WitnessAddress.parse(config.witness)
    if "witness" in config.roles:
        if len(config.roles) > 1:
            yield "roles", "a witness has no other role"
        if config.peers:
            yield "peers", "a witness has no peers, since the data nodes connect to it: remove them"
    elif witness is not None and witness.region in regions:
        yield "witness", f"{witness.region} is a data region: the witness needs a name of its own"
    if config.certs is None and (witness is not None or "witness" in config.roles):
        text = "a witness requires mutual TLS: set certs.ca, certs.cert and certs.key"
        yield "roles" if witness is None else "witness", text
    for number, peer in enumerate(config.peers):
        if "witness" in peer.roles:
            yield "peers", f'entry {number} is a witness: set witness = "{peer.region}@{peer.address}" instead'


def _wrong_access(etcd: Etcd) -> Iterator[tuple[str, str]]:
    for endpoint in etcd.endpoints:
        try:
            split_address(endpoint.partition("://")[2].rstrip("/"))
        except ValueError as error:
            yield "etcd.endpoints", f"{_shown(endpoint)}: what follows :// {error}"
    if (etcd.cert is None) != (etcd.key is None):
        yield "etcd.cert" if etcd.key is None else "etcd.key", "a certificate and its key go together: set both"
    if bool(etcd.user) != (etcd.password_file is not None):
        yield "etcd.user" if etcd.user else "etcd.password_file", "a user and a password file go together: set both"


def _wrong_kafka(config: NodeConfig, kafka: Kafka) -> Iterator[tuple[str, str]]:
    for broker in kafka.brokers.split(","):
        try:
            split_address(broker.strip())
        except ValueError as error:
            yield "kafka.brokers", f"{_shown(broker)}: {error}"
    if config.certs is None:
        yield "kafka.brokers", "replication through Kafka needs certificates: set certs.ca, certs.cert and certs.key"
    for number, peer in enumerate(config.peers):
        if peer.node is None and peer.region != config.region and peer.region in (kafka.regions or [peer.region]):
            yield "peers", f"entry {number} ({peer.region}) is reached through Kafka: it needs a node, for its topic"


def _wrong_names(dns: Dns, regions: set[str], ports: Mapping[int, str]) -> Iterator[tuple[str, str]]:
    if dns.port in ports and dns.port:
        yield "dns.port", f"{dns.port} is also {ports[dns.port]}: each listener needs a port of its own"
    try:
        zone = zone_of(**dns.zone_arguments())
    except ZoneError as error:
        yield f"dns.{error.part}", str(error)
        return
    if unknown := zone.regions.keys() - regions:
        text = f"names {', '.join(sorted(unknown))}, but neither this node nor a peer is in such a region"
        yield "dns.regions", text
