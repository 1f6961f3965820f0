"""The import, export and restore guides with one slip each, on two regions of three with a regional queue.

A step either succeeds, or stops with the words behind its "!". At the end the primary has every acknowledged write.
"""

import json
import signal
from contextlib import ExitStack

import pytest

from tests.cluster.processes import HOST, Background, client, everwrite, running_lab
from tests.server.tools.transfer.conftest import SOURCE_OPTIONS
from tests.support import eventually
from tests.support.differential import redis_server

pytestmark = pytest.mark.soak

HOME, OTHER, QUEUE = "us-east", "eu-west", "jobs:queue"
# "redis" and "cluster" are writes of the application. @ names the region, or another server.
IMPORTS = {
    "as documented": "redis, follow, redis, stop, finish, cluster",
    "2 repeated": "redis, follow, stop, redis, follow, redis, stop, finish, cluster",
    "2 skipped": "redis, finish, cluster",
    "2 killed": "redis, follow, redis, kill, redis, finish, cluster",
    "2 left running": "redis, follow, redis, finish, ended!closed or cancelled|taken over, cluster, retire",
    "2 run late": "redis, finish, cluster, follow!--overwrite",
    "2 cancelled": "redis, follow, cancel@other, ended!cancelled, redis, warned, flush, cluster",
    "3 repeated": "redis, follow, stop, finish, finish, cluster, finish!--overwrite, finish@other!run twice",
    "3 skipped": "redis, follow, redis, stop, cluster, problem",
    "3 killed": "redis, follow, stop, redis, killed_finish, finish, cluster",
    "3 run late": "redis, follow, stop, cluster, straggler, finish!--overwrite",
    "3 run early": "redis, follow, stop, busy_finish!still being written, finish, cluster",
    "3 in the wrong region": "redis, follow, stop, redis, finish@other!name a node of us-east, finish, cluster",
    "4 run early": "redis, follow, caught_up, cluster, retire, ended!--overwrite, finish!--overwrite",
}
EXPORTS = {
    "as documented": "cluster, follow, cluster, stop, finish, redis",
    "1 repeated": "cluster, follow, stop, cluster, follow, stop, finish, redis",
    "1 skipped": "cluster, finish, redis",
    "1 killed": "cluster, follow, cluster, kill, cluster, problem, finish, redis",
    "1 run late": "cluster, finish, redis, follow!may have become the primary",
    "1 to a server in use": "redis, follow!is not empty",
    "2 skipped": "cluster, follow, cluster, finish, ended!taken over|closed, redis",
    "3 repeated": "cluster, follow, stop, finish, finish!is not empty, redis, flush!may have become the primary",
    "3 killed": "cluster, follow, stop, cluster, killed_finish, finish, redis",
    "3 run late": "cluster, follow, stop, redis, finish!may have become the primary",
    "3 run early": "cluster, follow, stop, busy_finish!still being written, finish, redis",
    "3 in the wrong region": "cluster, follow, stop, finish@other!is a copy of us-east, finish, redis",
    "4 run early": "cluster, follow, caught_up, redis, ended!may have become the primary",
}
RESTORES = {
    "as documented": "cluster, backup, lose, restore, cluster",
    "backup repeated": "cluster, backup, cluster, backup, lose, restore",
    "backup skipped": "cluster, restore!backup",
    "repeated": "cluster, backup, lose, restore, cluster, restore!already has keys",
    "killed": "cluster, backup, lose, killed_restore, keep, cluster",
    "run late": "cluster, backup, cluster, restore!already has keys",
    "in the wrong region": "cluster, backup, lose, misplaced_restore, keep",
}


