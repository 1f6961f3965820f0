"""Restricts marker keys to some regions, and searches the files and the traffic of the other one."""

from contextlib import suppress

from tests.combination import plans, search
from tests.combination.cluster import FIRST_REGION
from tests.combination.connection import Connection, Refused, Rejected
from tests.combination.contents import differences, read_database
from tests.combination.copies import check_named
from tests.combination.findings import Progress, Stuck, until
from tests.combination.tables.data import Place
from tests.support.markers import contains, files_with

DATABASE, BUCKET = 12, "restricted:"
DIAGNOSTICS = ("cluster", "cluster/slow-log", "cluster/hot-keys", "ownership")


class Markers:
    """Keys with a marker in their names and values. Only the allowed regions are asked about them."""

    def __init__(self, run, rng):
        self.run, self.cluster, self.rng = run, run.cluster, rng
        self.marker = b"MARKER%08x" % rng.getrandbits(32)
        self.outside = rng.choice(self.cluster.regions)
        self.allowed = [region for region in self.cluster.regions if region != self.outside]
        self.setting = rng.choice([f"buckets.{BUCKET}.regions", f"databases.{DATABASE}.regions"])
        self.keys = set()

    def _key(self, name):
        self.keys.add(key := b"%s%s:%s" % (BUCKET.encode(), self.marker, name.encode()))
        return key

    def write(self, stage):
        self.cluster.note(f"markers: {stage}")
        levels = ["LOCAL_QUORUM", *["GLOBAL_QUORUM", "SERIAL"] * (self.run.plan.transport != "kafka")]
        for region in self.allowed:
            for level in levels:
                until(lambda at=(region, level): self._set(*at, self._key(stage + at[1])), f"a write at {level}")
            members = [self.marker + b"%d" % number for number in range(3000)]
            large, gone = self.rng.randbytes(100_000) + self.marker, self._key("deleted")
            for words in (
                ("SADD", self._key(f"{stage}{region}"), *members),
                ("SET", self._key("large"), large, "EX", 86400),
                ("HSET", self._key(stage + "k" * 60_000), region, self.marker),
                ("EW.ONCE", self.rng.randbytes(16), "GETSET", self._key("recorded"), self.marker),
                *(
                    search.document(kind, self._key(stage + kind), self.marker.decode(), 1)[0]
                    for kind in search.SCHEMAS
                ),
                ("SADD", gone, *members),
                ("DEL", gone),
            ):
                self.cluster.command(region, DATABASE, *words)
            self.keys.remove(gone)

    def write_one(self, name):
        key = self._key(name)
        until(lambda: self._set(self.allowed[0], "LOCAL_QUORUM", key), "a write")
        return key

    def _set(self, region, level, key):
        with Connection(self.cluster.first_up(region), DATABASE, level) as connection:
            return connection.call("SET", key, self.marker)

    def in_files(self):
        self.cluster.note(f"search the files of {self.outside}")
        return [name for node in self.cluster.up(self.outside) for name in files_with(node.folder, self.marker)]

    def in_traffic(self, marker=None):
        """The starts of the messages with the marker since the last call, newest first."""
        messages = self.cluster.network.recorder.take(self.outside)
        return (message[:40] for message in reversed(messages) if contains(message, marker or self.marker))

    def in_sink(self, region):
        said, records = self.run.sinks[Place(0)].snapshot(self.cluster.first_up(region), DATABASE)
        return [f"the topic of a sink: {said}"] * (self.marker in records)

    def restrict(self, regions):
        self.cluster.must("config", "set", f"{self.setting}={','.join(regions)}", at=FIRST_REGION)

    def plan(self, regions):
        return plans.effects_of(self.run, "config", "set", f"{self.setting}={','.join(regions)}", at=self.allowed[0])

    def count_outside(self):
        """The keys under the rule that clients find in the other region, while it may store them."""
        databases, pattern = (range(16), BUCKET + "*") if BUCKET in self.setting else ([DATABASE], "*")
        return sum(len(self.cluster.command(self.outside, each, "KEYS", pattern)) for each in databases)

    def wait(self, *, restricted):
        progress = Progress()

        def is_done(node):
            status = self.cluster.get(node, "/v1/cluster")["residency"]
            if status:
                progress.observe((status["phase"], *each) for each in status["pending"].items())
                self.cluster.delete_old_files(status["pending"])
            if not (status and status["hold"] if restricted else status is None):
                raise Refused(f"{node.name}: {status}")
            return True

        until(lambda: all(map(is_done, self.cluster.nodes)), "the change of residency ends", blocked=progress.was_made)

    def check_complete(self, regions):
        def problems():
            nodes = [node for node in self.cluster.nodes if node.region in regions]
            first, *others = (read_database(node, DATABASE, "ONE") for node in nodes)
            found = [*self.keys - first.keys(), *(text for each in others for text in differences(each, first))]
            for node in nodes if self.run.indexed else ():
                found += (f"{node.name}: {text}" for text in search.differences(node, Place(DATABASE), first))
            if found:
                raise Refused(repr(found[0])[:300])

        until(lambda: not problems(), f"{regions} have and find all restricted keys")

    def in_indexes(self):
        """What the queries of the other region find."""
        found = []
        for node in self.cluster.up(self.outside) if self.run.indexed else ():
            with Connection(node, DATABASE, "ONE") as connection:
                try:
                    found += (key for kind in search.SCHEMAS for key in search.find(connection, kind, "*"))
                except Rejected as error:
                    if not str(error).startswith("RESIDENCY"):
                        raise
        return [key[:80] for key in found if self.marker in key]


