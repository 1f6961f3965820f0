"""Checks of both servers before a transfer changes anything."""

from collections.abc import Iterable
from typing import Final

from everwrite.client.replies import ErrorReply
from everwrite.errors import AuthenticationError, ConfigError
from everwrite.server.tools.transfer.connection import Connection, Words, is_unknown_command, pack
from everwrite.server.tools.transfer.live_export.mirror_target import decode_position
from everwrite.server.tools.transfer.report import Report
from everwrite.server.tools.transfer.scanner import Scanner
from everwrite.server.tools.transfer.scope import export_checkpoint, own_slots, unused_key

__all__ = [
    "check_distinct",
    "check_mirror_target",
    "check_no_export",
    "check_no_import",
    "check_readable",
    "check_source",
    "check_writable",
    "known_stores",
]

# Each probe is a command with the name of its ACL rule. KEY stands for a key that does not exist.
_SCANNING: Final = ("scan 0 COUNT 1", "get KEY", "type KEY")
_FOLLOWING: Final = (
    # The second transaction only queues the probes, some of which would fail on a missing key.
    "multi", "exec", "multi",
    *_SCANNING, "info replication", "select 0", "pttl KEY", "lrange KEY 0 0", "smembers KEY", "zrange KEY 0 0",
    "hgetall KEY", "hpexpiretime KEY FIELDS 1 f", "xinfo|stream KEY", "xinfo|groups KEY", "xinfo|consumers KEY g",
    "xpending KEY g", "command|getkeys GET KEY", "function|list",
)  # fmt: skip
_WRITING: Final = (
    "del KEY", "set KEY v", "rpush KEY v", "sadd KEY v", "zadd KEY 0 v", "hset KEY f v", "pexpireat KEY 1",
    "hpexpireat KEY 1 FIELDS 1 f", "restore KEY 0 v", "xadd KEY 1 f v", "xdel KEY 1", "xtrim KEY MAXLEN 0",
    "xsetid KEY 1", "xclaim KEY g c 0 1", "xgroup|create KEY g 0", "xgroup|destroy KEY g",
    "xgroup|createconsumer KEY g c", "function|load v",
)  # fmt: skip
_MIRRORING: Final = (
    "watch KEY", "multi", "exec", "multi", *(each for each in _WRITING if not each.startswith(("restore", "function"))),
    "unlink KEY", "persist KEY", "hdel KEY f", "srem KEY v", "zrem KEY v", "lpush KEY v", "lset KEY 0 v",
    "ltrim KEY 0 0", "linsert KEY AFTER v v", "lindex KEY 0", "xack KEY g 1", "xgroup|setid KEY g 0",
    "xgroup|delconsumer KEY g c", "exists KEY", "pexpiretime KEY", "lrem KEY 1 v", "setrange KEY 0 v",
    "rename KEY KEY",
)  # fmt: skip
# Older servers have neither these commands nor the data that they read.
_NEWER: Final = ("hpexpire", "function", "xinfo", "xpending")


def check_source(source: Connection, report: Report, *, follow: bool) -> None:
    """Raise ConfigError for a server that holds no data or stale data, and warn of what an import would disturb."""
    server, replication = source.info(b"server"), source.info(b"replication")
    if "sentinel" in (server.get("redis_mode"), server.get("server_mode")):
        raise ConfigError(f"{source.endpoint} is a Sentinel: name the primary, which SENTINEL MASTERS shows")
    if replication.get("master_link_status") == "down":
        report.refuse(f"{source.endpoint} is a replica that has lost its primary, so its data may be stale")
    if follow and "min_slaves_good_slaves" in replication:
        report.warn("the importer counts toward the source's min-replicas-to-write, but cannot take over from it")


def check_distinct(source: Connection, target: Connection, *, writes: bool) -> None:
    """Raise ConfigError if writing to the target, or flushing it, would change the source."""
    server = source.info(b"server")
    run_id = server.get("run_id")
    if str(source.endpoint) == str(target.endpoint) or (run_id and run_id == target.info(b"server").get("run_id")):
        raise ConfigError("the source and the target are the same server")
    if writes and "everwrite_version" in server and known_stores(source) & known_stores(target):
        raise ConfigError(
            "the source and the target are nodes of the same cluster, so nothing was changed. If one is a separate "
            "cluster that was started from a copy of the other's data directory, export to a file and import that"
        )


