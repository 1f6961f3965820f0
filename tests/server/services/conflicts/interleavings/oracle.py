"""One server's behaviour as a graph of states, which is explored on demand."""

from __future__ import annotations

from functools import cache
from itertools import product
from typing import NamedTuple

from tests.server.services.conflicts.interleavings.domains import Domain
from tests.server.services.conflicts.interleavings.wire import PONG, case_names, encoded, run_cases
from tests.support.regions import Region

LENGTH_MAX = 3
# Their replies hand out a value or a lock, so they must fit the order too. Other replies may be stale.
HANDING_OUT = ("lpop", "zpopmin", "smove", "getdel", "getset", "hsetnx", "xreadgroup", "xclaim", "json.arrpop")
READS = ("get", "smembers", "lrange")
ELAPSE = "elapse"


class Unit(NamedTuple):
    """Commands that run together: one, or a transaction. `decisive`: the indexes of those whose replies count."""

    commands: tuple[str, ...]
    atomic: bool
    decisive: tuple[int, ...]


# A unit, and the replies that count.
Observed = tuple[Unit, tuple[bytes, ...]]


@cache
def units_of(sequence: tuple[str, ...], side: int, *, atomic: bool) -> tuple[Unit, ...]:
    """A sequence as the region `side` (1 or 2) sends it. A read counts if its transaction then deletes the key."""
    commands = tuple(each.replace("@", str(side)) for each in sequence)
    groups = [commands] if atomic else [(each,) for each in commands]
    return tuple(
        Unit(group, atomic, tuple(at for at in range(len(group)) if _is_decisive(group[at].split(), group[at:])))
        for group in groups
    )


def _is_decisive(words: list[str], rest: tuple[str, ...]) -> bool:
    locks = words[0] == "set" and words[-1] == "nx"
    return words[0] in HANDING_OUT or locks or (words[0] in READS and "del k" in rest)


def _is_idle_eviction(side: list[Observed]) -> bool:
    """Whether no write follows an eviction, so that no client can tell it from none."""
    return side[0][0].commands == ("evict",) and all(
        unit.commands[0].startswith(("evict", "pexpire")) for unit, _ in side
    )


class Oracle:
    """A state is what the domain's reads return."""

    def __init__(self, single: Region, domain: Domain) -> None:
        self._single, self._domain, self._names = single, domain, case_names()
        self._reads = encoded(tuple(domain.reads.split(" / ")))
        self._paths: dict[bytes, tuple[str, ...]] = {}
        self._steps: dict[tuple[bytes, str], tuple[bytes, bytes]] = {}
        self.empty = self.start("")

    def start(self, setup: str) -> bytes:
        """The state after a setup."""
        return self._visit(tuple(setup.split(" / ")) if setup else ("exists k",))[1]

    def step(self, state: bytes, command: str) -> tuple[bytes, bytes]:
        """The reply to a command, and the next state."""
        if (found := self._steps.get((state, command))) is None:
            found = self._steps[state, command] = self._visit((*self._paths[state], self._translated(state, command)))
        return found

    def run(self, state: bytes, unit: Unit) -> tuple[tuple[bytes, ...], bytes]:
        """The decisive replies of a unit, and the next state."""
        replies = []
        for command in unit.commands:
            reply, state = self.step(state, command)
            replies.append(reply)
        return tuple([replies[at] for at in unit.decisive]), state

    def explains(self, state: bytes, sides: list[list[Observed]], final: bytes) -> bool:
        """Whether some interleaving of the regions' units, and of the expiry, gives their replies and `final`."""
        clock = [[(Unit((ELAPSE,), False, ()), ())]] if self._domain.expiring else []
        return self._reaches(state, [*sides, *clock], final)

    def sequences(self) -> list[tuple[str, ...]]:
        """One sequence of each class: those with the same commands, and the same effect on each nearby state."""
        commands = self._domain.commands.split(" / ")
        probes = {self.start(setup) for setup in self._domain.setups}
        probes |= {self.step(state, each.replace("@", "2"))[1] for state in probes for each in commands}
        classes: dict[object, tuple[str, ...]] = {}
        for length in range(1, LENGTH_MAX + 1):
            for sequence in product(commands, repeat=length):
                (unit,) = units_of(sequence, 1, atomic=True)
                if all(at in unit.decisive for at, each in enumerate(sequence) if each.split()[0] in READS):
                    effect = tuple(self.run(state, unit) for state in sorted(probes))
                    classes.setdefault((frozenset(sequence), effect), sequence)
        return list(classes.values())

    def _reaches(self, state: bytes, sides: list[list[Observed]], final: bytes) -> bool:
        for number, side in enumerate(sides):
            if not side:
                continue
            rest = [*sides[:number], side[1:], *sides[number + 1 :]]
            replies, after = self.run(state, side[0][0])
            if replies == side[0][1] and self._reaches(after, rest, final):
                return True
            if _is_idle_eviction(side) and self._reaches(state, rest, final):
                return True
        return state == final and not any(sides)

    def _translated(self, state: bytes, command: str) -> str:
        """Expiry and eviction as deletes."""
        if command == ELAPSE:
            return "del k" if b"+?" in state else "exists k"
        if command == "evict":
            spared = self._domain.eviction.startswith("volatile") and state.endswith(b":-1\r\n" + PONG)
            return "exists k" if spared else "del k"
        return command

    def _visit(self, path: tuple[str, ...]) -> tuple[bytes, bytes]:
        name = next(self._names)
        text = b"".join(encoded((each,)) for each in path)
        replies, state, _ = run_cases(self._single, [(name, text), (name, self._reads), (name, encoded(("del k j",)))])
        self._paths.setdefault(state, path)
        return replies.split(PONG)[-2], state
