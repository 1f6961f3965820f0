"""The rule of expiry for one key, as a function of the set of updates that a region has.

It follows docs/internals/formats/state.md. Nothing is joined, hidden in place or collected here: each update lists
what it removes, and a view is computed from scratch. A time is a pair of Unix milliseconds and a sequence number.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from math import inf

Time = tuple[float, int]
START: Time = (0, 0)
CONDITIONS = {
    "": lambda old, new: True,
    "nx": lambda old, new: old == inf,
    "xx": lambda old, new: old != inf,
    "gt": lambda old, new: new > old,
    "lt": lambda old, new: new < old,
}


def after(time: Time) -> Time:
    return (time[0], time[1] + 1)


@dataclass(frozen=True)
class Entry:
    """A write of the TTL. `until` is 0 if it only starts a lifetime, and infinite for PERSIST."""

    until: float = 0
    since: Time = START
    cut: Time = START
    basis: Time = START
    spare: float = 0
    counts: bool = False
    follows_writes: bool = False


@dataclass(eq=False)
class Update:
    """`action` is set, delete, count, add, or empty if it writes nothing."""

    region: int
    time: Time
    action: str = ""
    name: str = ""
    value: str = ""
    removes: set[Update] = field(default_factory=set)
    entry: Entry | None = None
    replaces: set[Update] = field(default_factory=set)
    born: Time = START
    keeps_ttl: bool = False
    is_stable: bool = False

    @property
    def only_marks(self) -> bool:
        return self.entry.counts and not self.entry.until and self.entry.since == self.time


@dataclass
class Lifetime:
    deadline: float = 0
    since: Time = START
    end: Time = START
    cut: Time = START
    basis: Time = START
    spare: float = 0
    counts: bool = False


def last_lifetime(entries: list[Update], life: Lifetime) -> Lifetime:
    """Entries whose intervals overlap are one lifetime."""
    for update in sorted(entries, key=lambda each: (each.entry.since, each.time)):
        entry = update.entry
        if update.only_marks:
            continue
        if (life.deadline, 0) <= entry.since:
            life = Lifetime(
                since=entry.since, cut=max(life.cut, min(life.end, entry.since), entry.cut), basis=life.basis
            )
        if entry.until:
            life.end = max(life.end, (entry.until, 0), after(update.time))
        life.deadline, life.spare = max(life.deadline, entry.until), max(life.spare, entry.spare)
        life.basis = max(life.basis, entry.basis)
    life.counts = any(each.entry.counts and each.entry.cut >= life.cut for each in entries)
    return life


class View:
    """What a set of updates shows at a time."""

    def __init__(self, updates: set[Update], now_ms: int) -> None:
        self.updates = updates
        removed = {gone for each in updates for gone in each.removes}
        replaced = {gone for each in updates for gone in each.replaces}
        self.entries = [each for each in updates - replaced if each.entry]
        self.register = max((each for each in updates if each.action in ("set", "delete")), key=_time, default=None)
        additions = [each for each in updates if each.action in ("count", "add")]
        self.writes = [each for each in additions if each not in removed]
        self.born = born = max((each.born for each in updates), default=START)
        if self.register and self.register.action == "set" and self.register not in removed:
            self.writes.append(self.register)
            born = born if self.register.keeps_ttl else self.register.time

        stale = [each for each in self.entries if each.entry.basis < born]
        fresh = [each for each in self.entries if each.entry.basis >= born]
        begun = min((each.entry.since for each in fresh if not each.only_marks), default=START)
        start = max(born, begun) if born == self.born else born
        old = last_lifetime(stale, Lifetime())
        old_cut = min(old.end if START < old.end <= start else old.cut, start)
        self.life = life = last_lifetime(fresh, Lifetime(since=born, cut=old_cut))
        if life.deadline and self.register not in self.writes:
            life.deadline = max([life.deadline, *(each.entry.until for each in stale if each.entry.follows_writes)])
            life.end = max(life.end, (life.deadline, 0))
        life.basis = max(life.basis, born, self.born)
        newest, spare = max(map(_time, additions), default=START), max(life.spare, old.deadline)
        if life.deadline and newest >= life.end and ((spare, 0) > newest or not life.counts):
            life.cut = life.since = life.end
            life.deadline, life.spare = spare if (spare, 0) > newest else 0, 0

        self.deadline = life.deadline or inf
        self.has_expired = self.deadline <= now_ms
        self.unhidden = [each for each in self.writes if self.written_at(each) >= life.cut]
        self.shown = [] if self.has_expired else sorted(self.unhidden, key=_time)

    def written_at(self, write: Update) -> Time:
        """A region's increments are one total, which is as new as the last of them."""
        total = (each for each in self.writes if each.action == "count" and each.region == write.region)
        return max(map(_time, total)) if write.action == "count" else write.time

    def value(self) -> dict[str, str] | str | None:
        if any(each.action == "add" for each in self.shown):
            return {each.name: each.value for each in self.shown}
        if any(each.action == "count" for each in self.shown):
            return str(sum(int(each.value) for each in self.shown))
        return self.shown[0].value if self.shown else None

    def cut_of_expired(self) -> Time:
        return max(
            [(self.deadline, 0), *(after(each.time) for each in self.updates if each.action in ("count", "add"))]
        )


