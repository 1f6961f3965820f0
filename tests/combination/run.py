"""Running a plan."""

import random
import sys
import threading
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, nullcontext
from itertools import chain

from tests.combination import checks, links, scripts, search
from tests.combination.cluster import FIRST_REGION, Cluster
from tests.combination.connection import Failed
from tests.combination.contents import string
from tests.combination.findings import Finding, Stuck, until
from tests.combination.kafka_recorder import KafkaRecorder
from tests.combination.ledger import Ledger, OneOf
from tests.combination.load import Load
from tests.combination.network import WIDE_AREA, Network
from tests.combination.observers import Feed, Probe, Subscriber
from tests.combination.recorder import Recorder
from tests.combination.sink import Sink
from tests.combination.tables.clusters import REPLICAS, TOPOLOGIES
from tests.combination.tables.data import (
    BUCKET_OPTIONS,
    CACHE_BYTES,
    GLOBAL_LEVELS,
    MOVE_DATABASE,
    SCOPES,
    SWAP_DATABASES,
    Place,
)
from tests.combination.tables.faults import FAULTS, TARGETS
from tests.combination.tables.operations import OPERATIONS
from tests.support.kafka import running_broker

# Incompressible data in each lane's database, so that copying one takes time.
BALLAST_KEYS, BALLAST_BYTES = 50, 8000


