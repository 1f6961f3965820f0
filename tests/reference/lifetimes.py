"""The rule of expiry for one key, as a function of the set of updates that a region has.

It follows docs/internals/formats/state.md. Nothing is joined, hidden in place, sealed or collected here: each
update lists what it removes, and a view is computed from scratch by the clock. A time is a pair of Unix milliseconds
and a sequence number, and a lifetime is named by the time of its first write.
"""

from dataclasses import dataclass, field, replace
from math import inf

type Time = tuple[float, int]
START: Time = (0, 0)
NEVER: Time = (inf, 0)
TOTALS_MAX = 8  # of one region: a further one displaces the last but one, if that has ended
CONDITIONS = {
    "": lambda old, new: True,
    "nx": lambda old, new: old == inf,
    "xx": lambda old, new: old != inf,
    "gt": lambda old, new: new > old,
    "lt": lambda old, new: new < old,
}


@dataclass(eq=False, slots=True)
class Ttl:
    """The writes of `life` before `since` had already ended for its writer. `is_general`: its name has no origin."""

    region: int
    life: Time
    since: Time
    until: float
    last: Time
    is_general: bool = False


@dataclass(eq=False, slots=True)
class Run:
    """A region's writes from `since` to `last`; of a claim, those of any region that have no run of their own.

    `saw`: the deadline that the last one saw; 0 if a first TTL may follow. `written`: the last that is no increment.
    """

    region: int
    life: Time | None
    since: Time
    last: Time
    saw: float = 0
    written: Time = NEVER
    is_claim: bool = False
    is_general: bool = False


@dataclass(eq=False, slots=True)
class Update:
    """`action` is set, delete, count, add, or empty if it writes nothing. `total`: when a count's total began."""

    region: int
    time: Time
    action: str = ""
    name: str = ""
    value: str = ""
    removes: set[Update] = field(default_factory=set)
    adds: list[Ttl | Run] = field(default_factory=list)
    replaces: set[Ttl | Run] = field(default_factory=set)
    summaries: list[Ttl] = field(default_factory=list)
    is_stable: bool = False
    total: Time = START


def _time(update: Update) -> Time:
    return update.time


def _after(time: Time) -> Time:
    return (time[0], time[1] + 1)


def _late_from(ttls: list[Ttl]) -> Time:
    return max((max((each.until, 0), _after(each.last)) for each in ttls), default=START)


