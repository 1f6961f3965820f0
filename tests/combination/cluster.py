"""The processes of a run, and the operator's access to them."""

import json
import os
import re
import shutil
import signal
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.client import HTTPException
from itertools import count

import psutil

from everwrite.server.common.settings import certs
from tests.cluster.processes import EVERWRITE, HOST, Node, environment, http_get
from tests.combination.connection import Connection, Failed, Refused
from tests.combination.findings import HANG_SECONDS, Progress, Stuck, until
from tests.combination.tables.data import ALIAS_DATABASE, RESOLVER

FIRST_REGION = "r0"  # is never removed
# Of tools and starting nodes. On a saturated host, a fault would otherwise end before the tool has done its imports.
STARTING_NICENESS = -12


def _set_niceness(pid, change):
    """Relative to the harness, for all threads and children. Without the privilege to lower it, nothing changes."""
    niceness = os.getpriority(os.PRIO_PROCESS, 0) + change
    with suppress(psutil.Error, OSError):
        for process in [parent := psutil.Process(pid), *parent.children()]:
            for thread in process.threads():
                with suppress(ProcessLookupError):
                    os.setpriority(os.PRIO_PROCESS, thread.id, niceness)


def _end(nodes):
    """Kill the nodes at the same moment, although each waits for its resolver's process."""
    with ThreadPoolExecutor(len(nodes) or 1) as pool:
        list(pool.map(Node.end, nodes))


def _output_of(process):
    """What a tool prints until it exits or hangs. It gets more time twice, if it has printed new lines."""
    progress = Progress()
    for _ in range(3):
        try:
            return process.communicate(timeout=1.5 * HANG_SECONDS)[0]
        except subprocess.TimeoutExpired as error:
            output = error.output or b""
        progress.observe(lines := output.splitlines())
        if not progress.was_made() or lines[-1] in lines[:-1]:
            break
    return output


