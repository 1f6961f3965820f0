"""What clients see while links are cut, and the promises that it must keep. Real and simulated clusters share it."""

from bisect import bisect_left
from collections import Counter, defaultdict
from itertools import pairwise, product

RESUME_SECONDS = 10.0
# Ends the name of a client that writes at ONE. Its writes travel in its node's log, and all others in the leader's.
AT_ONE = "@ONE"
KINDS = ("plain", "homed", "replication")  # of delays
# The ways in which a node can lose a link: its packets are dropped silently, or a firewall rejects its connections.
# `out` and `in` affect only the packets or dials from and to that node.
CUTS = ("dropped", "dropped-out", "dropped-in", "refused", "refused-out", "refused-in")
# The nodes of two regions of three, by their roles when the cut begins. `away` forwards its homed writes to `home`.
POSITIONS = [f"{site}.{role}" for site in ("home", "away") for role in ("leader", "follower1", "follower2")]
FAR_ENDS = ("region", "witness", "both", "neighbour")


def ends_of(position, far, regions, witness):
    """The node at a position, and the nodes that it loses. `regions` has the nodes of each site, leader first."""
    site, role = position.split(".")
    local, [remote] = regions[site], [nodes for name, nodes in regions.items() if name != site]
    index = int(role.removeprefix("follower")) if role != "leader" else 0
    # Each node loses the next one, so the three positions cover the three links of a region.
    ends = {"region": remote, "witness": [witness], "both": [*remote, witness], "neighbour": [local[(index + 1) % 3]]}
    return local[index], ends[far]


def directed(near, far, how):
    """The (sender, receiver) pairs that a cut between two groups of nodes affects."""
    outbound = [*product(near, far)] * (not how.endswith("-in"))
    return outbound + [*product(far, near)] * (not how.endswith("-out"))


class LinkHistory:
    """At each of the nodes `names`, two clients increment plain counters of their own, and one a shared, homed counter.

    A fourth reads all plain counters from its node's replica. `writers` names the plain clients. `clock` gives seconds.
    """

    def __init__(self, names, clock):
        self._clock = clock
        self.writers = [name + level for name in names for level in ("", AT_ONE)]
        clients = {"plain": self.writers, "homed": names}
        # Each history is a list of (time, value), oldest first.
        self._writes = {kind: {name: [] for name in clients[kind]} for kind in clients}
        self._errors = {kind: {name: [] for name in clients[kind]} for kind in clients}
        self._seen = {(writer, reader): [] for writer in self.writers for reader in names}
        self._holders = defaultdict(list)

    def wrote(self, kind, name, value):
        self._writes[kind][name].append((self._clock(), value))

    def failed(self, kind, name, error):
        self._errors[kind][name].append((self._clock(), str(error)))

    def saw(self, writer, reader, value):
        self._seen[writer, reader].append((self._clock(), int(value or 0)))

    def held(self, roles):
        """Record the holder of each of these roles."""
        for role, holder in roles.items():
            self._holders[role].append((self._clock(), holder))

    def has_progressed(self, since):
        """Whether every client has written after `since`, and every replica has those plain writes."""
        if not all(each and each[-1][0] > since for kind in self._writes.values() for each in kind.values()):
            return False
        owed = {name: writes[bisect_left(writes, (since,))][1] for name, writes in self._writes["plain"].items()}
        return all(seen and seen[-1][1] >= owed[writer] for (writer, _), seen in self._seen.items())

    def violations(self, start, end):
        """The promises that were broken between these times. A role flaps if it returns to an earlier holder."""
        delays, moves = self._delays(start, end), self._moves(start, end)
        found = []
        for kind in KINDS:
            if late := [what for what, delay in delays.items() if what.startswith(kind) and delay > RESUME_SECONDS]:
                slowest = max(late, key=delays.get)
                others = f", and {len(late) - 1} similar stalls" * (len(late) > 1)
                found.append(f"no {slowest} for {delays[slowest]:.1f} s{others}")
        found += [f"a plain write failed {text}" for text in self._errors_of("plain", start, end)]
        return found + [f"the {role} flaps: {names}" for role, names in moves.items() if len({*names}) < len(names)]

    def summary(self, start, end):
        """The longest delays, the roles that have moved, and the errors of homed writes."""
        delays, lines = self._delays(start, end), []
        for kind in KINDS:
            slowest = max((each for each in delays if each.startswith(kind)), key=delays.get)
            lines.append(f"{delays[slowest]:.1f} s without {slowest}")
        lines += [f"{role}: {' > '.join(names)}" for role, names in self._moves(start, end).items()]
        return lines + [f"a homed write failed {text}" for text in self._errors_of("homed", start, end)]

    def miscounts(self):
        """The replies that show a lost or repeated increment."""
        found = []
        for name, writes in self._writes["plain"].items():
            values = [value for _, value in writes]
            is_exact = not (name.endswith(AT_ONE) or self._errors["plain"][name])
            if is_exact and values != list(range(1, len(values) + 1)):
                found.append(f"the plain counter of {name} went {values}")
        # A failover may lose the last writes of the former home.
        if len({holder for _, holder in self._holders["home"]}) == 1:
            counts = Counter(value for writes in self._writes["homed"].values() for _, value in writes)
            found += [f"the home has issued {value} twice" for value, count in counts.items() if count > 1]
        return found

    def _delays(self, start, end):
        """The longest pause of each client's writes, and the longest lag from each node to each replica."""
        found = {}
        for kind, clients in self._writes.items():
            for name, writes in clients.items():
                times = [start, *(at for at, _ in writes if start < at < end), end]
                found[f"{kind} writes at {name}"] = max(later - earlier for earlier, later in pairwise(times))
        for (writer, reader), seen in self._seen.items():
            lags = [0.0]
            for written, value in self._writes["plain"][writer]:
                if start < written < end:
                    arrived = next((at for at, shown in seen if shown >= value), end)
                    lags.append(min(arrived, end) - written)
            found[f"replication from {writer} to {reader}"] = max(lags)
        return found

    def _errors_of(self, kind, start, end):
        texts = ((name, text) for name, errors in self._errors[kind].items() for at, text in errors if start < at < end)
        return [f"{count} x at {name}: {text}" for (name, text), count in Counter(texts).items()]

    def _moves(self, start, end):
        """For each role that has moved, its holder at `start` and then each successor."""
        found = {}
        for role, holders in self._holders.copy().items():
            first = max(0, bisect_left(holders, (start,)) - 1)
            names = [None, *(holder for at, holder in holders[first:] if at < end)]
            found[role] = [later for earlier, later in pairwise(names) if later != earlier]
        return {role: names for role, names in found.items() if len(names) > 1}
