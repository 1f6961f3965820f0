"""Handlers of the consumer group commands, and of XDEL, XSETID and XINFO. See also stream_delivery.pyx."""

from __future__ import annotations

from collections import Counter
from itertools import islice, takewhile
from typing import TYPE_CHECKING, Final, NamedTuple

from everwrite.api.stream_groups import ID_BYTES, Consumer, Entry, Group, Pending, Stream
from everwrite.bindings import stream_access
from everwrite.bindings.stream_access import MAX_ID, MIN_ID
from everwrite.server.commands.stream_commands import format_id, parse_id
from everwrite.server.commands.stream_delivery import SEEN_INTERVAL_MS, SEEN_INTERVAL_SLOW_MS
from everwrite.server.redis.arguments import OK, SYNTAX, CommandError, integer, shown, word
from everwrite.server.redis.resp import NULL_ARRAY, Raw, encode

if TYPE_CHECKING:
    from everwrite.server.commands.store_calls import StoreCall

_INT64_MAX: Final = (1 << 63) - 1
_UINT64_MAX: Final = (1 << 64) - 1
_NO_SUCH_KEY: Final = "ERR no such key"
_ENTRIES_PER_BLOCK: Final = 100
# Each repetition of a key or an ID copies entries into the reply again.
_REPEATS_MAX: Final = 8


# -- arguments and replies ------------------------------------------------------------------------


def _id(text: bytes, missing_sequence: int = 0, *, strict: bool = True) -> bytes:
    found = parse_id(text, missing_sequence, strict=strict)
    if found is None:
        raise CommandError("ERR Invalid stream ID specified as stream command argument")
    return found


def _bound(text: bytes, *, end: bool = False) -> bytes:
    """The inclusive form of an interval's start or end."""
    exclusive = len(text) > 1 and text.startswith(b"(")
    found = _id(text[exclusive:], _UINT64_MAX if end else 0, strict=exclusive)
    if not exclusive:
        return found
    if found == (MIN_ID if end else MAX_ID):
        raise CommandError(f"ERR invalid {'end' if end else 'start'} ID for the interval")
    return (int.from_bytes(found) + (-1 if end else 1)).to_bytes(ID_BYTES)


def _stream(call: StoreCall, key: bytes) -> Stream:
    return Stream(call.store, call.stored(key))


def _group(call: StoreCall, key: bytes, name: bytes, context: str = "") -> Group:
    group = _stream(call, key).group(name)
    if group is None:
        raise CommandError(f"NOGROUP No such key '{shown(key)}' or consumer group '{shown(name)}'{context}")
    return group


def _named_group(call: StoreCall, stream: Stream) -> Group:
    """The group of an XGROUP or XINFO subcommand."""
    group = stream.group(call.args[3])
    if group is None:
        raise CommandError(
            f"NOGROUP No such consumer group '{shown(call.args[3])}' for key name '{shown(call.args[2])}'"
        )
    return group


def _subcommand_error(call: StoreCall) -> CommandError:
    name, subcommand = shown(call.args[0]).upper(), shown(call.args[1])
    return CommandError(f"ERR unknown subcommand or wrong number of arguments for '{subcommand}'. Try {name} HELP.")


def _check_repeats(names: list[bytes], what: str) -> None:
    if len(names) > _REPEATS_MAX and max(Counter(names).values()) > _REPEATS_MAX:
        raise CommandError(f"ERR the same {what} is named more than {_REPEATS_MAX} times")


def _entries(entries: list[Entry]) -> list[object]:
    return [(format_id(reference), items) for reference, items in entries]