def check_audit(run, *, everywhere, somewhere):
    """Every member's log has the lines `everywhere`, and some log has `somewhere`."""

    def lacking():
        logs = run.cluster.logs()
        found = [
            f"{node.name}: {line}" for node in run.cluster.nodes for line in everywhere if line not in logs[node.name]
        ]
        return found + [somewhere] * (not any(somewhere in log for log in logs.values()))

    with suppress(Stuck):
        until(lambda: not lacking(), "the audit lines", seconds=10)
    for line in lacking():
        run.report("the audit log is complete", "", line)


def restrict_and_release(run, rng, fault):
    cluster, markers = run.cluster, Markers(run, rng)
    # The clients run during the changes and faults. In between they would only slow the searches and the tools.
    run.load.pause()
    faults = rng.sample([fault, run.no_fault, run.no_fault], 3)
    topology = cluster.get(cluster.first_up(), "/v1/config")["settings"]["replication"]["topology"]
    if topology != "mesh":
        cluster.must("config", "set", f"replication.topology=hub: {markers.allowed[0]}", at=FIRST_REGION)
    if run.indexed:
        search.create(run, rng, {DATABASE})
    markers.write("before")
    until(markers.in_files, "the control: without a rule, the search finds the marker in files")
    until(lambda: any(markers.in_traffic()), "the control: without a rule, the search finds the marker in traffic")
    markers.check_complete(cluster.regions)
    plans.compare(run, markers.plan(markers.allowed), "remove", markers.outside, markers.count_outside())
    run.load.resume()
    with faults[0]:
        markers.restrict(markers.allowed)
        prompt = markers.write_one("right after the command")
    markers.wait(restricted=True)
    leaks, backup = [*markers.in_traffic(prompt), *markers.in_files()], cluster.new_path("backup")
    with Connection(cluster.first_up(markers.allowed[0])) as subscriber:
        subscriber.call("SUBSCRIBE", b"__keyspace@%d__:%s" % (DATABASE, min(markers.keys)))
    with faults[1]:
        markers.write("after")
        run.load.advance()
    run.load.pause()
    cluster.wait_ready()
    for region in (markers.outside, markers.allowed[0]):
        cluster.must("repair", "--thorough", at=region)
    said = cluster.must("backup", backup, "--output=json", at=markers.outside)
    check_named(run, "backup", Place(DATABASE), markers.keys, said)
    if run.sinks:
        until(lambda: markers.in_sink(markers.allowed[0]), "the control: an allowed region's sink has the marker")
        leaks += markers.in_sink(markers.outside)
    leaks += until(lambda: [markers.in_indexes()], f"{markers.outside} answers queries")[0]
    for path in DIAGNOSTICS:
        until(lambda path=path: [cluster.get(cluster.first_up(markers.outside), f"/v1/{path}")], f"{path} answers")
    for leak in (*leaks, *markers.in_files(), *markers.in_traffic(), *files_with(backup, markers.marker)):
        run.report("restricted keys stay in their regions", markers.outside, repr(leak))
    markers.check_complete(markers.allowed)
    effects = markers.plan([])
    run.load.resume()
    with faults[2]:
        markers.restrict([])
    markers.wait(restricted=False)
    run.load.pause()
    markers.check_complete(cluster.regions)
    plans.compare(run, effects, "copy", markers.outside, markers.count_outside())
    rule = f"only in {', '.join(markers.allowed)}"
    lines = [f"{rules}] [event=residency_{stage}]" for rules in (f'{rule}"', "[") for stage in ("begun", "ended")]
    check_audit(run, everywhere=lines, somewhere=f"RESIDENCY {markers.setting}=")