class View:
    """What a set of updates shows at a time."""

    def __init__(self, updates: set[Update], now_ms: int) -> None:
        self.updates, self.now_ms = updates, now_ms
        removed = {gone for each in updates for gone in each.removes}
        replaced = {gone for each in updates for gone in each.replaces}
        entries = [entry for each in sorted(updates, key=_time) for entry in each.adds if entry not in replaced]
        self.summarized = [summary for each in updates for summary in each.summaries]
        self.ttls = [each for each in entries if isinstance(each, Ttl)]
        self.runs = [each for each in entries if isinstance(each, Run)]
        additions = [each for each in updates if each.action in ("count", "add")]
        self.writes = [each for each in additions if each not in removed]
        register = max((each for each in updates if each.action in ("set", "delete")), key=_time, default=None)
        self.register = register if register and register.action == "set" else None
        self.writes += [self.register] if self.register else []
        self.rest = Run(0, min((each.life for each in self.ttls), default=None), START, NEVER, is_claim=True)

        # The key lasts as long as its longest run that may have writes. Writes without a run belong to that one.
        has_elements = any(each.action == "add" for each in self.writes)
        self.filled = {self.run_of(each) for each in self.writes} - {self.rest} | set(self.runs * has_elements)
        if longest := max(self.filled, key=self._rank, default=None):
            self.deadline = max([self.deadline_of(longest), *(each.until for each in self.ttls_of(longest.life))])
            self.rest = replace(self.rest, life=longest.life, saw=0 if self.ttls_of(longest.life) else self.deadline)
            self.rest.is_general = longest.is_general
        else:
            self.rest.is_general = all(each.is_general for each in self.ttls_of(self.rest.life))
            self.deadline = max((each.until for each in self.ttls_of(self.rest.life)), default=inf)
        self.newest = max(additions, key=_time, default=None)
        newest = max(
            (each for each in additions if each.action == "add" or each in self.writes), key=_time, default=None
        )
        ttls = self.ttls_of(self.rest.life)
        if newest and self._run_at(newest.region, newest.time) is self.rest and newest.time >= _late_from(ttls):
            self.deadline = inf if any(each.until == self.deadline for each in ttls) else self.deadline
        self.shown = sorted((each for each in self.writes if self.end_of(each) > now_ms), key=_time)

    def _rank(self, run: Run) -> tuple[float, Time, Time]:
        """Of equally long runs, the one whose deadline was written last."""
        deadline = self.deadline_of(run)
        given = (each.last for each in self.ttls_of(run.life) if each.until == deadline)
        return deadline, max(given, default=run.last), run.life

    def ttls_of(self, life: Time | None) -> list[Ttl]:
        return [each for each in self.ttls if each.life == life]

    def creator_of(self, life: Time | None) -> int | None:
        return next((each.region for each in self.updates if each.time == life), None)

    def deadline_of(self, run: Run, time: Time | None = None) -> float:
        """Of the run's write at a time, by default of its last one."""
        time, ttls = time or run.last, self.ttls_of(run.life)
        ttls = ttls or ([] if run.saw else [each for each in self.summarized if each.life == run.life])
        deadline = max((each.until if each.since <= time else each.since[0] for each in ttls), default=0)
        late = _late_from(ttls)
        # Late increments that saw no TTL end with it, or a rate limiter would become permanent.
        if time < late or (ttls and not run.saw and run.written < late):
            return deadline
        return max(deadline, run.saw or inf)

    def _run_at(self, region: int, time: Time) -> Run:
        covering = [each for each in self.runs if each.since <= time <= each.last]
        own = [each for each in covering if not each.is_claim and each.region >> 16 == region >> 16]
        claims = [each for each in covering if each.is_claim]
        return max(own, key=lambda each: each.since) if own else max(claims, key=self.deadline_of, default=self.rest)

    def run_of(self, write: Update) -> Run:
        run = self._run_at(write.region, self.written_at(write))
        if write.action == "set" and run.is_claim:
            return Run(write.region, write.time, write.time, write.time, written=START)
        return run

    def written_at(self, write: Update) -> Time:
        """A region's increments form totals, each of which is as new as its last increment."""
        total = (each for each in self.writes if each.action == "count" and each.total == write.total)
        return max(map(_time, total)) if write.action == "count" else write.time

    def end_of(self, write: Update) -> float:
        return min(self.deadline_of(self.run_of(write), self.written_at(write)), self.deadline)

    def value(self) -> dict[str, str] | str | None:
        if any(each.action == "add" for each in self.shown):
            return {each.name: each.value for each in self.shown}
        if any(each.action == "count" for each in self.shown):
            return str(sum(int(each.value) for each in self.shown))
        return self.shown[0].value if self.shown else None


def _is_older(view: View, ttl: Ttl, other: Ttl) -> bool:
    return ttl.life < other.life and view.creator_of(ttl.life) == view.creator_of(other.life)