def _note_consumer(call: StoreCall, group: Group, name: bytes, *, active: bool, blocking: bool = False) -> None:
    """Create the consumer or refresh its times, and save the group."""
    now = call.store.wall_ms()
    known = group.consumer(name)
    interval = SEEN_INTERVAL_SLOW_MS if blocking or stream_access.region_tag(call.store) else SEEN_INTERVAL_MS
    if known is None or active or group.changed or now - known.seen_ms >= interval:
        group.set_consumer(name, Consumer(now, now if active else -1 if known is None else known.active_ms))
    group.save()
    if known is None and call.host is not None and word(call.args[0]) != "xgroup":
        call.host.pubsub.notify("t", "xgroup-createconsumer", group.stream.key)


# -- XDEL and XSETID ------------------------------------------------------------------------------


def xdel(call: StoreCall) -> object:
    """XDEL key id [id ...]."""
    stream = _stream(call, call.args[1])
    return stream.delete({_id(text) for text in call.args[2:]}) if stream.exists else 0


def xsetid(call: StoreCall) -> object:
    """XSETID key last-id [ENTRIESADDED entries-added] [MAXDELETEDID max-deleted-id]."""
    args = call.args
    last, added, max_deleted = _id(args[2]), None, MIN_ID
    for at in range(3, len(args), 2):
        option = word(args[at]) if at + 1 < len(args) else ""
        if option == "entriesadded":
            if (added := integer(args[at + 1])) < 0:
                raise CommandError("ERR entries_added must be positive")
        elif option == "maxdeletedid":
            if last < (max_deleted := _id(args[at + 1])):
                raise CommandError("ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id")
        else:
            raise CommandError(SYNTAX)
    stream = _stream(call, args[1])
    if not stream.exists:
        raise CommandError(_NO_SUCH_KEY)
    if last < stream.summary.max_deleted:
        raise CommandError("ERR The ID specified in XSETID is smaller than current max_deleted_entry_id")
    if any(last < reference[:ID_BYTES] for reference, _ in stream.entries(count=1, reverse=True)):
        raise CommandError("ERR The ID specified in XSETID is smaller than the target stream top item")
    if added is not None and added < stream.summary.length:
        raise CommandError("ERR The entries_added specified in XSETID is smaller than the target stream length")
    deleted = None if max_deleted == MIN_ID else max_deleted
    stream_access.write(call.store, stream.key, {}, last=last, max_deleted=deleted, added=added)
    return OK


# -- XGROUP ---------------------------------------------------------------------------------------


def _position_options(call: StoreCall, *, creating: bool) -> tuple[bool, int | None]:
    """MKSTREAM and ENTRIESREAD."""
    args, at = call.args, 5
    make_stream, entries_read = False, -1
    while at < len(args):
        option = word(args[at])
        if creating and option == "mkstream":
            make_stream, at = True, at + 1
        elif option == "entriesread" and at + 1 < len(args):
            entries_read, at = integer(args[at + 1]), at + 2
            if entries_read < -1:
                raise CommandError("ERR value for ENTRIESREAD must be positive or -1")
        else:
            raise _subcommand_error(call)
    return make_stream, None if entries_read < 0 else entries_read


def _group_stream(call: StoreCall, *, make_stream: bool = False) -> Stream:
    stream = _stream(call, call.args[2])
    if not stream.exists and not make_stream:
        raise CommandError(
            "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the "
            "MKSTREAM option to create an empty stream automatically."
        )
    return stream


def xgroup_create(call: StoreCall) -> object:
    """XGROUP CREATE key group id|$ [MKSTREAM] [ENTRIESREAD entries-read]."""
    make_stream, entries_read = _position_options(call, creating=True)
    stream = _group_stream(call, make_stream=make_stream)
    if len(call.args) > 8:
        raise _subcommand_error(call)
    start = stream.summary.last if call.args[4] == b"$" else _id(call.args[4])
    if stream.group(call.args[3]) is not None:
        raise CommandError("BUSYGROUP Consumer Group name already exists")
    call.require_types()
    group = Group(stream, call.args[3])
    group.start_at(start, entries_read)
    group.save()
    return OK


