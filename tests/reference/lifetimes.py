"""The rule of expiry for one key, as a function of the set of updates that a region has.

It follows docs/internals/formats/state.md. Nothing is joined, hidden in place or collected here: each update lists
what it removes, and a view is computed from scratch. A time is a pair of Unix milliseconds and a sequence number.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field, replace
from math import inf

Time = tuple[float, int]
START: Time = (0, 0)
NEVER: Time = (inf, 0)
CONDITIONS = {
    "": lambda old, new: True,
    "nx": lambda old, new: old == inf,
    "xx": lambda old, new: old != inf,
    "gt": lambda old, new: new > old,
    "lt": lambda old, new: new < old,
}


def after(time: Time) -> Time:
    return (time[0], time[1] + 1)


@dataclass(slots=True)
class Entry:
    """`until` is infinite for PERSIST, and 0 unless the entry sets a TTL. `role` is then creation, run, or empty.

    The writes of a run's region from `joined` on belong to the creation at `basis`. `written` dates the newest that is
    no increment. `is_first`: a TTL that the key's creator may miss.
    """

    until: float = 0
    since: Time = START
    cut: Time = START
    basis: Time = START
    spare: float = 0
    role: str = ""
    follows_writes: bool = False
    joined: Time = NEVER
    written: Time = START
    is_first: bool = False


@dataclass(eq=False, slots=True)
class Update:
    """`action` is set, delete, count, add, or empty if it writes nothing. `total`: when a count's total began.

    `empties` has the creations whose key it has emptied, each with the last update that it knew of the creator.
    """

    region: int
    time: Time
    action: str = ""
    name: str = ""
    value: str = ""
    removes: set[Update] = field(default_factory=set)
    entry: Entry | None = None
    replaces: set[Update] = field(default_factory=set)
    empties: dict[Update, Time] = field(default_factory=dict)
    joins: set[Update] = field(default_factory=set)
    born: Time = START
    keeps_ttl: bool = False
    is_stable: bool = False
    total: Time = START

    def is_stale(self, born: Time, has_register: bool) -> bool:
        return has_register and self.time < born if self.entry.role == "creation" else self.entry.basis < born


@dataclass(slots=True)
class Lifetime:
    deadline: float = 0
    since: Time = START
    end: Time = START
    cut: Time = START
    basis: Time = START
    spare: float = 0
    region: int = -1


def last_lifetime(entries: list[Update], life: Lifetime, permanent: Collection[Update] = ()) -> Lifetime:
    """Entries whose intervals overlap are one lifetime."""
    last = (0, START)
    for update in sorted(entries, key=_since):
        entry, until = update.entry, inf if update in permanent else update.entry.until
        if (life.deadline, 0) <= entry.since:
            cut = max(life.cut, min(life.end, entry.since), entry.cut)
            life, last = Lifetime(since=entry.since, cut=cut, basis=life.basis), (0, START)
        elif entry.cut <= life.since:
            life.cut = max(life.cut, entry.cut)
        if until:
            life.end = max(life.end, (until, 0), after(update.time))
        if (until, update.time) > last:
            last, life.deadline, life.region = (until, update.time), until, update.region
        life.spare, life.basis = max(life.spare, entry.spare), max(life.basis, entry.basis)
    return life


class View:
    """What a set of updates shows at a time."""

    def __init__(self, updates: set[Update], now_ms: int) -> None:
        self.updates, self.now_ms = updates, now_ms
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

        has_register = self.register in self.writes
        self.runs = [each for each in self.entries if each.entry.role == "run"]
        void = [each for each in self.entries if self._is_void(each)]
        spans = [
            each for each in self.entries if each not in self.runs and (each not in void or each.entry.cut > START)
        ]
        stale = [each for each in spans if each.is_stale(born, has_register)]
        fresh = [each for each in spans if each not in stale]
        first = min(fresh, key=_since, default=None)
        start = max(born, first.entry.since) if first and (born == self.born or first.entry.cut > born) else born
        old = last_lifetime(stale, Lifetime()) if stale else Lifetime()
        old_cut = min(old.end if START < old.end <= start else old.cut, start)
        created = [each for each in fresh if each.entry.role == "creation" and each not in void]
        permanent = [each for each in created if not _is_renewed(each.entry, fresh)]
        self.life = life = last_lifetime(fresh, Lifetime(since=born, cut=old_cut), permanent)
        self.creations = {each.time: each.region for each in self.entries if each.entry.role == "creation"}
        self.outlasted, self.outlasted_survivors = _outlasted(fresh, stale, life)
        if life.deadline and self.register not in self.writes:
            for each in sorted(stale, key=_time):
                if each.entry.follows_writes and each.entry.until > life.deadline:
                    life.deadline, life.region = each.entry.until, each.region
                    life.end = max(life.end, (life.deadline, 0))
        life.basis = max(life.basis, born, self.born)
        self.is_late = False
        self._admit_late_writes(max(map(_time, additions), default=START), max(life.spare, old.deadline))

        self.deadline = life.deadline or inf
        self.has_expired = self.deadline <= now_ms
        self.unhidden = [each for each in self.writes if self.written_at(each) >= life.cut]
        self.shown = [] if self.has_expired else sorted(self.unhidden, key=_time)

    def _is_void(self, creation: Update) -> bool:
        """Whether the key was emptied, and no write that belongs to the creation has survived that."""
        seen = max((each.empties[creation] for each in self.updates if creation in each.empties), default=None)
        if seen is None or any(run.entry.joined < NEVER and run.entry.basis == creation.time for run in self.runs):
            return False
        own = [each for each in self.updates if each.region == creation.region]
        counts = any(each.action == "count" and each in self.writes for each in own)
        return not counts and not any(each.action == "add" and each.time > seen for each in own)

    def _admit_late_writes(self, newest: Time, spare: float) -> None:
        life = self.life
        runs = [each for each in self.runs if each.time >= life.end]
        spare = max([spare, *(each.entry.spare for each in runs)])
        is_first = any(each.entry.is_first and each.entry.until == life.deadline for each in self.entries)
        is_string = not any(each.action == "add" for each in self.updates)
        end_too = (runs or (is_first and is_string)) and all(each.entry.written < life.end for each in runs)
        if life.deadline and newest >= life.end and ((spare, 0) > newest or not end_too):
            life.cut = life.since = life.end
            life.deadline, life.spare, self.is_late = spare if (spare, 0) > newest else 0, 0, True

    def written_at(self, write: Update) -> Time:
        """A region's increments form totals, each of which is as new as its last increment."""
        total = (each for each in self.writes if each.action == "count" and each.total == write.total)
        return max(map(_time, total)) if write.action == "count" else write.time

    def permanent_from(self, region: int) -> Time:
        """From when on a region's writes belong to a creation."""
        created = (time for time, creator in self.creations.items() if creator >> 16 == region >> 16)
        runs = (each.entry for each in self.runs if each.region == region)
        return min([NEVER, *created, *(run.joined for run in runs if run.basis in self.creations)])

    def collect(self) -> View:
        """Take from `shown` what garbage collection removes of expired creations that a permanent one outlasts."""
        ends = [_end(each.entry) for each in self.outlasted]
        if any(_end(each.entry)[0] > self.now_ms for each in self.outlasted + self.outlasted_survivors):
            return self

        def has_ended(write: Update) -> bool:
            time = self.written_at(write)
            if any(each.region == write.region and time <= each.time for each in self.outlasted_survivors):
                return True
            return time < min(max(ends, default=START), self.permanent_from(write.region))

        self.shown = [each for each in self.shown if not has_ended(each)]
        return self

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


