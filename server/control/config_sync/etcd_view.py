"""What etcd holds of the configuration of all regions, which region is to lead, and how both change.

Sans-I/O: bodies and answers of etcd's JSON gateway, as dictionaries. A cluster has these keys, below a prefix:

    document             the configuration (global_config.py), as JSON
    leader               REGION/NODE, with the lease of that node
    nodes/REGION/NODE    how this node finds the regions (`Finds`), as JSON, with its lease

Invariant: whatever changes the document or the leader is a transaction that compares the revisions of both, so that
it follows the very state that was looked at. A leader whose lease has ended, or who was replaced, therefore changes
nothing, whatever it believes. What a node does about the leadership follows from the keys alone, so that all come to
the same.
"""

from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable, Mapping
from functools import cached_property
from operator import attrgetter
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from everwrite.server.common.settings.global_config import IMPOSED_EPOCHS, Document

__all__ = ["EtcdView", "Finds", "Member", "grounded", "put"]

Body = dict[str, Any]


class Finds(msgspec.Struct, frozen=True):
    """The regions that a node finds unhealthy, and those of which it knows that they were expelled."""

    unhealthy: tuple[str, ...] = ()
    expelled: tuple[str, ...] = ()


class Member(NamedTuple):
    """A node that is there, and the number of its lease."""

    region: str
    node: str
    lease: int
    finds: Finds = Finds()

    @property
    def place(self) -> str:
        """Its value as the leader's."""
        return f"{self.region}/{self.node}"


class _Entry(NamedTuple):
    value: bytes
    revision: int  # of its last change
    lease: int


def _text(data: bytes) -> str:
    return b64encode(data).decode()


def put(key: str, value: bytes, lease: int = 0) -> Body:
    """The body that writes a key."""
    return {"key": _text(key.encode()), "value": _text(value), "lease": str(lease)}


def grounded(after: Document, before: Document, found: Document) -> Document:
    """`after`, which follows `before`, as it can be put in the place of what etcd holds (`found`).

    These differ if etcd has lost what it had, or the nodes have decided without it. Then it has to count more than what
    others may have made of either. Nobody votes for what comes after it.
    """
    if before == found:
        return after
    return replace(after, epoch=after.epoch + IMPOSED_EPOCHS, voters=())