def xgroup_setid(call: StoreCall) -> object:
    """XGROUP SETID key group id|$ [ENTRIESREAD entries-read]."""
    _, entries_read = _position_options(call, creating=False)
    group = _named_group(call, _group_stream(call))
    if len(call.args) > 7:
        raise _subcommand_error(call)
    group.move_to(group.stream.summary.last if call.args[4] == b"$" else _id(call.args[4], strict=False), entries_read)
    group.save()
    return OK


def xgroup_destroy(call: StoreCall) -> object:
    """XGROUP DESTROY key group."""
    group = _group_stream(call).group(call.args[3])
    if group is not None:
        group.destroy()
    return int(group is not None)


def xgroup_createconsumer(call: StoreCall) -> object:
    """XGROUP CREATECONSUMER key group consumer."""
    group = _named_group(call, _group_stream(call))
    if group.consumer(call.args[4]) is not None:
        return 0
    _note_consumer(call, group, call.args[4], active=False)
    return 1


def xgroup_delconsumer(call: StoreCall) -> object:
    """XGROUP DELCONSUMER key group consumer."""
    group = _named_group(call, _group_stream(call))
    dropped = group.delete_consumer(call.args[4])
    group.save()
    return dropped


# -- XREADGROUP -----------------------------------------------------------------------------------


class _Read(NamedTuple):
    group: bytes
    consumer: bytes
    limit: int | None
    block_ms: int | None
    no_ack: bool
    keys: list[bytes]
    ids: list[bytes]


def _block_ms(call: StoreCall, text: bytes) -> int:
    block_ms = integer(text, "ERR timeout is not an integer or out of range")
    if block_ms < 0:
        raise CommandError("ERR timeout is negative")
    if block_ms > _INT64_MAX - call.store.wall_ms():
        raise CommandError("ERR timeout is out of range")
    return block_ms


def _parse_read(call: StoreCall) -> _Read:
    args, at = call.args, 1
    names, count, block_ms, no_ack = None, 0, None, False
    while at < len(args):
        option, more = args[at].lower(), len(args) - at - 1
        if option == b"group" and more >= 2:
            names, at = args[at + 1 : at + 3], at + 3
        elif option == b"count" and more:
            count, at = integer(args[at + 1]), at + 2
        elif option == b"block" and more:
            block_ms, at = _block_ms(call, args[at + 1]), at + 2
        elif option == b"noack":
            no_ack, at = True, at + 1
        elif option == b"streams" and more:
            if more % 2:
                raise CommandError(
                    "ERR Unbalanced 'xreadgroup' list of streams: for each stream key an ID or '>' must be specified."
                )
            if names is None:
                raise CommandError("ERR Missing GROUP option for XREADGROUP")
            # Routing and ACLs take the keys from behind the first such word.
            if any(arg.lower() == b"streams" for arg in args[4:at]):
                raise CommandError("ERR with a group or consumer named 'streams', GROUP must be the first option")
            ids = at + 1 + more // 2
            return _Read(names[0], names[1], max(count, 0) or None, block_ms, no_ack, args[at + 1 : ids], args[ids:])
        else:
            break
    raise CommandError(SYNTAX)


def _history_start(text: bytes) -> bytes | None:
    """The ID after which to read the consumer's pending entries; None for new entries."""
    if text in (b"$", b"+"):
        symbol = text.decode()
        raise CommandError(
            f"ERR The {symbol} ID is meaningless in the context of XREADGROUP: you want to read the history of this "
            f"consumer by specifying a proper ID, or use the > ID to get new messages. The {symbol} ID would just "
            "return an empty result set."
        )
    return None if text == b">" else _id(text)


def _read_new(call: StoreCall, group: Group, read: _Read) -> list[object]:
    entries = group.read(read.limit)
    if not read.no_ack:
        now = call.store.wall_ms()
        for reference, _ in entries:
            group.set_pending(Pending(reference, read.consumer, now, 1))
    active = bool(entries) and not read.no_ack
    _note_consumer(call, group, read.consumer, active=active, blocking=read.block_ms is not None)
    return _entries(entries)


