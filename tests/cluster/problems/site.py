"""Whole nodes in threads of this process, and an operator who does what `everwrite status` says."""

import functools
import json
import re
import shlex
import subprocess
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace

from click.testing import CliRunner

from everwrite.server.common.settings import certs
from everwrite.server.common.settings.node_config import Peer
from everwrite.server.services.inspection.margin_monitor import MINUTES_KEPT
from everwrite.server.services.inspection.monitor import WINDOW_SAMPLES
from everwrite.server.tools.cmdline.cli import cli
from tests.cluster.links import running_links
from tests.cluster.processes import program
from tests.server.commands.auth.conftest import running
from tests.support import eventually
from tests.support.ports import free_base

SECONDS = 90
NAMES = r"((?:\w+/)?[\w-]+-\d+(?:, [\w-]+-\d+)*)"


def clears(*names):
    """Declare the problems of a test. It fails unless its `site` has followed the advice for each and seen it end."""

    def decorate(test):
        @functools.wraps(test)
        def checked(**fixtures):
            fixtures["site"].cleared.clear()
            test(**fixtures)
            assert fixtures["site"].cleared >= {*names}

        checked.clears = names
        return checked

    return decorate


class Site:
    """Nodes are named REGION-NUMBER. The operator asks the node `asked`, or the first running one."""

    def __init__(self, folder, links):
        self.folder, self.links = folder, links
        self.settings, self.running, self.login, self.cleared = {}, {}, [], set()
        self._stacks, self._followed = {}, set()
        self.asked = None

    def __getitem__(self, name):
        return self.running[name]

    def build(self, *names, days=825, each=None, **settings):
        """Start a cluster, and wait until it is healthy. A single node gets a certificate only with other `days`.

        `each` has further settings by node.
        """
        peers = [SimpleNamespace(name=name, region=name.rpartition("-")[0], peer_port=free_base([0])) for name in names]
        for peer in peers:
            self.settings[peer.name] = {"region": peer.region, "node": peer.name, **settings}
            self.settings[peer.name] |= (each or {}).get(peer.name, {})
        if len(names) > 1 or days != 825:
            certs.init_authority(self.folder / "certs")
            keys = certs.add_token_key(self.folder / "certs")
            for peer in peers:
                self.settings[peer.name] |= {
                    "certs": certs.make_node(self.folder / "certs", region=peer.region, node=peer.name, days=days),
                    "token_keys": keys,
                    "peer_port": peer.peer_port,
                    "peers": tuple(
                        Peer(other.region, f"127.0.0.1:{self.links.port(peer.name, other)}", other.name)
                        for other in peers
                        if other is not peer
                    ),
                }
        self.start(*names)
        self.wait_healthy()
        return self

    def wait_healthy(self):
        eventually(lambda: self.run("status", "--wait=0").exit_code == 0, seconds=SECONDS, what="it is healthy")

    def start(self, *names):
        for name in names:
            if name not in self.running:
                settings = dict(self.settings[name])
                stack = self._stacks[name] = ExitStack()
                self.running[name] = stack.enter_context(
                    running(settings.pop("folder", self.folder / name), **settings)
                )

    def stop(self, *names):
        for name in names:
            del self.running[name]
            self._stacks.pop(name).close()

    def ask(self, name, *command):
        with self[name].connect() as peer:
            return peer.ask(*command)

    def run(self, *words, at=None):
        """Run the command line, with --node and the login unless the command is an offline one."""
        address = f"--node=127.0.0.1:{self[at or self.asked or min(self.running)].node.ports['http']}"
        online = [] if words[0] in ("certs", "repair-clock") else [address, *self.login]
        return CliRunner().invoke(cli, [*map(str, words), *online])

    def must(self, *words, at=None):
        result = self.run(*words, at=at)
        assert result.exit_code == 0, (words, result.output, result.exception)
        return result.stdout

    def problems(self):
        return json.loads(self.must("status", "--output=json"))["problem_details"]

    def named(self, name):
        return [each for each in self.problems() if each["name"] == name]

    def see(self, name, text=""):
        """Wait for a problem with this text in its cause, and return it."""
        problems = []

        def found():
            problems[:] = self.problems()
            return next((each for each in problems if each["name"] == name and text in each["cause"]), None)

        try:
            return eventually(found, seconds=SECONDS)
        except AssertionError:
            raise AssertionError(f"no problem {name} with {text!r} among {problems}") from None

    def follow(self, problem, by_hand=None, **choices):
        """Take the first step that a problem names.

        `by_hand` has, by pattern, the steps that no command takes. `choices` replace words in upper case.
        """
        text = problem["advice"] or problem["cause"]
        steps = by_hand or {
            rf"start (?:or resume )?{NAMES}": lambda names: self.start(*re.findall(r"[\w-]+-\d+", names)),
            r"`everwrite ([^`]+)`": lambda line: self.must(*(choices.get(each, each) for each in shlex.split(line))),
            r"`prlimit ([^`]+)`": lambda line: subprocess.check_call([program("prlimit", "util-linux"), *line.split()]),
            rf"`(CLIENT [^`]+)` (?:at|to) {NAMES}": lambda line, name: self.ask(name, *line.split()),
            r"restore the (?:network path|links) between": self.links.heal,
            rf"`(\w+) = (\d+)`, in the settings of {NAMES}, and restart it": self._restart_with,
        }
        matches = [(found, step) for pattern, step in steps.items() if (found := re.search(pattern, text))]
        assert matches, f"no known step in: {text}"
        found, step = min(matches, key=lambda each: each[0].start())
        step(*found.groups())
        self._followed.add(problem["name"])

    def _restart_with(self, setting, value, name):
        self.stop(name)
        self.settings[name][setting] = int(value)
        self.start(name)

    def see_end(self, name, meanwhile=lambda: None):
        """Wait until a problem whose advice was followed is gone."""
        self._followed.remove(name)
        left = []

        def is_gone():
            meanwhile()
            left[:] = self.named(name)
            return not left

        try:
            eventually(is_gone, seconds=SECONDS)
        except AssertionError:
            raise AssertionError(f"still there: {left}") from None
        self.cleared.add(name)

    def solve(self, name, text="", by_hand=None, meanwhile=lambda: None, **choices):
        """`see`, `follow` and `see_end`. Returns the problem."""
        self.follow(problem := self.see(name, text), by_hand, **choices)
        self.see_end(name, meanwhile)
        return problem

    def pass_windows(self, minutes=MINUTES_KEPT + 1):
        """Let so many minutes pass for every count that the nodes keep."""

        def sample(web):
            for _ in range(minutes * WINDOW_SAMPLES + 1):
                web.monitor.sample()
                web.margins.sample()

        for server in self.running.values():
            server.call(sample, server.node.web)


@contextmanager
def empty_site(folder):
    with running_links() as links:
        site = Site(folder, links)
        try:
            yield site
        finally:
            site.stop(*site.running)