class Run:
    """One execution of a plan, with its files in `folder`.

    Nodes and tools run under `python`, and in a mixed cluster every other node under `old_python`. `timed` adds the
    checks that need spare CPU. `progress` is called with the name of each phase.
    """

    no_fault = nullcontext()
    sends_scripts = True

    def __init__(self, plan, folder, *, python=sys.executable, old_python=None, timed=False, progress=lambda _: None):
        self.plan, self.ledger, self.load = plan, Ledger(), Load(self)
        self.findings, self.known_problems = [], set()
        self.steps_finished = 0
        self.written = defaultdict(set)  # lane -> types with an acknowledged write
        self.feeds, self.sinks, self.heard = {}, {}, set()
        self.indexed = set()  # the databases whose indexes every node must have
        self.taken_over = set()  # places, since the last checkpoint
        self._folder, self._python, self.old_python = folder, python, old_python
        self.timed, self._progress = timed, progress
        self._subscribers, self._suspicions = {}, []
        self._failovers = self._failovers_before = self._steps_begun = 0
        self._phase = "setup"

    def execute(self, final=checks.FINAL):
        """Run the steps and the `final` checks, and collect `findings`. Only a hang or a crash ends the run early."""
        with ExitStack() as stack:
            stack.callback(self._follow, [])  # last, when no paused node can keep a client waiting
            try:
                self._start(stack)
                for step in self.plan.steps:
                    self._perform(step)
                if self.plan.cut != "none":
                    self.cluster.network.heal(reset=True, lasting=True)
                for name, check in final.items():
                    self._begin(name)
                    check(self, self._rng(name))
            except (Stuck, Failed) as error:
                self.report("the cluster makes progress", "", str(error))
            self.count_failovers()
            self.close_period()
            checks.no_tracebacks(self)
        return self

    def places(self, region=None):
        """The places that a region's clients can select, or all."""
        regions = [region] if region else self.cluster.regions
        swapped = SWAP_DATABASES if any(step.operation == "swap" for step in self.plan.steps) else ()
        fixed = [*map(Place, (0, MOVE_DATABASE, *swapped))]
        fixed += [Place(MOVE_DATABASE, each) for each in regions if self.plan.regional_prefixes]
        return sorted({*fixed, *(lane.place(each) for lane in self.plan.lanes for each in regions)})

    def create_indexes(self, rng):
        search.create(self, rng, {place.database for place in self.places()})

    def follow_regions(self):
        """Start and stop clients after a region was added or removed."""
        self._follow(self.cluster.regions)

    # Findings

    def report(self, check, subject, text):
        self.findings.append(Finding(check, self._steps_begun, self._phase, subject, text))

    def suspect(self, lane, place, check, text):
        """Report an anomaly at the next checkpoint, unless a failover has turned out to permit it."""
        self._suspicions.append((lane, place, check, text))

    def count_failovers(self):
        self._failovers = sum(log.count("home_failover") for log in self.cluster.logs().values())

    def may_lose(self, lane, place):
        """Whether the keys have got a new owner that, by the manual, may lack the writes since the last checkpoint."""
        failed_over = lane.failover == "automatic" and self._failovers > self._failovers_before
        return lane.level not in GLOBAL_LEVELS and (failed_over or place in self.taken_over)

    @property
    def may_lack_home(self):
        """Whether a fault, an operation or a lasting cut may be keeping a region from a home."""
        return self._phase != "no fault"

    def close_period(self):
        suspicions, self._suspicions = self._suspicions, []
        for lane, place, check, text in suspicions:
            if not self.may_lose(lane, place):
                self.report(check, str(lane), text)
        self._failovers_before = self._failovers
        self.taken_over.clear()
        self.load.published.clear()

    # Phases

    def _rng(self, purpose):
        return random.Random(f"{self.plan.seed} {purpose}")

    def _begin(self, phase):
        self._phase = phase
        self.cluster.note(f"== {phase}")
        self._progress(phase)

    def _start(self, stack):
        plan = self.plan
        broker = stack.enter_context(running_broker(self._folder)) if plan.needs_kafka else None
        buckets = [] if plan.defaults else BUCKET_OPTIONS
        options = [] if plan.defaults else ["--notify-keyspace-events=E$", "--moves-at-once=64"]
        options += [f"--kafka-brokers={broker.address}"] if plan.transport == "kafka" else []
        recorder = Recorder() if any(step.operation == "residency" for step in plan.steps) else None
        if recorder and plan.transport == "kafka":
            recorder = KafkaRecorder(broker, self._folder)
        network = stack.enter_context(closing(Network(WIDE_AREA if plan.transport == "wide area" else None, recorder)))
        cluster = self.cluster = Cluster(self._folder, self._python, network, buckets, options)
        stack.callback(cluster.close)
        for size in plan.sizes:
            cluster.add(cluster.unused_region(), size)
        for node in cluster.nodes if plan.release == "mixed" else []:
            node.python = self.old_python
        if plan.witness == "present":
            cluster.add_witness(in_node_settings=True)
        cluster.reference.launch()
        cluster.start(cluster.nodes)
        cluster.reference.wait_ready()
        if plan.release == "mixed":
            until(lambda: all(cluster.get(node, "/v1/upgrade")["finalized"] for node in cluster.nodes), "it is founded")
            cluster.restart_on(self._python, cluster.nodes[::2])
        cluster.wait_ready()
        if cluster.witness:
            cluster.wait_voters()
        self._configure(self._rng("setup"))
        if plan.consumer == "sink":
            for place in {Place(0), *(lane.place(FIRST_REGION) for lane in plan.lanes)}:
                self.sinks[place] = stack.enter_context(closing(Sink(self, broker, place)))
        self.follow_regions()
        self._begin("no fault")
        self.load.advance(150)
        checks.checkpoint(self)
        if plan.cut != "none":
            self._begin(f"lasting cut: {plan.cut}")
            self.load.resume()
            links.cut_for_the_run(self, self._rng("cut"))
            links.check_progress(self)
            checks.checkpoint(self)

    def _configure(self, rng):
        cluster, lanes, settings = self.cluster, self.plan.lanes, set()
        home = rng.choice(cluster.regions)
        for lane in lanes:
            values = {"scope": "regional"} if lane.is_regional and not lane.bucket else {}
            values |= {"home": home, "failover": lane.failover} if lane.failover and not lane.bucket else {}
            values |= {"maxmemory": CACHE_BYTES, "maxmemory-policy": lane.lifetime} if lane.is_cache else {}
            settings |= {f"databases.{lane.database}.{name}={value}" for name, value in values.items()}
        settings |= {f"buckets.{prefix}.scope=regional" for prefix in self.plan.regional_prefixes}
        for lane in lanes:
            if lane.bucket == SCOPES["converted prefix"].prefix:
                cluster.command(home, lane.database, "SET", lane.key("kept"), "x")
                self.ledger.expect(lane.place(home), lane.key("kept"), OneOf(string(b"x")), lane)
                settings.add(f"buckets.{lane.bucket}.keeper={home}")
        settings.add(f"replication.topology={TOPOLOGIES[self.plan.topology]}")
        if self.plan.transport == "kafka" and self.plan.release == "current":
            settings.add("replication.ordering=local")  # no other region can reach a home
        cluster.must("config", "set", *sorted(settings), at=FIRST_REGION)
        for bucket, failover in sorted(
            {(lane.bucket, lane.failover) for lane in lanes if lane.bucket and lane.failover}
        ):
            cluster.move_home(bucket, home, f"--failover={failover}")
        for place, lane in {lane.place(home): lane for lane in lanes if not lane.is_cache}.items():
            stem = lane.bucket.encode() * lane.is_regional
            ballast = {stem + b"ballast:%d" % number: rng.randbytes(BALLAST_BYTES) for number in range(BALLAST_KEYS)}
            cluster.command(home, place.database, "MSET", *chain(*ballast.items()))
            for key, value in ballast.items():
                self.ledger.expect(place, key, OneOf(string(value)), lane)
        scripts.load(cluster)
        self.create_indexes(rng)

    def _follow(self, regions):
        self.load.follow(regions)
        places = self.places() if regions else []
        for workers, wanted, kind in ((self.feeds, places, Feed), (self._subscribers, regions, Subscriber)):
            for gone in workers.keys() - set(wanted):
                workers.pop(gone).stop()
            for new in set(wanted) - workers.keys():
                workers[new] = kind(self, new).start(0.8)

    def _perform(self, step):
        self._steps_begun += 1
        self._begin(str(step))
        operation = OPERATIONS[step.operation]
        if step.fault and FAULTS[step.fault].loses_votes:
            self.cluster.wait_voters()
        if not operation.quiet:
            self.load.advance(20)
        operation.perform(self, self._rng(step.number), self._fault(step) if step.fault else self.no_fault)
        self.load.advance()
        checks.checkpoint(self)
        if self.plan.cut != "none":
            links.check_progress(self, 0)
        self.steps_finished += 1

    @contextmanager
    def _fault(self, step):
        """Inject the step's fault at about the start of the block. The block ends no earlier than the fault."""
        cluster, rng = self.cluster, self._rng(f"fault {step.number}")
        fault, target = FAULTS[step.fault], TARGETS[step.target]
        victims, local = target.choose(cluster, rng), cluster.up(FIRST_REGION)
        masked = fault.masked and (step.operation, step.target, len(local)) == ("none", "leader", REPLICAS)

        def suffer():
            cluster.fault_thread = threading.current_thread()
            # A tool needs about half a second to start, so the fault begins before its work or in the middle of it.
            time.sleep(rng.choice([0, rng.uniform(0.3, 1.2)]))
            cluster.note(f"{step.fault}: {[node.name for node in victims]}")
            with ExitStack() as probes:
                for node in local if masked and self.timed else []:
                    if node not in victims:
                        probes.callback(Probe(self, node).start(0.02).stop)
                with fault.inject(cluster, victims, rng):
                    if fault.leaves_path and step.operation == "none":
                        links.check_progress(self)
                    else:
                        time.sleep(target.seconds)
                    probes.close()
            cluster.note(f"{step.fault} has ended")

        with ThreadPoolExecutor(1) as pool:
            suffered = pool.submit(suffer)
            suffered.add_done_callback(lambda _: setattr(cluster, "fault_thread", None))
            try:
                yield
            finally:
                suffered.result()