def _read_history(call: StoreCall, group: Group, read: _Read, after: bytes) -> list[object]:
    reply: list[object] = []
    previous = after
    for pending in group.pending(after):
        entry_id = pending.reference[:ID_BYTES]
        if pending.consumer != read.consumer or entry_id == after:
            continue
        if read.limit is not None and len(reply) >= read.limit and entry_id != previous:
            break
        previous = entry_id
        items = group.stream.items(pending.reference)
        reply.append((format_id(entry_id), NULL_ARRAY if items is None else items))
        if items is not None:
            group.set_pending(_redelivered(pending, read.consumer, call.store.wall_ms(), counted=True))
    _note_consumer(call, group, read.consumer, active=False)
    return reply


def _redelivered(pending: Pending, consumer: bytes, delivered_ms: int, *, counted: bool) -> Pending:
    return Pending(pending.reference, consumer, delivered_ms, min(pending.deliveries + counted, _INT64_MAX))


def xreadgroup(call: StoreCall) -> object:
    """XREADGROUP GROUP group consumer [COUNT count] [BLOCK ms] [NOACK] STREAMS key [key ...] id [id ...]."""
    read = _parse_read(call)
    _check_repeats(read.keys, "key")
    context = " in XREADGROUP with GROUP option"
    sources = [
        (key, _group(call, key, read.group, context), _history_start(text))
        for key, text in zip(read.keys, read.ids, strict=True)
    ]
    served: list[tuple[bytes, list[object]]] = []
    named = set[bytes]()
    for key, loaded, after in sources:
        group = _group(call, key, read.group) if key in named else loaded
        named.add(key)
        entries = _read_new(call, group, read) if after is None else _read_history(call, group, read, after)
        if entries or after is not None:
            served.append((key, entries))
    if not served:
        if read.block_ms is not None:
            call.block(read.block_ms)
        return NULL_ARRAY
    if call.protocol == 2:
        return served
    # Not a dict: a key may be named twice.
    return Raw(b"%%%d\r\n" % len(served) + b"".join(encode(part, 3) for pair in served for part in pair))


# -- XPENDING, XCLAIM and XAUTOCLAIM --------------------------------------------------------------


def _pending_summary(group: Group) -> object:
    owners, last = group.owners()
    if not owners:
        return [0, None, None, NULL_ARRAY]
    return [
        owners.total(),
        format_id(next(group.pending()).reference),
        format_id(last),
        [(name, b"%d" % owners[name]) for name in sorted(owners)],
    ]


def xpending(call: StoreCall) -> object:
    """XPENDING key group [[IDLE min-idle-time] start end count [consumer]]."""
    key, name, *options = call.args[1:]
    if not options:
        return _pending_summary(_group(call, key, name))
    if not 3 <= len(options) <= 6:
        raise CommandError(SYNTAX)
    min_idle_ms = 0
    if word(options[0]) == "idle":
        min_idle_ms, options = integer(options[1]), options[2:]
        if len(options) < 3:
            raise CommandError(SYNTAX)
    count = max(integer(options[2]), 0)
    low, high = _bound(options[0]), _bound(options[1], end=True)
    consumer = options[3] if len(options) > 3 else None
    now = call.store.wall_ms()
    rows = (
        (format_id(pending.reference), pending.consumer, idle_ms, pending.deliveries)
        for pending in _group(call, key, name).pending(low, high)
        if consumer in (None, pending.consumer) and (idle_ms := max(now - pending.delivered_ms, 0)) >= min_idle_ms
    )
    return list(islice(rows, count))


