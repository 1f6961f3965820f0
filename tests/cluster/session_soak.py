"""Sessions that hop between regions while links are cut: `python -m tests.cluster.session_soak --operations 1000000`.

Each session writes keys of its own and reads those of all. A value says how often its key was written, and names
another key that its writer had seen by then, in which version. So whoever reads it mustn't find an older version
there, nor of any key one that it has seen, or written, before: monotonic reads, read your writes, and, by what values
name, monotonic writes and writes that follow reads (Terry et al., *Session guarantees for weakly consistent replicated
data*, 1994). With `--without-tokens` nothing keeps that up, and the same judge finds violations.
"""

from __future__ import annotations

import argparse
import random
import sys
import tempfile
import threading
import time
from collections import Counter
from pathlib import Path

from everwrite.server.requests.rpc.remote import request_of
from tests.cluster.processes import REGIONS, Lab, running_lab
from tests.support import eventually
from tests.support.sampling import FIRST_SEED
from tests.support.serving import Peer

__all__ = ["Outcome", "hop"]

KEYS_OF_A_SESSION = 2
SESSIONS_OF_A_THREAD = 8
# Of one request: then another region is asked.
DEADLINE_MS = 200


class Outcome:
    """What became of a run."""

    def __init__(self) -> None:
        self.done: Counter[str] = Counter()
        self.violations: list[str] = []
        self.errors: list[str] = []


class Session:
    """One client, with what it has seen: the version of each key that it may not go back behind."""

    def __init__(self, number: int, outcome: Outcome, *, tokens: bool) -> None:
        self.number = number
        self.outcome = outcome
        self.token = b"" if tokens else None
        self.seen: dict[bytes, int] = {}
        self.own = [b"%d/%d" % (number, key) for key in range(KEYS_OF_A_SESSION)]
        self.written = dict.fromkeys(self.own, 0)
        self.named = b""

    def ask(self, peer: Peer, *words: bytes) -> bytes:
        """The reply to a command; what the session has seen by then is in its token."""
        if self.token is None:
            return peer.ask(*words)
        before = [[b"EW.TOKEN", self.token], [b"EW.DEADLINE", b"%d" % DEADLINE_MS]]
        peer.send(b"".join(map(request_of, [*before, [*words], [b"EW.TOKEN"]])))
        _, _, reply, told = (peer.reply() for _ in range(4))
        if not reply.startswith(b"-"):
            self.token = told.split(b"\r\n")[1]
        return reply

    def write(self, peer: Peer, choice: random.Random) -> bool:
        """Write a key of its own, naming one that it has seen; whether that was done."""
        key = choice.choice(self.own)
        # What it has seen last is the least likely to be everywhere.
        other = self.named or key
        version = self.seen.get(other, 0)
        reply = self.ask(peer, b"SET", key, b"%d %s %d" % (self.written[key] + 1, other, version))
        if reply != b"+OK\r\n":
            return self.refused(reply)
        self.written[key] += 1
        self.seen[key] = self.written[key]
        return True

    def read(self, peer: Peer, key: bytes) -> bool:
        """Read a key, and judge what it shows; whether that was done. `named`: what its writer had seen."""
        self.named = key
        reply = self.ask(peer, b"GET", key)
        if reply.startswith(b"-"):
            return self.refused(reply)
        version = 0
        if reply != b"$-1\r\n":
            text, other, named = reply.split(b"\r\n")[1].split(b" ")
            version, self.named = int(text), other
            self.seen[other] = max(self.seen.get(other, 0), int(named))
        if version < self.seen.get(key, 0):
            self.outcome.violations.append(f"session {self.number} has seen {key!r} {self.seen[key]}, then {version}")
        self.seen[key] = max(version, self.seen.get(key, 0))
        return True

    def refused(self, reply: bytes) -> bool:
        self.outcome.done["refused"] += 1
        if not reply.startswith(b"-BEHIND "):
            self.outcome.errors.append(repr(reply))
        return False


def hop(lab: Lab, operations: int, *, tokens: bool = True, threads: int = 4, seed: int = 0) -> Outcome:
    """Let sessions carry out so many operations, each in any region, while two regions at a time are cut off."""
    outcome = Outcome()
    over = threading.Event()
    keys = [b"%d/%d" % (session, key) for session in range(threads * SESSIONS_OF_A_THREAD) for key in range(2)]

    def work(thread: int) -> None:
        choice = random.Random(f"{seed} {thread}")
        first = thread * SESSIONS_OF_A_THREAD
        sessions = [Session(first + n, outcome, tokens=tokens) for n in range(SESSIONS_OF_A_THREAD)]
        peers = [Peer(lab.port(region)) for region in REGIONS]
        done = 0
        while done < operations // threads:
            session, peer = choice.choice(sessions), choice.choice(peers)
            if choice.random() < 0.4:
                done += session.write(peer, choice)
            elif session.read(peer, choice.choice(keys)):
                # Where that has come, what its writer had seen must have come, too.
                done += 1 + session.read(peer, session.named)
        outcome.done["done"] += done
        for peer in peers:
            peer.sock.close()

    def cut() -> None:
        choice = random.Random(seed)
        while not over.wait(choice.uniform(0.5, 2.0)):
            lab.command("cut", *choice.sample(REGIONS, 2))
            over.wait(choice.uniform(0.1, 1.0))
            lab.heal()
            outcome.done["cuts"] += 1

    def guarded(thread: int) -> None:
        try:
            work(thread)
        except Exception as error:
            outcome.errors.append(repr(error))

    workers = [threading.Thread(target=guarded, args=(thread,)) for thread in range(threads)]
    cutting = threading.Thread(target=cut)
    for each in (*workers, cutting):
        each.start()
    for worker in workers:
        worker.join()
    over.set()
    cutting.join()
    return outcome


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--operations", type=int, default=1_000_000)
    parser.add_argument("--threads", type=int, default=4)
    parser.add_argument("--seed", type=int, default=FIRST_SEED)
    parser.add_argument("--without-tokens", action="store_true")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, running_lab(Path(folder)) as lab:
        client = lab.client(REGIONS[0])
        client.set("ready", "yes")
        eventually(lambda: client.wait(2, 1000) == 2, what="all regions are connected")
        begun = time.monotonic()
        outcome = hop(
            lab, arguments.operations, tokens=not arguments.without_tokens, threads=arguments.threads,
            seed=arguments.seed,
        )  # fmt: skip
        print(f"{dict(outcome.done)} in {time.monotonic() - begun:.0f} s; {len(outcome.violations)} violations")
        print("\n".join([*outcome.violations[:10], *outcome.errors[:10]]))
    # Without tokens, violations are expected.
    return int(bool(outcome.errors or (outcome.violations and not arguments.without_tokens)))


if __name__ == "__main__":
    sys.exit(main())
