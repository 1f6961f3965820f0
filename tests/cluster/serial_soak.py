"""SERIAL over real links, with nodes killed, stopped and cut off: `python -m tests.cluster.serial_soak --seconds 60`.

What every client was answered is judged by the checker of `tests/reference/serial_history.py`: there has to be an order
of all commands about a key, one that real time allows, that explains each answer.
"""

from __future__ import annotations

import argparse
import math
import random
import signal
import sys
import tempfile
import threading
import time
from collections import Counter, defaultdict
from pathlib import Path

import psutil

from tests.cluster.processes import REGIONS, Lab, running_lab
from tests.reference.serial_history import Call, explained
from tests.support import eventually
from tests.support.doubles.quorum_peers import value_of
from tests.support.sampling import FIRST_SEED
from tests.support.serving import Peer

__all__ = ["History", "disturb", "load"]

# Enough for some hundred commands a key: the checker's work grows with what happens at a time.
KEYS = 12
THREADS = 8


class History:
    """What clients have asked and were answered, by key."""

    def __init__(self) -> None:
        self.calls: dict[bytes, list[Call]] = defaultdict(list)
        self.outcomes: Counter[str] = Counter()
        self.written = 0
        self.lock = threading.Lock()

    def words(self, choice: random.Random, key: bytes) -> tuple[bytes, ...]:
        """A command, without its key."""
        if key == b"k0":
            return choice.choice([(b"INCR",), (b"GET",), (b"GETDEL",)])
        with self.lock:
            self.written += 1
            new = b"%d" % self.written
        seen = next((call.reply for call in reversed(self.calls[key]) if isinstance(call.reply, bytes)), b"0")
        return choice.choice(
            [
                (b"GET",),
                (b"GETDEL",),
                (b"SET", new, b"GET"),
                (b"SET", new, b"NX", b"GET"),
                (b"SET", new, b"IFEQ", seen, b"GET"),
                (b"SET", new, b"IFEQ", seen, b"GET"),
            ]
        )

    def ask(self, peer: Peer, key: bytes, words: tuple[bytes, ...]) -> None:
        """Carry out a command, and note what became of it. Raises OSError when the connection ends."""
        start = time.monotonic()
        unknown = Call(words, None, start, math.inf)
        try:
            reply = peer.ask(words[0], key, *words[1:])
        except (OSError, AssertionError) as error:
            self.note(key, unknown, "lost")
            raise OSError("the connection has ended") from error
        if reply.startswith((b"-UNAVAILABLE", b"-READTIMEOUT", b"-LOADING")):
            self.outcomes["refused"] += 1
        elif reply.startswith(b"-"):
            assert reply.startswith(b"-WRITETIMEOUT"), reply
            self.note(key, unknown, "unknown")
        else:
            self.note(key, Call(words, value_of(reply), start, time.monotonic()), "done")

    def note(self, key: bytes, call: Call, outcome: str) -> None:
        with self.lock:
            self.outcomes[outcome] += 1
            if call.end < math.inf or call.words != (b"GET",):
                self.calls[key].append(call)

    def unexplained(self) -> list[bytes]:
        """The keys about which clients were told what can't be."""
        return [key for key, calls in self.calls.items() if not explained(calls)]


def load(lab: Lab, history: History, over: threading.Event, thread: int, seed: int) -> None:
    """Ask the nodes of all regions, one thing after the other."""
    choice = random.Random(f"{seed} {thread}")
    peers: dict[int, Peer] = {}
    ports = [lab.port(region, node=node) for region in REGIONS for node in range(lab.nodes)]
    while not over.wait(choice.expovariate(1 / 0.02)):
        port = choice.choice(ports)
        try:
            if port not in peers:
                peers[port] = Peer(port)
                peers[port].sock.settimeout(5)
                assert peers[port].ask("HELLO", 3).startswith(b"%")
                assert peers[port].ask("EW.CONSISTENCY", "SERIAL") == b"+OK\r\n"
            key = b"k%d" % choice.randrange(KEYS)
            history.ask(peers[port], key, history.words(choice, key))
        except OSError, AssertionError:
            if (peer := peers.pop(port, None)) is not None:
                peer.sock.close()
    for peer in peers.values():
        peer.sock.close()


def disturb(lab: Lab, seconds: float, seed: int) -> Counter[str]:
    """Harm nodes and links, one after the other, for so long; what was done."""
    choice, done = random.Random(seed), Counter[str]()
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        region = choice.choice(REGIONS)
        what = choice.choice(["kill", "stop", "cut"])
        done[what] += 1
        if what == "kill":
            lab.command("kill", region)
            time.sleep(choice.uniform(0.1, 1.0))
            lab.command("start", region)
        elif what == "cut":
            lab.command("cut", region, choice.choice([name for name in REGIONS if name != region]))
            time.sleep(choice.uniform(0.3, 2.0))
            lab.heal()
        else:
            ports = {lab.port(region, node=node) for node in range(lab.nodes)}
            processes = [psutil.Process(each.pid) for each in lab.background.descendants()]
            stopped = [each for each in processes if {link.laddr.port for link in each.net_connections()} & ports]
            for process in stopped:
                process.send_signal(signal.SIGSTOP)
            time.sleep(choice.uniform(0.2, 1.5))
            for process in stopped:
                process.send_signal(signal.SIGCONT)
        time.sleep(choice.uniform(0.5, 2.0))
    return done


def run(lab: Lab, seconds: float, seed: int) -> History:
    """Load a lab and harm it for so long."""
    history, over = History(), threading.Event()
    threads = [threading.Thread(target=load, args=(lab, history, over, thread, seed)) for thread in range(THREADS)]
    for thread in threads:
        thread.start()
    try:
        done = disturb(lab, seconds, seed)
    finally:
        over.set()
        for thread in threads:
            thread.join()
    print(f"{dict(done)}, {dict(history.outcomes)}")
    return history


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--seed", type=int, default=FIRST_SEED)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, running_lab(Path(folder), nodes=arguments.nodes) as lab:
        client = lab.client(REGIONS[0])
        client.set("ready", "yes")
        eventually(lambda: client.wait(2, 1000) == 2, what="all regions are connected")
        wrong = run(lab, arguments.seconds, arguments.seed).unexplained()
        print(f"{len(wrong)} keys about which clients were told what can't be: {wrong}")
    return int(bool(wrong))


if __name__ == "__main__":
    sys.exit(main())