class _Claim(NamedTuple):
    consumer: bytes
    min_idle_ms: int
    now_ms: int
    delivered_ms: int
    just_id: bool
    deliveries: int = -1  # negative: count this delivery
    force: bool = False
    last_id: bytes = MIN_ID

    def wants(self, pending: Pending) -> bool:
        """Whether an entry has been idle for long enough."""
        return self.min_idle_ms <= 0 or self.now_ms - pending.delivered_ms >= self.min_idle_ms

    def take(self, group: Group, pending: Pending, items: list[bytes]) -> object:
        """Give a pending entry to the consumer, and return its part of the reply."""
        claimed = _redelivered(pending, self.consumer, self.delivered_ms, counted=not self.just_id)
        group.set_pending(claimed if self.deliveries < 0 else claimed._replace(deliveries=self.deliveries))
        return format_id(pending.reference) if self.just_id else (format_id(pending.reference), items)


def _claim_options(claim: _Claim, args: list[bytes]) -> _Claim:
    at = 0
    while at < len(args):
        option = word(args[at])
        if option in ("force", "justid"):
            claim = claim._replace(force=True) if option == "force" else claim._replace(just_id=True)
            at += 1
            continue
        if option not in ("idle", "time", "retrycount", "lastid") or at + 1 == len(args):
            raise CommandError(f"ERR Unrecognized XCLAIM option '{shown(args[at])}'")
        value, at = args[at + 1], at + 2
        if option == "lastid":
            claim = claim._replace(last_id=_id(value))
            continue
        number = integer(value, f"ERR Invalid {option.upper()} option argument for XCLAIM")
        if option == "retrycount":
            claim = claim._replace(deliveries=number)
        else:
            at_ms = claim.now_ms - number if option == "idle" else number
            claim = claim._replace(delivered_ms=at_ms if 0 <= at_ms <= claim.now_ms else claim.now_ms)
    return claim


def xclaim(call: StoreCall) -> object:
    """XCLAIM key group consumer min-idle-time id [id ...] [option ...]."""
    key, name, consumer, min_idle, *rest = call.args[1:]
    group = _group(call, key, name)
    min_idle_ms = integer(min_idle, "ERR Invalid min-idle-time argument for XCLAIM")
    ids = [_id(text) for text in takewhile(parse_id, rest)]
    _check_repeats(ids, "ID")
    now = call.store.wall_ms()
    claim = _claim_options(_Claim(consumer, min_idle_ms, now, now, just_id=False), rest[len(ids) :])
    if claim.last_id > group.last_id:
        group.skip_to(claim.last_id)
    reply, named = [], set[bytes]()
    for entry_id in ids:
        if entry_id in named:
            group.save()
        named.add(entry_id)
        entries = dict(group.stream.entries(entry_id, entry_id))
        held = {pending.reference: pending for pending in group.pending(entry_id, entry_id)}
        for reference in held.keys() - entries.keys():
            group.drop_pending(reference)
        for reference, items in entries.items():
            pending = held.get(reference)
            if claim.force if pending is None else claim.wants(pending):
                reply.append(claim.take(group, pending or Pending(reference, consumer, now, 1), items))
    _note_consumer(call, group, consumer, active=bool(reply))
    return reply


def xautoclaim(call: StoreCall) -> object:
    """XAUTOCLAIM key group consumer min-idle-time start [COUNT count] [JUSTID]."""
    key, name, consumer, min_idle, start, *options = call.args[1:]
    min_idle_ms = integer(min_idle, "ERR Invalid min-idle-time argument for XAUTOCLAIM")
    low, count, just_id, at = _bound(start), 100, False, 0
    while at < len(options):
        if word(options[at]) == "count" and at + 1 < len(options):
            count, at = integer(options[at + 1], "ERR COUNT must be > 0"), at + 2
            if not 0 < count <= _INT64_MAX // 16:
                raise CommandError("ERR COUNT must be > 0")
        elif word(options[at]) == "justid":
            just_id, at = True, at + 1
        else:
            raise CommandError(SYNTAX)
    group = _group(call, key, name)
    now = call.store.wall_ms()
    claim = _Claim(consumer, min_idle_ms, now, now, just_id)
    claimed: list[object] = []
    deleted: list[bytes] = []
    cursor = previous = MIN_ID
    for examined, pending in enumerate(group.pending(low)):
        entry_id = pending.reference[:ID_BYTES]
        if (len(claimed) + len(deleted) >= count or examined >= 10 * count) and entry_id != previous:
            cursor = entry_id
            break
        previous = entry_id
        items = group.stream.items(pending.reference)
        if items is None:
            group.drop_pending(pending.reference)
            deleted.append(format_id(entry_id))
        elif claim.wants(pending):
            claimed.append(claim.take(group, pending, items))
    _note_consumer(call, group, consumer, active=bool(claimed))
    return [format_id(cursor), claimed, deleted]