class Cluster:
    """`nodes` are the members, without the `witness`. `reference` is a single node that suffers no fault.

    A node keeps its data in `node.folder / "data"`. Nodes and tools run under the interpreter `python`. All nodes
    get the options `buckets`, and the members also `options`.
    """

    def __init__(self, folder, python, network, buckets, options):
        self.folder, self.python, self.network = folder, python, network
        # An export refuses for search indexes, which no target here can hold. A restore refuses for other regions'
        # regional keys, and for a region that a fault has cut off. The checks still compare every key of the copies.
        self.overrides = {tool: ["--allow-inexact"] for tool in ("export", "restore")}
        self.overrides["restore"].append("--allow-empty")
        self.nodes, self.witness = [], None
        self.fault_thread = None  # while a fault lasts; its waits have their own time limits
        self.being_replaced = []  # down, and still in the ring
        self._common_options = [*buckets, *options]
        self._options = {}  # of every node that has ever been a member
        self._up = set()
        self._paths = count()
        certs.init_authority(folder / "certs")
        certs.add_token_key(folder / "certs")
        (folder / "combination_resolver.py").write_text(RESOLVER)
        self.reference = self._node("reference", "local")
        self.reference.options = [*buckets, "--durability=os"]

    def close(self):
        _end([self.reference, *self._options, *filter(None, [self.witness])])

    def note(self, text):
        with (self.folder / "operator.log").open("a") as log:
            print(f"{time.strftime('%T')}.{int(time.time() % 1 * 1000):03} {text}", file=log)

    def new_path(self, name):
        return self.folder / f"{name}-{next(self._paths)}"

    # Membership

    @property
    def regions(self):
        return sorted({node.region for node in self.nodes})

    @property
    def old_nodes(self):
        """The members that run the previous release."""
        return [node for node in self.nodes if node.python != self.python]

    @property
    def processes(self):
        """The members and the witness."""
        return [*self.nodes, *filter(None, [self.witness])]

    def unused_region(self):
        return f"r{len({node.region for node in self._options})}"

    def up(self, region=""):
        """The members that run and are not paused."""
        return [node for node in self.nodes if node in self._up and region in ("", node.region)]

    def any_up(self, region, rng):
        if nodes := self.up(region):
            return rng.choice(nodes)
        raise Refused(f"no node of {region} is up")

    def _node(self, name, region):
        (self.folder / name).mkdir()
        node = Node(self.folder / name, region=region)
        node.python = self.python
        node.variables["PYTHONPATH"] = os.pathsep.join(
            filter(None, [str(self.folder), environment().get("PYTHONPATH")])
        )
        return node

    def add(self, region, nodes, *options):
        """Make new members, without starting them."""
        for _ in range(nodes):
            node = self._node(f"{region}-{sum(each.region == region for each in self._options)}", region)
            files = node.certs = certs.make_node(self.folder / "certs", region=region, node=node.name)
            self._options[node] = [
                *(f"--region={region}", f"--node={node.name}", f"--peer-address={self.network.address(node)}"),
                *(f"--certs-ca={files.ca}", f"--certs-cert={files.cert}", f"--certs-key={files.key}"),
                *(f"--token-keys={self.folder / 'certs' / 'tokens.key'}", *self._common_options, *options),
            ]
            self.nodes = [*self.nodes, node]
        return self.nodes[-nodes:]

    def add_witness(self, *, in_node_settings=False):
        """Start a witness. Without `in_node_settings`, which applies to later starts, the cluster must be running."""
        node = self.witness = self._node("witness-0", "witness")
        files = node.certs = certs.make_node(self.folder / "certs", region=node.region, node=node.name)
        node.options = ["--region=witness", "--roles=witness"]
        node.options += [f"--certs-ca={files.ca}", f"--certs-cert={files.cert}", f"--certs-key={files.key}"]
        self.start([node])
        setting = f"witness={node.region}@{self.network.address(node)}"
        if in_node_settings:
            for options in self._common_options, *self._options.values():
                options.append(f"--{setting}")
        else:
            self.must("config", "set", f"replication.{setting}", at=FIRST_REGION)

    def wait_voters(self):
        """Wait until the status has no problem with voters, as an operator does before giving up another member."""

        def are_current():
            status = self.get(self.first_up(), "/v1/cluster")
            self.follow_advice("\n".join(problems := status["problems"]))
            if self.witness and len(self.regions) == 2 and not (status["witness"] or {}).get("votes"):
                return False
            return not any("voters" in problem or "voting" in problem for problem in problems)

        until(are_current, "the voters follow the members")

    def delete_old_files(self, pending):
        """Delete the damaged files that an erasure or a change of residency names in its `pending` nodes."""
        for node in self.nodes:
            advice = pending.get(f"{node.region}/{node.name}", "").partition("keeping old files: delete ")[2]
            for name in filter(None, advice.removesuffix(" in its data directory").split(", ")):
                if (path := node.folder / "data" / name).exists():
                    self.note(f"delete {path}")
                    shutil.rmtree(path) if path.is_dir() else path.unlink()

    def follow_advice(self, status):
        """Run the routine commands that a status report asks for."""
        status = " ".join(status.split())
        for place in set(re.findall(r"`everwrite database discard ([^`]+)`", status)):
            self.tool("database", "discard", *place.split(), at=FIRST_REGION)
        stranded = " ".join(re.findall(r"was expelled: (.*?)\. Next", status))
        for place in set(re.findall(r"regional keys in database (\d+) of ([\w-]+)", stranded)):
            self.tool("database", "take-over", *place, f"--as={ALIAS_DATABASE}", "--force", at=FIRST_REGION)
            self.command(FIRST_REGION, ALIAS_DATABASE, "FLUSHDB")  # a hand-back spares a keeper's keys
            self.tool("database", "hand-back", *place, "--force", at=FIRST_REGION)
        for node in self.nodes if "its conflict journal began anew" in status else ():
            for path in node.folder.glob("data/conflicts.damaged-*"):
                shutil.rmtree(path)

    def remove(self, nodes):
        self.nodes = [node for node in self.nodes if node not in nodes]
        self.kill(nodes)

    def update_peers(self, nodes):
        """List the current members in the settings for the next start."""
        for node in nodes:
            peers = [peer for peer in self.nodes if peer is not node]
            node.options = self._options[node] + [
                f"--peer={peer.region}/{peer.name}={self.network.address(peer)}" for peer in peers
            ]

    # Processes

    def launch(self, nodes):
        self.update_peers([node for node in nodes if not node.options])
        for node in nodes:
            self.note(f"start {node.name}")
            node.launch()
            self.network.pids[node] = node.background.process.pid
            if node not in self.being_replaced:  # `has_started` is not asked about it
                _set_niceness(node.background.process.pid, STARTING_NICENESS)

    def start(self, nodes):
        self.launch(nodes)
        self.wait_started(nodes)

    def restart_on(self, python, nodes):
        """Restart the nodes under another interpreter, each once all are ready."""
        for node in nodes:
            self.wait_ready()
            self.stop([node])
            node.python = python
            self.start([node])

    def wait_started(self, nodes):
        for node in nodes:
            until(lambda node=node: self.has_started(node), f"{node.name} starts")
            self._up.add(node)

    def has_started(self, node):
        self._require_running(node)
        state = self.get(node, "/livez" if node is self.witness else "/v1/status").get("state")
        _set_niceness(node.background.process.pid, 0)
        return state != "starting"

    def _require_running(self, node):
        if (status := node.background.process.poll()) is not None:
            raise Stuck(f"{node.name} has exited with status {status}: {node.background.output()[-900:]}")

    def signal(self, nodes, number):
        for node in nodes:
            self.note(f"{number.name} {node.name}")
            self._require_running(node)
            (self._up.add if number == signal.SIGCONT else self._up.discard)(node)
            node.background.process.send_signal(number)

    def kill(self, nodes):
        for node in nodes:
            self.note(f"kill {node.name}")
            if node in self._up:
                self._require_running(node)
            self._up.discard(node)
            self.network.pids.pop(node, None)
        _end(nodes)

    def stop(self, nodes):
        self.signal(nodes, signal.SIGTERM)
        for node in nodes:
            until(lambda node=node: node.background.process.poll() is not None, f"{node.name} exits on SIGTERM")
            if node.background.process.returncode:
                self._require_running(node)

    def wait_ready(self):
        def is_ready(node):
            if node in self._up:
                self._require_running(node)
            return self._request(node, "/readyz")

        until(lambda: all(is_ready(node) for node in self.nodes), "every node is ready")

    def logs(self):
        return {path.parent.name: path.read_text(errors="replace") for path in self.folder.glob("*/node.log")}

    # Requests

    def _request(self, node, path):
        try:
            status, body = http_get(node.http_port, path)
        except HTTPException as error:
            status, body = 0, error
        if status != 200:
            raise Refused(f"{path} at {node.name}: {status} {body}")
        return body

    def get(self, node, path):
        return json.loads(self._request(node, path))

    def first_up(self, region=""):
        return until(lambda: self.up(region), f"a node of {region} is up")[0]

    def command(self, region, database, *words):
        """Repeat an idempotent Redis command until it succeeds."""

        def attempt():
            with Connection(self.first_up(region), database) as connection:
                return [connection.call(*words)]

        return until(attempt, f"{words[0]} succeeds in {region}")[0]

    def leader(self, region=FIRST_REGION):
        """A node that leads partitions of a region."""

        def leads(node):
            with Connection(node) as connection:
                return re.search(rb"leadership:(leader|none)", connection.call("INFO", "replication"))

        return until(lambda: next(filter(leads, self.up(region)), None), "a leader is elected")

    def homes(self):
        return [home for home in self.get(self.first_up(), "/v1/homes") if home["region"]]

    def automatic_home(self):
        homes = [home for home in self.homes() if home["failover"] == "automatic"]
        return min(homes, key=lambda home: home["database"] or 16)["region"]

    def move_home(self, keys, region, *options):
        """`keys` is a bucket's prefix or a database's number."""
        self.must("home", "move", *["--database"] * isinstance(keys, int), keys, region, *options, at=FIRST_REGION)

    def tool(self, *arguments, at=None):
        """Run `everwrite`, with `--node` if `at` is a node or a region. Returns its exit status and its output."""
        node = self.first_up(at) if isinstance(at, str) else at
        words = [*map(str, arguments), *self.overrides.get(arguments[0], ())]
        words += [f"--node={HOST}:{node.http_port}"] if node else []
        self.note(f"everwrite {' '.join(words)}  # {node.name if node else ''}")
        with subprocess.Popen(
            [self.python, *EVERWRITE[1:], *words], cwd=self.folder, env=environment(),
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        ) as process:  # fmt: skip
            _set_niceness(process.pid, STARTING_NICENESS)
            output, status = _output_of(process).decode(errors="replace"), process.poll()
            process.kill()
        self.note(f"exit status {status}: {output[-2000:].strip()}")
        if status is None:
            raise Stuck(f"`{' '.join(words)}` hangs: {output[-500:]}")
        if "Traceback (most recent call last)" in output:
            raise Stuck(f"`{' '.join(words)}` crashed: {output[-900:]}")
        return status, output

    def must(self, *arguments, at=None, done=lambda: False, seconds=HANG_SECONDS):
        """Repeat a tool until it succeeds, or a failed attempt has `done` the job. Returns its last output."""

        def attempt():
            status, output = self.tool(*arguments, at=at)
            with suppress(Failed):
                if status == 0 or done():
                    return [output]
            time.sleep(0.5)  # each attempt starts an interpreter
            raise Refused(output[-700:])

        def is_disturbed():
            return self.fault_thread not in (None, threading.current_thread())

        return until(attempt, f"`{' '.join(map(str, arguments))}` succeeds", seconds, is_disturbed)[0]
