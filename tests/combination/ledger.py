"""The values that each key may have, given the replies that clients have got since the last checkpoint."""

from collections import defaultdict

from tests.combination.contents import shown


class OneOf:
    """A key with one writer. None stands for its absence."""

    def __init__(self, *values):
        self.values = values

    def allows(self, value):
        return value in self.values

    def __str__(self):
        return " or ".join(map(shown, self.values))


class Flushed:
    """A key that a flush has deleted. A new owner may still have its former value."""

    def __init__(self, former):
        self._former = former

    def allows(self, value):
        return value is None

    def optional(self):
        return OneOf(None, self._former)

    def __str__(self):
        return "no key"


class Anything:
    """A key whose value is not predictable. Its replicas must still agree."""

    def allows(self, value):
        return True


class WholeLogin:
    """A hash in a cache, which is created with the field `user` and updated only while it exists."""

    def allows(self, value):
        return value is None or b"user" in value.content

    def __str__(self):
        return "absent, or a hash with the field user"


class _Updates:
    """The updates of a key on top of its `base` value. An update is in `unknown` from before it is sent."""

    def __init__(self, base):
        self.base, self.acknowledged, self.unknown = base, [], []

    def optional(self):
        """The same updates, of which a new owner may lack any."""
        weaker = type(self)(self.base)
        weaker.unknown = self.acknowledged + self.unknown
        return weaker

    def __str__(self):
        updates = f"{len(self.acknowledged)} updates, last {self.acknowledged[-3:]}, perhaps {self.unknown[-6:]}"
        return f"{shown(self.base)} with {updates}"


class Contended(_Updates):
    """A string that is written concurrently, so that any write may win."""

    def winners(self):
        return self.acknowledged

    def allows(self, value):
        if value == self.base and not self.acknowledged:
            return True
        siblings = [] if value is None else value.content if value.type == "multi" else [value.content]
        return any(each in siblings for each in self.winners() + self.unknown)


class Register(Contended):
    """A string with one writer."""

    def winners(self):
        return self.acknowledged[-1:]


class GrowingSet(_Updates):
    def allows(self, value):
        required = {*(self.base.content if self.base else ()), *self.acknowledged}
        return required <= set(value.content if value else ()) <= required.union(self.unknown)


class Sum(_Updates):
    """A counter. Its amounts are large and random, so a lost one and a repeated one do not cancel."""

    UNKNOWN_MAX = 10

    def allows(self, value):
        if self.base and self.base.type != "string":
            return False
        sums = {int(self.base.content if self.base else 0) + sum(self.acknowledged)}
        for amount in self.unknown:
            sums |= {each + amount for each in sums}
        return (value.content if value else b"0") in [b"%d" % each for each in sums]


class Ledger:
    def __init__(self):
        self.settled = defaultdict(dict)  # place -> key -> value at the last checkpoint
        self.open = defaultdict(dict)  # place -> key -> (expectation, lane)

    def expect(self, place, key, expectation, lane):
        self.open[place][key] = expectation, lane

    def updates(self, place, key, kind, lane):
        return self.open[place].setdefault(key, (kind(self.settled[place].get(key)), lane))[0]

    def replace(self, place, values):
        self.settled[place], self.open[place] = values, {}

    def violations(self, place, values):
        """(key, expectation, lane) for each key with a wrong value. The lane is None if no client has written it."""
        settled, written = self.settled[place], self.open[place]
        for key in sorted(values.keys() | settled.keys() | written.keys()):
            expectation, lane = written.get(key) or (OneOf(settled.get(key)), None)
            if not expectation.allows(values.get(key)):
                yield key, expectation, lane
