"""A thread that repeats an action through one connection, and moves to another node after a failure."""

import random
import threading
import traceback

from tests.combination.connection import Connection, Failed, Frozen, Rejected


class Worker:
    """Subclasses define `act`. It runs under `lock`, and only while `active` is true."""

    def __init__(self, run, name, region, database=0, level="LOCAL_QUORUM"):
        self.run, self.name, self.region = run, name, region
        self.rng = random.Random(f"{run.plan.seed} {name} {region}")
        self.lock = threading.Lock()
        self.active = True
        self.attempts = 0
        self._settings = database, level
        self._connection = None
        self._stopping = threading.Event()

    def start(self, pause_seconds):
        self._thread = threading.Thread(target=self._repeat, args=(pause_seconds,), daemon=True)
        self._thread.start()
        return self

    def stop(self):
        self._stopping.set()
        self._thread.join()
        self.disconnect()

    def choose_node(self):
        return self.run.cluster.any_up(self.region, self.rng)

    @property
    def connection(self):
        if self._connection is None:
            self._connection = Connection(self.choose_node(), *self._settings)
        return self._connection

    def disconnect(self):
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def attempt(self, action):
        """Run an action from any thread."""
        with self.lock:
            try:
                return action()
            except Failed:
                self.disconnect()
                raise

    def rejected(self, text):
        self.run.report("errors are documented", self.name, text)

    def _repeat(self, pause_seconds):
        while not self._stopping.wait(self.rng.uniform(0, 2 * pause_seconds)):
            try:
                self.attempt(lambda: self.active and self.act())
            except Frozen as error:
                self.run.report("nodes answer", self.name, str(error))
            except Rejected as error:
                self.rejected(f"{self.region}: {error}")
            except Failed:
                pass
            except Exception:
                self.run.report("the test itself", self.name, traceback.format_exc()[-1000:])
            self.attempts += 1
