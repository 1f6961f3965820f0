"""A live import from Redis through a fault and its cut-over, and the guard that spares the application's writes."""

import signal
from dataclasses import replace
from functools import partial

from tests.cluster.processes import HOST, Background, client
from tests.combination import copies
from tests.combination.contents import Value, string
from tests.combination.findings import Stuck, until
from tests.combination.ledger import OneOf
from tests.combination.partitions import DATABASE
from tests.support.differential import redis_server

CHECK = "an import has a life cycle"
LIBRARY = "#!lua name=imported\nredis.register_function('imported', function() return 1 end)"


class Source:
    """The old Redis. Each round of writes shows in the result exactly once."""

    def __init__(self, run, port, stem):
        self._port, self.rounds = port, 0
        # A cache may evict the keys, and an automatic failover may set the last writes aside.
        lanes = [lane for lane in run.plan.lanes if not lane.is_cache and lane.failover != "automatic"]
        self.stems = {lane: f"{stem}.{index}." for index, lane in enumerate(lanes)}

    def key(self, lane, name):
        return lane.key(self.stems[lane] + name)

    def write(self):
        number = self.rounds = self.rounds + 1
        for lane in self.stems:
            with client(self._port, db=lane.database) as redis, redis.pipeline(transaction=False) as batch:
                batch.incr(self.key(lane, "count")).rpush(self.key(lane, "queue"), number)
                batch.sadd(self.key(lane, "tags"), number).srem(self.key(lane, "tags"), number - 2)
                batch.set(self.key(lane, f"login{number}"), "x").delete(self.key(lane, f"login{number - 1}")).execute()

    def values(self):
        numbers = [b"%d" % each for each in range(1, self.rounds + 1)]
        return {f"login{each}": None for each in range(self.rounds)} | {
            f"login{self.rounds}": string(b"x"),
            "count": string(numbers[-1]),
            "queue": Value("list", numbers),
            "tags": Value("set", dict.fromkeys(numbers[-2:], True)),
        }


def follow_and_cut_over(run, rng, fault):
    cluster, node, name = run.cluster, rng.choice(run.cluster.nodes), run.cluster.new_path("import").name

    def is_listed():
        operations = cluster.get(cluster.first_up(), "/v1/operations")["operations"]
        return any(each["subject"] == f"{HOST}:{redis.port} to {node.region}" for each in operations)

    def expect(lane, key_name, value):
        # An import writes at the default level, like a client.
        key = source.key(lane, key_name)
        run.ledger.expect(lane.place(node.region), key, OneOf(value), replace(lane, level="LOCAL_QUORUM"))

    with redis_server(cluster.folder, "--repl-diskless-sync-delay", "0") as redis:
        source, arguments = Source(run, redis.port, name), ["import", f"redis://{HOST}:{redis.port}"]
        arguments.append(f"--to={copies.url(node)}")
        source.write()
        follower = Background([*arguments, "--follow"], cluster.folder, name, python=cluster.python)
        try:
            until(lambda: "following the source" in follower.output() or follower.process.poll(), "the import follows")
            with fault:
                for _ in range(8):
                    source.write()
                    run.load.advance(5)
            cluster.wait_ready()
            if follower.process.poll() is not None:
                raise Stuck(f"the import has exited: {follower.output()[-900:]}")
            until(is_listed, "the import is an operation")
            follower.stop(rng.choice([signal.SIGTERM, signal.SIGKILL]))
        finally:
            follower.end()
        source.write()
        # A write that a failed node had taken can turn up after the import has repeated it. The next run repairs that.
        cluster.must(*arguments, "--verify")
        until(lambda: not is_listed(), "the import has ended")
        for lane in source.stems:
            for key_name, value in source.values().items():
                expect(lane, key_name, value)
        if not source.stems:
            return
        lane = rng.choice([*source.stems])
        cluster.command(node.region, lane.database, "SET", source.key(lane, "count"), "1000")
        expect(lane, "count", string(b"1000"))
        source.write()
        status, said = cluster.tool(*arguments)
        if status == 0 or "written or deleted 1 key " not in said:
            run.report(CHECK, f"a repeat in {node.region}", f"exit status {status}: {said[-900:]}")


def guard(run, rng, fault):
    """The application writes a key before an import, and another one while it follows."""
    cluster, node, name = run.cluster, rng.choice(run.cluster.nodes), run.cluster.new_path("import").name
    ask, (before, during) = partial(cluster.command, node.region, DATABASE), (f"{name}.before", f"{name}.during")

    def expect_refusal(status, said, text, key):
        if not status or text not in said or ask("GET", key) != b"application":
            run.report("an import spares an application's writes", key, f"exit status {status}: {said[-900:]}")

    with (
        redis_server(cluster.folder, "--repl-diskless-sync-delay", "0") as redis,
        client(redis.port, db=DATABASE) as old,
    ):
        arguments = "import", f"redis://{HOST}:{redis.port}", f"--to={copies.url(node)}"
        old.mset({before: "source", during: "source"})
        ask("SET", before, "application")
        expect_refusal(*cluster.tool(*arguments), "that the cluster already has", before)
        old.delete(before)
        old.function_load(LIBRARY)
        follower = Background([*arguments, "--follow"], cluster.folder, name, python=cluster.python)
        try:
            until(lambda: "following the source" in follower.output() or follower.process.poll(), "the import follows")
            ask("SET", during, "application")
            old.set(during, "newer")
            until(lambda: follower.process.poll() is not None or ask("GET", during) == b"newer", "the import stops")
            expect_refusal(follower.process.poll(), follower.output(), "an application has written", during)
        finally:
            follower.end()
        with fault:
            cluster.must(*arguments, "--overwrite")
        ask("FUNCTION", "LOAD", "REPLACE", f"{LIBRARY} -- of the application")
        if "another function library" not in (said := cluster.tool(*arguments)[1]):
            run.report("an import spares an application's functions", node.region, said[-900:])
        ask("FUNCTION", "DELETE", "imported")
    if (value := ask("GET", during)) != b"newer":
        run.report("an import goes on with --overwrite", during, repr(value))
    ask("DEL", before, during)