# -- XINFO ----------------------------------------------------------------------------------------


def _inspected(call: StoreCall) -> Stream:
    stream = _stream(call, call.args[2])
    if not stream.exists:
        raise CommandError(_NO_SUCH_KEY)
    return stream


def _position(group: Group) -> dict[str, object]:
    return {"last-delivered-id": format_id(group.last_id), "entries-read": group.entries_read, "lag": group.lag()}


def _full_group(group: Group, count: int | None) -> dict[str, object]:
    pending = list(group.pending())
    owned: dict[bytes, list[Pending]] = {}
    for each in pending:
        owned.setdefault(each.consumer, []).append(each)
    consumers = [
        {
            "name": name,
            "seen-time": consumer.seen_ms,
            "active-time": consumer.active_ms,
            "pel-count": len(owned.get(name, ())),
            "pending": [(format_id(p.reference), p.delivered_ms, p.deliveries) for p in owned.get(name, [])[:count]],
        }
        for name, consumer in group.consumers().items()
    ]
    return {
        "name": group.name,
        **_position(group),
        "pel-count": len(pending),
        "pending": [(format_id(p.reference), p.consumer, p.delivered_ms, p.deliveries) for p in pending[:count]],
        "consumers": consumers,
    }


def xinfo_stream(call: StoreCall) -> object:
    """XINFO STREAM key [FULL [COUNT count]]."""
    stream = _inspected(call)
    options = call.args[3:]
    if len(options) not in (0, 1, 3) or [word(each) for each in options[:2]] != ["full", "count"][: len(options)]:
        raise _subcommand_error(call)
    summary = stream.summary
    blocks = -(-summary.length // _ENTRIES_PER_BLOCK)
    reply: dict[str, object] = {
        "length": summary.length,
        "radix-tree-keys": blocks,
        "radix-tree-nodes": blocks + 1,
        "last-generated-id": format_id(summary.last),
        "max-deleted-entry-id": format_id(summary.max_deleted),
        "entries-added": summary.added,
        "recorded-first-entry-id": format_id(stream.first_id),
    }
    if not options:
        first, last = (next(iter(_entries(stream.entries(count=1, reverse=each))), None) for each in (False, True))
        return reply | {"groups": len(stream.groups()), "first-entry": first, "last-entry": last}
    wanted = integer(options[2]) if len(options) == 3 else -1
    count = 10 if wanted < 0 else wanted or None
    return reply | {
        "entries": _entries(stream.entries(count=count)),
        "groups": [_full_group(group, count) for group in stream.groups()],
    }


def xinfo_groups(call: StoreCall) -> object:
    """XINFO GROUPS key."""
    return [
        {
            "name": group.name,
            "consumers": len(group.consumers()),
            "pending": group.owners()[0].total(),
            **_position(group),
        }
        for group in _inspected(call).groups()
    ]


def xinfo_consumers(call: StoreCall) -> object:
    """XINFO CONSUMERS key group."""
    group = _named_group(call, _inspected(call))
    owners, _ = group.owners()
    now = call.store.wall_ms()
    return [
        {
            "name": name,
            "pending": owners[name],
            "idle": max(now - consumer.seen_ms, 0),
            "inactive": -1 if consumer.active_ms < 0 else max(now - consumer.active_ms, 0),
        }
        for name, consumer in group.consumers().items()
    ]
