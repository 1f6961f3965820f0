"""The slow commands, stalls, hot keys and big keys of many nodes, each merged into one list."""

from collections import Counter
from collections.abc import Callable, Iterable
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from everwrite.crdt.database_keys import database_number, database_of, database_prefix, reserved_range_end
from everwrite.server.common.util.callers import Caller
from everwrite.server.common.util.stalls import CAUSES
from everwrite.server.services.inspection.big_keys import BigKeys, Scan
from everwrite.util.json_bytes import shown_bytes

if TYPE_CHECKING:
    from everwrite.server.services.inspection.inspector import Inspector
    from everwrite.server.services.inspection.monitor import Monitor

__all__ = ["Workload"]

ITEMS_MAX: Final = 20

# As in the reply to SLOWLOG GET: id, Unix seconds, microseconds, words, the client's address and name.
_SlowEntry = tuple[int, int, int, list[bytes], str, str]
# Takes a client's key and the id of its database.
_Visible = Callable[[bytes, int], bool]


class Workload:
    """Each result has `items`, and the `missing` nodes that did not answer. `visible` applies the user's ACL."""

    def __init__(
        self, inspector: Inspector, monitor: Monitor, big_keys: BigKeys, slow_log: Callable[[], Iterable[list[Any]]]
    ) -> None:
        self._inspector, self._big_keys, self._slow_log = inspector, big_keys, slow_log
        inspector.topics |= {
            "slow_log": lambda: [entry[:-1] for entry in islice(slow_log(), ITEMS_MAX)],
            # Topics of their own, because peers read the others with a fixed length.
            "slow_log_clients": lambda: {entry[0]: entry[-1] for entry in islice(slow_log(), 2 * ITEMS_MAX)},
            "hot_key_clients": lambda: {key: monitor.key_clients.of_key(key) for _, key in monitor.hot_keys()},
            "stalls": lambda: monitor.stalls()[-ITEMS_MAX:],
            "hot_keys": monitor.hot_keys,
            "big_keys": lambda: big_keys.scan,
            "scan_big_keys": big_keys.start,
        }
        inspector.redactions |= {
            # An entry does not say in which database its command ran, so only the command's name is left.
            "slow_log": lambda log, _hides: [(*each[:3], each[3][:1], *each[4:]) for each in log],
            "hot_keys": lambda hot, hides: [each for each in hot if not hides(each[1])],
            "hot_key_clients": lambda clients, hides: {key: each for key, each in clients.items() if not hides(key)},
        }
        inspector.redactions["big_keys"] = inspector.redactions["scan_big_keys"] = _redact_scan

    def forget(self, matches: Callable[[bytes], bool]) -> None:
        """Remove erased keys from this node's diagnostics."""
        scan = self._big_keys.scan
        scan.largest = [each for each in scan.largest if not matches(each[1])]
        # An entry may have a cut key, or a script's undeclared one, so no argument can stay.
        for entry in self._slow_log():
            entry[3][1:] = [b"(erased)"] * (len(entry[3]) > 1)

    async def slow_log(self) -> dict[str, Any]:
        """The newest slow commands of the cluster."""
        answers, missing = await self._inspector.gather("slow_log", list[_SlowEntry])
        entries = [(node, entry) for node, log in sorted(answers.items()) for entry in log]
        entries.sort(key=lambda each: -each[1][1])
        callers, _ = await self._inspector.gather("slow_log_clients", dict[int, Caller])
        unknown = Caller.parse(b"")
        items = [
            {
                "node": node, "at_ms": 1000 * seconds, "duration_seconds": microseconds / 1e6,
                "command": [shown_bytes(each) for each in words], "client": address, "client_name": name,
                "client_user": caller.user, "client_node": caller.node or node * bool(caller.user),
            }
            for node, (number, seconds, microseconds, words, address, name) in entries[:ITEMS_MAX]
            for caller in (callers.get(node, {}).get(number, unknown),)
        ]  # fmt: skip
        return {"items": items, "missing": missing}

    async def stalls(self) -> dict[str, Any]:
        """The newest stalls of the nodes' event loops."""
        answers, missing = await self._inspector.gather("stalls", list[tuple[int, int, str, str]])
        newest = sorted(((stall, node) for node, stalls in answers.items() for stall in stalls), reverse=True)
        items = [
            {
                "node": node, "at_ms": at_ms, "duration_seconds": milliseconds / 1000, "activity": activity,
                "cause": cause, "explanation": CAUSES.get(cause, ""),
            }
            for (at_ms, milliseconds, cause, activity), node in newest[:ITEMS_MAX]
        ]  # fmt: skip
        return {"items": items, "missing": missing}

    async def hot_keys(self, visible: _Visible, *, with_clients: bool) -> dict[str, Any]:
        """The most used keys of the cluster in the last minute. Without `with_clients`, their `clients` are empty."""
        answers, missing = await self._inspector.gather("hot_keys", list[tuple[float, bytes]])
        rates, nodes = Counter[bytes](), dict[bytes, list[str]]()
        for node, hot in sorted(answers.items()):
            for rate, key in hot:
                rates.update({key: rate})
                nodes.setdefault(key, []).append(node)
        callers = (
            (await self._inspector.gather("hot_key_clients", dict[bytes, list[Caller]]))[0] if with_clients else {}
        )

        def clients(key: bytes) -> list[dict[str, str]]:
            found = (each._replace(node=each.node or node) for node in callers for each in callers[node].get(key, ()))
            return [each._asdict() for each in dict.fromkeys(found)]

        ranked = (
            (key, {"per_second": rate, "nodes": nodes[key], "clients": clients(key)})
            for key, rate in rates.most_common()
        )
        return {"items": _items(ranked, visible), "missing": missing}

    async def big_keys(self, visible: _Visible, *, start: bool) -> dict[str, Any]:
        """The largest keys that the latest scans in this region have found. `start` begins new scans."""
        topic = "scan_big_keys" if start else "big_keys"
        answers, missing = await self._inspector.gather(topic, Scan, own_region=True)
        scans = answers.values()
        ranked: dict[bytes, dict[str, Any]] = {}
        for size, key, kind in sorted((each for scan in scans for each in scan.largest), reverse=True):
            ranked.setdefault(key, {"bytes": size, "type": kind})
        progress = [min(1.0, scan.scanned / max(scan.total, 1)) for scan in scans if scan.running]
        started_at_ms = min((scan.started_at_ms for scan in scans if scan.started_at_ms), default=None)
        restarted = [node for node, scan in answers.items() if started_at_ms and not scan.started_at_ms]
        return {
            "items": _items(ranked.items(), visible),
            "missing": sorted([*missing, *restarted]),
            "started_at_ms": started_at_ms,
            "progress": min(progress, default=None),
            "errors": {node: scan.error for node, scan in answers.items() if scan.error},
        }


def _redact_scan(scan: Scan, hides: Callable[[bytes], bool]) -> Scan:
    return replace(scan, largest=[each for each in scan.largest if not hides(each[1])])


def _items(ranked: Iterable[tuple[bytes, dict[str, Any]]], visible: _Visible) -> list[dict[str, Any]]:
    items = []
    for stored, fields in ranked:
        database = database_of(stored)
        key = stored.removeprefix(database_prefix(database))
        if (database or reserved_range_end(stored) is None) and visible(key, database):
            items.append({"key": shown_bytes(key, whole=True), "database": database_number(database), **fields})
    return items[:ITEMS_MAX]