def _time(update: Update) -> Time:
    return update.time


class Replica:
    """One region. It takes SET, INCRBY, SADD, SREM, HSET, HDEL, DEL, PEXPIRE and PERSIST."""

    def __init__(self, region: int) -> None:
        self.region, self.updates = region, set()

    def run(self, time: Time, command: str) -> None:
        name, _, *words = command.split()
        view, update = View(self.updates, time[0]), Update(self.region, time)
        stable = max((each.time for each in self.updates if each.is_stable), default=START)
        basis = max(stable, view.life.basis, view.register.time if view.register else START)
        entry = Entry(since=time, cut=view.life.cut, basis=basis)
        if getattr(self, f"_{name}")(view, update, entry, *words) is not False:
            own = {each for each in view.entries if each.region == self.region}
            update.replaces |= own if update.entry else set()
            self.updates.add(update)

    def _give_ttl(self, view, update, entry, until):
        life = view.life
        before = 0 if view.deadline == inf else view.deadline
        spare = max(before, life.spare)
        counts = life.counts and any(each.entry.counts and not each.is_stable for each in view.entries)
        since = min(life.since if life.since > START else min(map(view.written_at, view.shown)), entry.since)
        own = [each for each in self.updates if each.region == self.region and not each.is_stable]
        last = max(own, key=_time, default=None)
        follows = bool(last) and (last not in view.entries or not last.entry.until or last.entry.follows_writes)
        update.entry = Entry(until, since, entry.cut, entry.basis, spare if spare > until else 0, counts, follows)
        update.replaces = set(view.entries)

    def _pexpire(self, view, update, entry, milliseconds, condition=""):
        until = update.time[0] + int(milliseconds)
        if not view.shown or not CONDITIONS[condition](view.deadline, until):
            return False
        return self._give_ttl(view, update, entry, until)

    def _persist(self, view, update, entry):
        return bool(view.shown) and view.deadline != inf and self._give_ttl(view, update, entry, inf)

    def _set(self, view, update, entry, value, option="", milliseconds=0):
        update.action, update.value, update.removes = "set", value, set(view.writes)
        until = update.time[0] + int(milliseconds) if option == "px" else 0
        if view.shown and view.deadline != inf and (option == "keepttl" or until == view.deadline):
            self._give_ttl(view, update, entry, view.deadline)
            is_born = view.register and view.register.action == "set" and not view.register.keeps_ttl
            update.keeps_ttl, update.born = True, view.register.time if is_born else START
            return
        cut = view.cut_of_expired() if view.has_expired and _takes_updates(view) else START
        update.replaces = {each for each in view.entries if each.region == self.region}
        if until or cut > START:
            update.entry = Entry(until, update.time, cut, update.time)
        if update.entry or len(view.entries) > len(update.replaces):
            update.born = update.time

    def _del(self, view, update, entry):
        update.action, update.removes = "delete", set(view.writes)
        if view.deadline != inf and not _takes_updates(view):
            update.replaces, update.born = set(view.entries), update.time

    def _add(self, view, update, entry):
        """What every write of an element or increment does to the TTL."""
        if view.shown:
            return
        has_expired = view.has_expired and view.unhidden
        unstable = max((each.time for each in self.updates if not each.is_stable), default=START)
        update.born = START if has_expired else unstable
        entry = replace(entry, cut=view.cut_of_expired() if view.has_expired else entry.cut)
        if update.born > START:
            entry = replace(entry, basis=update.time)
            update.removes |= set(view.writes) - set(view.unhidden)
        update.entry = entry if update.born > START or entry.cut > START else None
        update.replaces = set(view.entries)

    def _incrby(self, view, update, entry, amount):
        update.action, update.value = "count", amount
        self._add(view, update, entry)
        if view.register in view.shown and not view.register.keeps_ttl:
            update.born = view.register.time
        if any(each.action == "count" and each.region == self.region for each in view.shown):
            return
        update.removes |= {each for each in view.writes if each.action == "count" and each.region == self.region}
        is_shared = any(each.region != self.region and not each.is_stable for each in self.updates)
        own = next((each for each in view.entries if each.region == self.region), None)
        is_marked = own and own.entry.counts and not own.entry.until and own.entry.cut >= view.life.cut
        is_cleared = own and view.register in view.shown and own.entry.basis < max(view.born, update.born)
        if is_marked or (own and own.entry.until > (update.time[0] if is_cleared else 0)):
            return
        if view.shown and not view.life.deadline and is_shared:
            since = view.life.since if own and not own.only_marks else entry.since
            update.entry = replace(entry, since=since, counts=True)

    def _hset(self, view, update, entry, name, value=""):
        update.action, update.name, update.value = "add", name, value
        self._add(view, update, entry)
        update.removes |= {each for each in view.unhidden if each.name == name}

    def _hdel(self, view, update, entry, name):
        update.removes = {each for each in view.shown if each.name == name}
        return bool(update.removes)

    _sadd, _srem = _hset, _hdel


def _takes_updates(view: View) -> bool:
    """Whether concurrent updates could survive a delete: they do not of a text."""
    return all(each.value.isdigit() for each in view.unhidden if each.action == "set")
