"""Sentinel and Cluster clients of four languages, all writing at once with TLS and a password.

Every 100 ms a client sets a new key `NAME:ROUND` to the round's number, every 50th padded to 256 KiB, and reads it
back. It prints `ACK NAME ROUND UNIX_MS` after the write, STALE after a wrong read, and FAILED after an error. It never
repeats a round, which would hide a lost write. Its connections are called `NAME`.
"""

import re
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from itertools import pairwise

from tests.apps.running import HANG_SECONDS, PROGRAMS, installed, running
from tests.cluster.processes import HOST, program
from tests.cluster.secured import PASSWORD
from tests.support import eventually

LIBRARIES = {
    "python": ["redispy"],
    "node": ["ioredis", "noderedis"],
    "go": ["go"],
    "java": ["jedis", "lettuce", "redisson"],
}
NAMES = [f"{library}-{mode}" for each in LIBRARIES.values() for library in each for mode in ("sentinel", "cluster")]
ROUNDS_PER_PHASE = 10


def command_of(language, authority):
    folder = authority.parent
    if language == "python":
        return [sys.executable, "discovery.py"]
    if language == "go":
        return [installed("goredis-discovery")]
    if language == "node":
        (folder / "node_modules").symlink_to(installed("node/node_modules"))
        return [program("node", "nodejs"), shutil.copy(PROGRAMS / "discovery.mjs", folder)]
    classes, store = installed("java/Discovery.class").parent, folder / "trusted.p12"
    keytool, java = (program(name, "default-jdk-headless") for name in ("keytool", "java"))
    trust = [keytool, "-importcert", "-noprompt", "-file", authority, "-keystore", store, "-storepass", PASSWORD]
    subprocess.run(trust, check=True)
    options = [f"-Djavax.net.ssl.trustStore={store}", f"-Djavax.net.ssl.trustStorePassword={PASSWORD}"]
    return [java, "-XX:TieredStopAtLevel=1", *options, "-cp", f"{classes}:{classes}/*", "Discovery"]


class Fleet:
    """Observes the clients by their `logs`. `pauses`: by fault and client, the most seconds between two writes."""

    def __init__(self, region, names):
        self.names, self.logs, self.processes, self.pauses = names, [], [], {}
        self._region = region

    def output(self):
        return "\n".join(log.read_text() for log in self.logs)

    def lines(self, word):
        return re.findall(rf"{word} .*", self.output())

    def acknowledged(self):
        """By client and round, the Unix time of each acknowledgement."""
        found = {name: {} for name in self.names}
        for name, number, at_ms in re.findall(r"ACK (\S+) (\d+) (\d{13})", self.output()):
            found[name][int(number)] = int(at_ms) / 1000
        return found

    def wait_for_rounds(self, names=None):
        since = time.time()

        def advanced():
            assert all(process.poll() is None for process in self.processes), "a program has exited"
            counts = {name: sum(at > since for at in times.values()) for name, times in self.acknowledged().items()}
            return [name for name, count in counts.items() if count >= ROUNDS_PER_PHASE]

        self._wait_for(names, advanced)

    def writers_at(self, node):
        with self._region.client(node) as client:
            writers = [each for each in client.client_list() if each["cmd"] in ("set", "get") and each["idle"] == "0"]
        ports = node.redis_port, self._region.cluster_address(node)[1]
        return [each["name"] for each in writers if int(each["laddr"].rpartition(":")[2]) in ports]

    def wait_for_writes_at(self, node, names=None):
        self._wait_for(names, lambda: self.writers_at(node))

    def _wait_for(self, names, observe):
        waiting = set(names or self.names)

        def all_seen():
            time.sleep(0.25)  # leaves the CPU to the clients
            waiting.difference_update(observe())
            return not waiting

        try:
            eventually(all_seen, seconds=HANG_SECONDS)
        except AssertionError as error:
            raise AssertionError(f"stuck: {sorted(waiting)}") from error

    @contextmanager
    def through(self, fault):
        """The block injects a fault. Afterwards, wait until all clients write again, and note their pauses."""
        began = time.time()
        yield
        self.wait_for_rounds()
        self.pauses[fault] = {
            name: max(end - start for start, end in pairwise(times.values()) if end > began)
            for name, times in self.acknowledged().items()
        }

    def missing_at(self, node, acknowledged):
        """The keys of the `acknowledged` writes whose values a node does not return."""
        missing = []
        with self._region.client(node) as client:
            for name, rounds in acknowledged.items():
                written = {f"{name}:{number}": str(number).ljust(0 if number % 50 else 1 << 18) for number in rounds}
                stored = zip(written, client.mget([*written]), strict=True)
                missing += [key for key, value in stored if value != written[key]]
        return missing


@contextmanager
def running_fleet(region, names, master, sentinels, seeds):
    """Clients that have begun to write, given these ports. Their pauses are printed at the end."""
    variables = {"AUTHORITY": str(region.authority), "PASSWORD": PASSWORD, "MASTER": master}
    for variable, ports in (("SENTINELS", sentinels), ("SEEDS", seeds)):
        variables[variable] = " ".join(f"{HOST}:{port}" for port in ports)
    fleet = Fleet(region, names)
    try:
        with ExitStack() as stack:
            for language, libraries in LIBRARIES.items():
                own = [name for name in names if name.partition("-")[0] in libraries]
                command, log = [*command_of(language, region.authority), *own], region.authority.with_name(language)
                fleet.logs.append(log)
                fleet.processes.append(stack.enter_context(running(command, log=log, variables=variables)))
            fleet.wait_for_rounds()
            yield fleet
    finally:
        for name in names:
            print(f"PAUSE {name:20}", *(f"{fault} {each[name]:4.1f} s " for fault, each in fleet.pauses.items()))