class Replica:
    """One region, named by an origin. It takes SET, INCRBY, SADD, SREM, HSET, HDEL, DEL, PEXPIRE and PERSIST."""

    def __init__(self, region: int) -> None:
        self.region, self.updates = region, set()

    def run(self, time: Time, command: str) -> None:
        name, _, *words = command.split()
        view, update = View(self.updates, time[0]), Update(self.region, time)
        if getattr(self, f"_{name}")(view, update, *words) is False:
            return
        is_emptied = (
            view.deadline == inf and view.shown and update.action in ("", "delete") and update.removes >= {*view.shown}
        )
        if update.adds or update.action == "set" or is_emptied:
            self._forget(view, update, is_emptied=is_emptied)
        if update.action == "set" and not any(isinstance(each, Run) and not each.is_claim for each in update.adds):
            # It does not wait for the other regions' entries.
            update.replaces = {
                each for each in update.replaces if each.region == self.region or self._is_stable(each.last)
            }
        self.updates.add(update)

    def _is_stable(self, time: Time | None) -> bool:
        return time is None or any(each.is_stable and each.time >= time for each in self.updates)

    def _life(self, view: View) -> Time:
        """The stable updates are those of one lifetime."""
        return view.rest.life or min(map(_time, self.updates))

    def _is_settled(self, view: View) -> bool:
        runs = [*view.runs, *view.filled, view.rest]
        return all(self._is_stable(each.life) for each in runs) and len(view.shown) == len(view.writes)

    def _claim(self, view: View, update: Update, last: Time, deadline: float, general: Time | None = None) -> None:
        claims = [each for each in view.runs if each.is_claim and each not in update.replaces]
        ended = [each for each in claims if (view.deadline_of(each), 0) <= _after(each.last)]
        since = max((_after(each.last) for each in ended), default=START)
        # A birth writes the other claims again, so that they keep their writes.
        for claim in [each for each in claims if each.last >= since and deadline <= view.now_ms]:
            update.adds.append(replace(claim, region=self.region, saw=view.deadline_of(claim)))
            update.replaces.add(claim)
            since = max(since, _after(claim.last))
        if since <= last:
            claim = Run(self.region, general or self._life(view), since, last, deadline, is_claim=True)
            update.adds.append(replace(claim, is_general=bool(general) or view.rest.is_general))

    def _give_ttl(self, view, update, until):
        lives = {each.life for each in view.filled if view.deadline_of(each) > view.now_ms} | {self._life(view)}
        lives |= {view.register.time} if view.register in view.shown else set()
        # A region that took the key for permanent has given its late writes no run.
        writers = {each.region for each in (*view.runs, *view.ttls)}
        unstable = [each for each in self.updates if not each.is_stable]
        has_elements = any(each.action == "add" for each in self.updates)
        written = (each for each in unstable if has_elements or each.action == "count")
        last_ms = max((each.time[0] for each in written if each.region not in writers), default=0)
        late_life = next((each.life for each in view.ttls if each.is_general and each.until <= last_ms), None)
        lives |= {late_life} - {None}
        live = [each.since for each in view.ttls_of(view.rest.life) if each.until > view.now_ms]
        has_ended = view.ttls_of(view.rest.life) and min(live, default=NEVER) > START
        is_settled = self._is_settled(view) and not has_ended
        for life in lives:
            ttls = view.ttls_of(life)
            since = min([_late_from(ttls), *(each.since for each in ttls if each.until > view.now_ms)])
            is_general = is_settled or any(each.is_general for each in ttls)
            update.adds.append(Ttl(self.region, life, since, until, update.time, is_general))
            update.replaces.update(ttls)
        if is_settled:
            update.replaces |= {each for each in view.runs if self._is_stable(each.last)}
        if until < inf and (late_life or (view.deadline == inf and unstable and (is_settled or view.rest.is_general))):
            self._claim(view, update, update.time, until, late_life or self._life(view))

    def _pexpire(self, view, update, milliseconds, condition=""):
        until = update.time[0] + int(milliseconds)
        return bool(view.shown) and CONDITIONS[condition](view.deadline, until) and self._give_ttl(view, update, until)

    def _persist(self, view, update):
        has_ttl = view.deadline < inf or bool(View(self.updates, 1 << 62).shown != view.shown)
        has_ttl |= any(view.now_ms < view.deadline_of(each) < inf for each in view.filled)
        return bool(view.shown) and has_ttl and self._give_ttl(view, update, inf)

    def _end_runs(self, view, update, *, keeps_ended):
        for run in (*view.runs, view.rest) if keeps_ended else ():
            ttls = view.ttls_of(run.life)
            cut = min([_late_from(ttls), *(each.since for each in ttls if each.until > view.now_ms)])
            end = view.deadline if run is view.rest else view.deadline_of(run)
            if run.since < cut and (hidden_from := view.deadline_of(run, run.since)) <= view.now_ms < end:
                claim = Run(self.region, run.life, run.since, (cut[0], cut[1] - 1), hidden_from, is_claim=True)
                update.adds.append(replace(claim, is_general=run.is_general))
        for run in view.runs:
            if view.deadline_of(run) > view.now_ms or not (keeps_ended or run.is_claim):
                update.replaces.add(run)

    def _forget(self, view, update, *, is_emptied):
        """An update that adds entries drops the runs without writes, and the TTLs that no run needs any more."""
        update.replaces |= {each for each in view.runs if each not in view.filled and not each.is_claim}
        runs = [each for each in (*view.runs, *update.adds) if isinstance(each, Run) and each not in update.replaces]
        used = {each.life for each in runs} | ({view.rest.life} if view.shown and update.action != "set" else set())
        used |= {view.register.time} if view.register and update.action != "set" else set()
        unused = [each for each in view.ttls if each.life not in used and each not in update.replaces]
        own = [each for each in unused if each.region == self.region and each.last != each.life and not each.is_general]
        for ttl in unused:
            if self._is_stable(ttl.last) or ttl.last == ttl.life:
                update.replaces.add(ttl)
            elif is_emptied or (ttl in own and any(_is_older(view, ttl, each) for each in own)):
                update.replaces.add(ttl)
                update.summaries += [] if ttl.is_general else [replace(ttl, since=START, last=START)]

    def _begin(self, view, update, *, keeps_ended):
        """What a write that begins a lifetime does to the earlier ones."""
        self._end_runs(view, update, keeps_ended=keeps_ended)
        ttls = view.ttls_of(view.rest.life)
        may_be_missed = any(each.last != each.life and not self._is_stable(each.last) for each in ttls)
        if view.deadline <= view.now_ms and (keeps_ended or may_be_missed):
            end = max(
                (view.deadline, 0), _late_from(ttls), _after(view.newest.time) if view.newest and keeps_ended else START
            )
            self._claim(view, update, (end[0], end[1] - 1), view.deadline)

    def _join(self, view, update):
        """A write joins the longest lifetime. It needs no run if all members know that the key is permanent."""
        is_known = not view.summarized and all(self._is_stable(each.last) for each in view.ttls)
        if view.deadline == inf and self._is_settled(view) and is_known:
            update.replaces.update(view.runs, view.ttls)
            return
        own = [each for each in view.runs if each.region == self.region and not each.is_claim and each.life]
        last = max(own, key=lambda each: each.last, default=None)
        if last in view.filled and last not in update.replaces and view.deadline_of(last) >= view.deadline:
            run = replace(last, last=update.time)
            update.replaces.add(last)
        else:
            run = Run(self.region, self._life(view), update.time, update.time, written=START)
            run.is_general = view.rest.is_general
        is_known = view.deadline < inf or view.ttls_of(view.rest.life) or self._is_stable(run.life)
        run.saw = view.deadline if is_known else 0
        run.written = run.written if update.action == "count" else update.time
        update.adds.append(run)

    def _set(self, view, update, value, option="", milliseconds=0):
        update.action, update.value, update.removes = "set", value, set(view.writes)
        until = update.time[0] + int(milliseconds) if option == "px" else 0
        if view.shown and view.deadline != inf and (option == "keepttl" or until == view.deadline):
            self._end_runs(view, update, keeps_ended=False)
            self._join(view, update)
            return
        self._begin(view, update, keeps_ended=False)
        if until:
            update.adds.append(Ttl(self.region, update.time, START, until, update.time))

    def _del(self, view, update):
        update.action, update.removes = "delete", set(view.writes)
        self._end_runs(view, update, keeps_ended=False)

    def _add(self, view, update):
        if view.shown:
            self._join(view, update)
            return
        self._begin(view, update, keeps_ended=bool(view.writes))
        written = START if update.action == "count" else update.time
        update.adds.append(Run(self.region, update.time, update.time, update.time, written=written))

    def _incrby(self, view, update, amount):
        update.action, update.value = "count", amount
        self._add(view, update)
        own = [each for each in view.writes if each.action == "count" and each.region == self.region]
        last = max(own, key=_time, default=None)
        life = next((each.life for each in update.adds if isinstance(each, Run) and not each.is_claim), view.rest.life)
        continues = last in view.shown and view.run_of(last).life in (life, None)
        update.total = last.total if continues else update.time
        totals = sorted({each.total for each in own})
        if not continues and len(totals) >= TOTALS_MAX:
            update.removes |= {each for each in own if each.total == totals[-2] and each not in view.shown}

    def _hset(self, view, update, name, value=""):
        update.action, update.name, update.value = "add", name, value
        self._add(view, update)
        update.removes |= {each for each in view.shown if each.name == name}

    def _hdel(self, view, update, name):
        update.removes = {each for each in view.shown if each.name == name}
        if len(update.removes) == len(view.shown):
            self._end_runs(view, update, keeps_ended=True)
        return bool(update.removes)

    _sadd, _srem = _hset, _hdel
