"""The allowed regions collect the tombstones of restricted keys while another region is away, and none comes back."""

from itertools import product

from everwrite.replica.space.erasing import stored_names
from tests.simulation.scenarios.residency import ResidencyScenario

WRITES = (b"SET %s v", b"SADD %s m n", b"INCR %s", b"HINCRBY %s f 2", b"RPUSH %s x", b"ZADD %s 1 m")


class OutageScenario(ResidencyScenario):
    """The last region is the excluded one."""

    sizes = ((1, 1), (1, 1, 1), (1, 1, 1), (1, 1, 1, 1), (3, 1, 1), (3, 2), (4, 1, 1), (1, 1, 4))

    def begin(self):
        super().begin()
        *self.allowed, last = self.regions
        self.outside = self.regions[last]
        self.inside = [node for node in self.nodes if node not in self.outside]
        self.deleted = set()

    def run(self):
        random = self.random
        self.begin()
        self.churn(b"a:early", self.nodes, WRITES[:2])
        self.operations = 0
        self.restrict(self.allowed, settle=False)
        for _ in range(10):  # the excluded region writes until it is refused
            self.operations += 1
            self.request(self.outside[0])
            self.wait(0.1)
        self.settle()
        self.isolate_outside(crash=random.random() < 0.5)
        for number in range(2):
            self.churn(b"a:round%d" % number, self.inside)
            self._disturb()
        self.wait_for_collection()
        self.world.count("collected keys", len(self.deleted))
        self.world.count("scopes", sum(bool(node.store.key_horizons().scopes) for node in self.inside))
        self._watch()
        if len(self.inside) > 1 and random.random() < 0.5:
            self.replace_store(random.choice(self.inside))
            self.wait(5.0)
        elif len(self.allowed) > 1 and random.random() < 0.7:
            regions = random.choice([[], [*self.regions][1:]])
            self.restrict(regions, settle=False)
        self.settle()
        self.check()
        self.wait_for_one_horizon()
        return self.world.counts

    def change_rules(self, node):
        """Clients only write."""

    def restrict(self, regions, settle=True):
        self.configure(f"buckets.a:.regions={','.join(regions)}", settle=settle)

    def isolate_outside(self, crash):
        for node in self.outside if crash else ():
            node.crash()
        for pair in product(self.inside, self.outside):
            self.network.cut(*pair)

    def churn(self, prefix, nodes, writes=WRITES):
        """Write keys of several types, and delete them through other nodes, or let them expire."""
        keys = [b"%s%d" % (prefix, number) for number in range(len(writes))]
        for key, write in zip(keys, writes, strict=True):
            self.ask(self.random.choice(nodes), *(write % key).split())
        end = self.world.now + 60.0
        while alive := [key for key in keys if any(self._has(node, key) for node in nodes)]:
            assert self.world.now < end, f"{alive} cannot be deleted"
            self.wait(0.5)
            for key in alive:
                self.ask(self.random.choice(nodes), *self.random.choice([(b"DEL", key), (b"PEXPIRE", key, b"50")]))
            self.wait(0.5)
        self.deleted.update(keys)

    def _has(self, node, key):
        node.enter()
        return node.store.why(key)["type"] != "none"

    def _disturb(self):
        """Client requests amid faults in the allowed regions."""
        for _ in range(40):
            node, other, draw = self.random.choice(self.inside), self.random.choice(self.inside), self.random.random()
            if draw < 0.03 and node.up:
                self.world.count("crashes")
                node.crash()
                self.world.after(self.random.random(), self.start, node)
            elif draw < 0.08 and node is not other:
                self.network.cut(node, other)
                self.world.after(3 * self.random.random(), self.network.heal, node, other)
            elif node.up:
                self.operations += 1
                self.request(node)
            self.wait(0.15)
        self.wait(3.0)

    def tombstones(self, node):
        node.enter()
        node.store.compact(keep_log=True)
        return self.deleted.intersection(stored_names(node.store.database, b""))

    def wait_for_collection(self, seconds=150.0):
        end = self.collection_deadline(seconds)
        while kept := {node: keys for node in self.inside if node.up and (keys := self.tombstones(node))}:
            assert self.world.now < end, f"garbage collection is stuck: {kept}"
            self.wait(2.0)

    def resurrected(self):
        return {(node, key) for node in self.nodes if node.awake for key in self.deleted if self._has(node, key)}

    def _watch(self):
        assert not (found := self.resurrected()), f"deleted keys are back: {found}"
        self.world.after(0.2, self._watch)

    def wait_for_one_horizon(self):
        end = self.collection_deadline(60.0)
        while any(node.store.key_horizons().scopes for node in self.nodes):
            assert self.world.now < end, "the horizon of all keys does not catch up"
            self.wait(1.0)