def _is_renewed(creation: Entry, entries: list[Update]) -> bool:
    """Whether the key that had expired before a creation was renewed in time."""
    return any(each.entry.since < creation.cut < (each.entry.until, 0) for each in entries)


def _outlasted(fresh: list[Update], stale: list[Update], life: Lifetime) -> tuple[list[Update], list[Update]]:
    """The TTLs that a creation outlasts: those for its lifetime, and those for the survivors of a delete."""
    if life.deadline != inf:
        return [], []
    own = [
        each for each in fresh if each.entry.since >= life.since and (each.entry.until or each.entry.cut > life.since)
    ]
    survivors = [each for each in stale if each.entry.follows_writes]
    return ([], []) if any(each.entry.until == inf for each in own + survivors) else (own, survivors)


def _end(entry: Entry) -> Time:
    return (entry.until, 0) if entry.until else entry.cut


def _since(update: Update) -> tuple[Time, Time]:
    return update.entry.since, update.time


def _time(update: Update) -> Time:
    return update.time


class Replica:
    """One region, named by an origin. It takes SET, INCRBY, SADD, SREM, HSET, HDEL, DEL, PEXPIRE and PERSIST."""

    def __init__(self, region: int) -> None:
        self.region, self.updates = region, set()

    def run(self, time: Time, command: str) -> None:
        name, _, *words = command.split()
        view, update = View(self.updates, time[0]), Update(self.region, time)
        stable = max((each.time for each in self.updates if each.is_stable), default=START)
        basis = max(stable, view.life.basis, view.register.time if view.register else START)
        entry = Entry(since=time, cut=view.life.cut, basis=basis)
        if getattr(self, f"_{name}")(view, update, entry, *words) is not False:
            replaced = view.runs if update.entry and update.entry.role == "run" else view.entries
            update.replaces |= {each for each in replaced if each.region == self.region and update.entry}
            self.updates.add(update)

    def _give_ttl(self, view, update, entry, until):
        life = view.life
        before = 0 if view.deadline == inf else view.deadline
        spare = max(before, life.spare)
        since = min(life.since if life.since > START else min(map(view.written_at, view.shown)), entry.since)
        own = [each for each in self.updates if each.region == self.region and not each.is_stable]
        last = max(own, key=_time, default=None)
        follows = bool(last) and (last not in view.entries or not last.entry.until or last.entry.follows_writes)
        spare = spare if spare > until else 0
        update.entry = Entry(until, since, entry.cut, entry.basis, spare, "", follows)
        unstable = [each for each in view.entries if not each.is_stable and until < inf]
        update.entry.is_first = any(
            each.entry.is_first or (each.entry.role == "creation" and each.region != self.region) for each in unstable
        )
        update.replaces = set(view.entries)

    def _pexpire(self, view, update, entry, milliseconds, condition=""):
        until = update.time[0] + int(milliseconds)
        if not view.shown or not CONDITIONS[condition](view.deadline, until):
            return False
        return self._give_ttl(view, update, entry, until)

    def _persist(self, view, update, entry):
        has_ttl = view.deadline != inf or bool(view.outlasted or view.outlasted_survivors)
        return bool(view.shown) and has_ttl and self._give_ttl(view, update, entry, inf)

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
        has_others = len(view.entries) > len(update.replaces)
        if any(each.entry.role == "creation" for each in view.entries):
            update.replaces = set(view.entries)
        if until or cut > START:
            update.entry = Entry(until, update.time, cut, update.time)
        if update.entry or has_others:
            update.born = update.time

    def _del(self, view, update, entry):
        update.action, update.removes = "delete", set(view.writes)
        if view.deadline != inf and not _takes_updates(view):
            update.replaces, update.born = set(view.entries), update.time
        else:
            self._empty(view, update)

    def _empty(self, view, update):
        if view.deadline == inf and view.creations:
            update.replaces = set(view.runs)
            for creation in (each for each in view.entries if each.entry.role == "creation"):
                update.empties[creation] = max(each.time for each in self.updates if each.region == creation.region)

    def _add(self, view, update, entry):
        """What every write of an element or increment does to the TTL."""
        if view.shown:
            return self._update(view, update)
        has_expired = view.has_expired and view.unhidden
        unstable = max((each.time for each in self.updates if not each.is_stable), default=START)
        update.born = START if has_expired else unstable
        entry = replace(entry, cut=view.cut_of_expired() if view.has_expired else entry.cut, role="creation")
        if update.born > START:
            entry = replace(entry, basis=update.time)
            update.removes |= set(view.writes) - set(view.unhidden)
        update.entry, update.replaces = entry, set(view.entries)
        return None

    def _update(self, view, update):
        """A write that builds on an unstable creation or TTL, or on one that outlasts another, says so in a run."""
        life, has_ttl = view.life, view.deadline != inf
        stable = max((each.time for each in self.updates if each.is_stable), default=START)
        if has_ttl:
            bases = [each.time for each in view.entries if each.entry.until]
        else:
            bases = [time for time, creator in view.creations.items() if creator != self.region]
            bases += [view.register.time] if view.register in view.shown else []
        awaited = max([START, *bases, *(each.entry.since for each in view.runs)])
        if awaited > stable and (life.region != self.region or not has_ttl or view.is_late):
            update.entry = self._run(view, update, awaited)
        elif view.outlasted or view.outlasted_survivors:
            update.entry = self._run(view, update, max(view.creations))
        elif not has_ttl and all(each.is_stable and each.entry.role for each in view.entries):
            update.replaces = set(view.entries)

    def _run(self, view, update, awaited):
        before = next((each.entry for each in view.runs if each.region == self.region), None)
        created = max((time for time, creator in view.creations.items() if creator == self.region), default=None)
        previous = max((each.time for each in self.updates if each.region == self.region), default=START)
        written = before.written if before else previous if created and created < previous else START
        run = Entry(since=awaited, role="run", written=written if update.action == "count" else update.time)
        if view.deadline != inf:
            return replace(run, spare=view.deadline)
        if created or not view.creations:
            return run
        joined, basis = update.time, max(view.creations)
        if before and before.joined < NEVER and before.basis in view.creations:
            joined, basis = before.joined, before.basis
        elif before and not (view.outlasted or view.outlasted_survivors):
            joined = min(joined, before.joined)
        update.joins = {each for each in view.entries if each.time == basis}
        return replace(run, joined=joined, basis=basis)

    def _incrby(self, view, update, entry, amount):
        update.action, update.value = "count", amount
        self._add(view, update, entry)
        if view.shown and view.register in view.writes and not view.register.keeps_ttl:
            update.born = view.register.time
        own = [each for each in view.writes if each.action == "count" and each.region == self.region]
        last = max(own, key=_time, default=None)
        update.total = last.total if last in view.shown else update.time
        if last not in view.shown:
            # A region keeps one earlier total for a renewal.
            update.removes |= {each for each in own if each.total != last.total}

    def _hset(self, view, update, entry, name, value=""):
        update.action, update.name, update.value = "add", name, value
        self._add(view, update, entry)
        update.removes |= {each for each in view.unhidden if each.name == name}

    def _hdel(self, view, update, entry, name):
        update.removes = {each for each in view.shown if each.name == name}
        if len(update.removes) == len(view.shown):
            self._empty(view, update)
        return bool(update.removes)

    _sadd, _srem = _hset, _hdel


def _takes_updates(view: View) -> bool:
    """Whether concurrent updates could survive a delete: they do not of a text."""
    return all(each.value.isdigit() for each in view.unhidden if each.action == "set")