class Operator:
    def __init__(self, tool, lab, redis, folder, stack):
        self.tool, self.lab, self.folder, self.stack = tool, lab, folder, stack
        self.url, self.old = f"redis://{HOST}:{redis.port}", stack.enter_context(client(redis.port))
        self.new, self.count, self.primary = lab.client(HOME), 0, None

    def node(self, region=HOME):
        return f"--node={HOST}:{self.lab.port(region, 'http')}"

    def run(self, *words, text=""):
        done = everwrite(*words, cwd=self.folder, check=False)
        self.judge(done.returncode, done.stdout + done.stderr, text)
        return done.stdout + done.stderr

    @staticmethod
    def judge(status, said, text):
        assert (status != 0, any(each in said for each in text.split("|"))) == (bool(text), True), said

    def command(self, region=HOME):
        if self.tool == "restore":
            return ["restore", "backups", self.node(region)]
        return [self.tool, self.url if self.tool == "import" else f"--to={self.url}", self.node(region)]

    def start(self, *words):
        self.process = Background([*words], self.folder, f"run-{len([*self.folder.iterdir()])}")
        self.stack.callback(self.process.end)
        return self.process

    def operations(self):
        return json.loads(self.run("operations", self.node(OTHER), "--output=json"))["operations"]

    def write(self, server):
        self.count, self.primary = self.count + 1, server
        server.pipeline(transaction=False).incr("balance").rpush(QUEUE, self.count).set(
            f"login:{self.count}", "ada", ex=9000
        ).delete(f"login:{self.count - 1}").execute()

    def has_all(self, server, *, queue=True):
        jobs = [b"%d" % each for each in range(1, self.count + 1) if queue]
        found = server.get("balance"), server.lrange(QUEUE, 0, -1), server.keys("login:*")
        return found == (b"%d" % self.count, jobs, [b"login:%d" % self.count])

    def step(self, name, region, text):
        source, target = (self.old, self.new) if self.tool == "import" else (self.new, self.old)
        match name:
            case "redis" | "cluster":
                self.write(self.old if name == "redis" else self.new)
            case "straggler":
                self.old.set("balance", 0)
            case "retire":
                self.old.flushall()
            case "follow" if text:
                self.run(*self.command(region), "--follow", text=text)
            case "follow":
                process = self.start(*self.command(region), "--follow")
                eventually(lambda: "following the source" in process.output())
            case "caught_up":
                eventually(lambda: self.has_all(target))
            case "stop":
                assert self.process.stop(signal.SIGINT) == 0, self.process.output()
            case "kill":
                self.process.stop(signal.SIGKILL)
            case "ended":
                eventually(lambda: self.process.process.poll() is not None)
                self.judge(self.process.process.poll(), self.process.output(), text)
            case "finish" | "restore":
                self.run(*self.command(region), *["--verify"] * (name == "finish"), text=text)
            case "warned":
                self.run(*self.command(), text="start over with --flush")
            case "flush" | "keep":
                self.run(*self.command(region), "--flush" if name == "flush" else "--existing=keep", text=text)
            case "busy_finish":
                process = self.start(*self.command(), *["--no-verify"] * (self.tool == "export"))
                while process.process.poll() is None:
                    self.write(source)
                self.judge(process.process.poll(), process.output(), text)
            case "killed_finish" | "killed_restore":
                runs, process = self.runs(), self.start(*self.command())
                while self.runs() <= runs and process.process.poll() is None:
                    pass
                process.end()
                # An export that was faster than the kill has ended, and its target cannot be filled again.
                if self.tool == "export" and not self.old.exists("everwrite:export:checkpoint"):
                    self.old.flushall()
            case "cancel":
                [operation] = eventually(self.operations)
                self.run("operations", "--cancel", operation["id"], self.node(region))
            case "problem":
                eventually(lambda: "is unfinished" in self.run("status", self.node(OTHER)), seconds=60)
            case "backup":
                self.run("backup", self.node(), "backups", "--rate=0")
            case "lose":
                self.new.flushall()
                eventually(lambda: not self.lab.client(OTHER).dbsize())
            case "misplaced_restore":
                self.run(*self.command(OTHER), text=f"also has the keys of {HOME}")

    def runs(self):
        survey = self.new.execute_command("EW.EXPORT" if self.tool == "export" else "EW.IMPORT", "SURVEY")
        return {each["run"] for each in json.loads(survey)["transfers"]}


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with running_lab(tmp_path_factory.mktemp("lab"), regions=2, nodes=3) as lab:
        node = f"--node={HOST}:{lab.port(HOME, 'http')}"
        everwrite("config", "set", "buckets.jobs:.scope=regional", node, cwd=lab.folder)
        yield lab


@pytest.mark.parametrize(
    ("tool", "steps"),
    [
        pytest.param(tool, steps, id=f"{tool} {name}")
        for tool, slips in (("import", IMPORTS), ("export", EXPORTS), ("restore", RESTORES))
        for name, steps in slips.items()
    ],
)
def test_a_slip_loses_no_write(lab, tmp_path, tool, steps):
    with redis_server(tmp_path, *SOURCE_OPTIONS) as redis, ExitStack() as stack:
        operator = Operator(tool, lab, redis, tmp_path, stack)
        for each in operator.operations():
            # It may have ended, unknown to some nodes.
            everwrite("operations", "--cancel", each["id"], operator.node(), cwd=tmp_path, check=False)
        eventually(lambda: not operator.operations())
        for each in lab.clients():
            each.flushall()
        eventually(lambda: not any(each.dbsize() for each in lab.clients()))
        for step in steps.split(", "):
            action, _, text = step.partition("!")
            name, _, elsewhere = action.partition("@")
            operator.step(name, OTHER if elsewhere else HOME, text)
        assert operator.has_all(operator.primary)
        if operator.primary is operator.new:
            eventually(lambda: operator.has_all(lab.client(OTHER), queue=False))