class EtcdView:
    """The keys of a cluster as they were at a revision of etcd's. `prefix` ends with a slash."""

    def __init__(self, prefix: str, revision: int = 0, entries: Mapping[str, _Entry] | None = None) -> None:
        self.prefix = prefix
        self.revision = revision
        self._entries = dict(entries or {})

    # -- reading ----------------------------------------------------------------------------------

    def keys(self) -> Body:
        """The body of a request for all of them."""
        key = self.prefix.encode()
        return {"key": _text(key), "range_end": _text(key[:-1] + bytes((key[-1] + 1,)))}

    def read(self, answer: Body) -> EtcdView:
        """What the answer to that says."""
        return self._with(int(answer["header"]["revision"]), {}, ((False, each) for each in answer.get("kvs", ())))

    def watch(self) -> Body:
        """The body that asks for all that changes from here on."""
        return {"create_request": {**self.keys(), "start_revision": str(self.revision + 1)}}

    def after(self, result: Body) -> EtcdView:
        """What holds after some that has changed; what this view knows already changes nothing."""
        new = [each for each in result.get("events", ()) if int(each["kv"]["mod_revision"]) > self.revision]
        revision = max([self.revision, *(int(each["kv"]["mod_revision"]) for each in new)])
        return self._with(revision, self._entries, ((each.get("type") == "DELETE", each["kv"]) for each in new))

    def _with(self, revision: int, entries: Mapping[str, _Entry], changes: Iterable[tuple[bool, Body]]) -> EtcdView:
        found = dict(entries)
        for deleted, each in changes:
            name = b64decode(each["key"]).decode(errors="replace").removeprefix(self.prefix)
            if deleted:
                found.pop(name, None)
            else:
                value = b64decode(each.get("value", ""))
                found[name] = _Entry(value, int(each["mod_revision"]), int(each.get("lease", 0)))
        return EtcdView(self.prefix, revision, found)

    # -- what they say ----------------------------------------------------------------------------

    @cached_property
    def _decoded(self) -> tuple[Document, str]:
        entry = self._entries.get("document")
        if entry is None:
            return Document(), ""
        try:
            document = msgspec.json.decode(entry.value, type=Document)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            return Document(), str(error)
        return document, "" if document.epoch > 0 else "it has no epoch"

    @property
    def document(self) -> Document:
        """What is decided; without an epoch: nothing yet, or nothing that can be gone by (`fault`)."""
        return self._decoded[0]

    @property
    def fault(self) -> str:
        """What is wrong with the document, if anything is."""
        return self._decoded[1]

    @cached_property
    def members(self) -> tuple[Member, ...]:
        """The nodes that are there, by name."""
        found = []
        for name, entry in sorted(self._entries.items()):
            kind, *place = name.split("/")
            if kind == "nodes" and len(place) == 2 and entry.lease:
                try:
                    finds = msgspec.json.decode(entry.value, type=Finds)
                except msgspec.MsgspecError, ValueError:
                    finds = Finds()  # a later release's may say it otherwise
                found.append(Member(place[0], place[1], entry.lease, finds))
        return tuple(found)

    @property
    def leader(self) -> Member | None:
        """The node whose lease its region leads by; None: that has ended."""
        entry = self._entries.get("leader")
        place = entry.value.decode(errors="replace") if entry is not None else ""
        return next((each for each in self.members if entry and (each.place, each.lease) == (place, entry.lease)), None)

    # -- who is to lead ---------------------------------------------------------------------------

    def fit(self) -> list[str]:
        """The regions that may lead: those that are there and well, or else all that are there.

        One that was expelled may still reach etcd: it neither leads nor has a say unless it is alone.
        """
        by_region: dict[str, list[Member]] = {}
        for member in self.members:
            by_region.setdefault(member.region, []).append(member)

        def most(region: str, named: Callable[[Finds], tuple[str, ...]], other: str) -> bool:
            """Whether most nodes of a region name this one."""
            nodes = by_region[region]
            return 2 * sum(other in named(each.finds) for each in nodes) > len(nodes)

        def finds(region: str, other: str) -> bool:
            """Whether most nodes of a region find another one unhealthy, or their own."""
            return most(region, attrgetter("unhealthy"), other)

        expelled = {
            region for region in by_region if any(most(other, attrgetter("expelled"), region) for other in by_region)
        }
        there = [region for region in by_region if region not in expelled] or [*by_region]

        def ails(region: str) -> bool:
            # One that is cut off finds all others unhealthy, and so has to be outvoted.
            others = [other for other in there if other != region]
            return finds(region, region) or 2 * sum(finds(other, region) for other in others) > len(others) > 0

        return [region for region in there if not ails(region)] or there

    def heir(self, region: str) -> Member | None:
        """The node that is to hold the leadership, when `region` has led last: it stays there for as long as it can."""
        fit = self.fit()
        if not fit:
            return None
        nodes = [each for each in self.members if each.region == (region if region in fit else fit[0])]
        return self.leader if self.leader in nodes else nodes[0]

    # -- changing ---------------------------------------------------------------------------------

    def commit(self, document: Document, leader: Member | None = None) -> Body:
        """The transaction that has another document hold, and maybe another node lead, unless either has changed since.

        `committed` takes the answer.
        """
        changes = [put(f"{self.prefix}document", msgspec.json.encode(document))]
        if leader is not None:
            changes.append(put(f"{self.prefix}leader", leader.place.encode(), leader.lease))
        look = {"request_range": self.keys()}
        return {
            "compare": [self._unchanged("document"), self._unchanged("leader")],
            "success": [*({"request_put": each} for each in changes), look],
            "failure": [look],
        }

    def _unchanged(self, name: str) -> Body:
        entry = self._entries.get(name)
        revision = 0 if entry is None else entry.revision
        key = _text(f"{self.prefix}{name}".encode())
        return {"key": key, "target": "MOD", "result": "EQUAL", "mod_revision": str(revision)}

    def committed(self, answer: Body) -> tuple[bool, EtcdView]:
        """Whether a transaction was carried out, and what holds now."""
        found = answer["responses"][-1]["response_range"]
        return bool(answer.get("succeeded")), self.read({**found, "header": answer["header"]})