def check_no_import(source: Scanner) -> None:
    """Raise ConfigError if an export's source has an unfinished import, which may name the target by any address."""
    if keys := source.checkpoints():
        raise ConfigError(
            f"an import into {source.connection.endpoint} is unfinished, and would replay this export's writes if it "
            f"follows the target: finish it, or delete the key {min(keys).decode(errors='replace')}"
        )


def check_no_export(source: Connection, target: Connection) -> None:
    """Raise ConfigError if an import's target is being exported to its source, which has database 0 selected."""
    if (slots := own_slots(source)) == frozenset():
        return
    [stored] = source.pipeline([(b"GET", name := export_checkpoint(slots))])
    if not isinstance(stored, bytes):
        return
    stores = known_stores(target)
    if not stores or stores.intersection(decode_position(stored, "source").stores):
        raise ConfigError(
            f"an export to {source.endpoint} is unfinished, and would send this import's writes back: finish it, or "
            f"stop it and delete the source's key {name.decode()}"
        )


def known_stores(node: Connection) -> set[str]:
    """The stores that a node has writes of. Two nodes of one cluster have some in common."""
    return set(node.info(b"everwrite").get("known_stores", "").split(",")) - {""}


def check_readable(scanner: Scanner, *, follow: bool = False) -> None:
    """Raise AuthenticationError, with the missing ACL rules, unless the user can scan the server, or `follow` it."""
    server = scanner.connection
    lacking = ("hpexpiretime",) * (not server.has_field_ttls) + ("function",) * (server.is_at_least((7, 0)) is False)
    probes = [each for each in (_FOLLOWING if follow else _SCANNING) if not each.startswith(lacking)]
    replies = server.pipeline(_commands(probes, server))
    if follow:
        server.close()  # discards the transaction
    # A scan reports a key outside the user's patterns when it meets one.
    _require(server, probes, replies, "following it" if follow else "reading it", all_keys=follow)
    # These are needed only if a refusal may hide data.
    refusals = []
    for read in (lambda: server.databases, scanner.libraries):
        try:
            read()
        except AuthenticationError as error:
            refusals.append(str(error))
    if refusals:
        raise AuthenticationError("; ".join(refusals))


def check_writable(target: Connection, report: Report, *, all_keys: bool) -> None:
    """Raise AuthenticationError unless the user may write every type. The probes are queued, and never run."""
    if ErrorReply in map(type, target.pipeline([(b"MULTI",), (b"DISCARD",)])):
        target.close()
        report.warn(f"{target.endpoint}: the user's rights cannot be checked in advance without +multi +discard")
        return
    replies = target.pipeline([(b"MULTI",), *_commands([*_WRITING, "json.set KEY $ 0"], target), (b"DISCARD",)])
    _require(target, _WRITING, replies[1:-2], "writing every type", all_keys=all_keys)
    # Only a warning, since most sources have no documents.
    if "NOPERM" in str(replies[-2]) and " to access " not in str(replies[-2]):
        report.warn(f"{target.endpoint}: the user lacks +json.set, so the import stops at a JSON document")


def check_mirror_target(target: Connection) -> None:
    """Raise AuthenticationError unless the user may run the commands of a live export. They are only queued."""
    probes = [each for each in _MIRRORING if target.has_field_ttls or not each.startswith("hpexpireat")]
    # The transaction's own commands come first, alone: without MULTI the others would run.
    for part in probes[:3], probes[3:]:
        commands = _commands(part, target)
        target.send(b"".join(map(pack, commands)))
        replies = target.receive(len(commands))
        target.close()
        _require(target, part, replies, "an export to it", all_keys=True)
        target.checked(replies[part.index("multi")])


def _commands(probes: Iterable[str], server: Connection) -> list[Words]:
    key = unused_key(server)
    return [tuple(probe.replace("|", " ").encode().replace(b"KEY", key).split()) for probe in probes]


def _require(server: Connection, probes: Iterable[str], replies: list[object], purpose: str, *, all_keys: bool) -> None:
    rules = []
    for probe, reply in zip(probes, replies, strict=True):
        name = probe.partition(" ")[0]
        if is_unknown_command(reply) and not name.startswith(_NEWER):
            raise ConfigError(f"{server.endpoint} has no command {name.upper()}, which {purpose} needs")
        if isinstance(reply, ErrorReply) and "NOPERM" in str(reply):
            rules += ["~*"] * all_keys if " to access " in str(reply) else [f"+{name}"]
    if rules:
        raise AuthenticationError(
            f"{server.endpoint}: {purpose} needs ACL rules that the user lacks, so nothing was changed: "
            + " ".join(sorted(dict.fromkeys(rules), key=("+multi", "+exec").__contains__))
        )
