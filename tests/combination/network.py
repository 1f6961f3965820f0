"""A proxy in front of each node's peer port, which blocks, refuses or throttles traffic by sender and receiver.

Nodes that join a running cluster announce one address to all peers, so a port for each pair of nodes cannot isolate
them. This proxy identifies the dialler by the process that owns its socket.
"""

import socket
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from tests.cluster.processes import HOST
from tests.support.link_history import directed


class Speed(NamedTuple):
    delay_seconds: float
    bytes_per_second: int


WIDE_AREA, SLOW = Speed(0.005, 500_000), Speed(0.12, 200_000)


def _shut(*sockets):
    for each in sockets:
        with suppress(OSError):
            each.shutdown(socket.SHUT_RDWR)


def _socket_name(connection):
    """How /proc names the other end of a loopback connection."""
    ends = f":{connection.getpeername()[1]:04X} 0100007F:{connection.getsockname()[1]:04X} 01 "
    for _ in range(3):  # a listing can skip entries while the table changes
        with Path("/proc/net/tcp").open() as table:
            if line := next((line for line in table if ends in line), None):
                return f"socket:[{line.split()[9]}]"
    raise ConnectionError("the dialler has gone")


class Network:
    def __init__(self, between_regions=None, recorder=None):
        self.recorder = recorder
        self.pids = {}  # by node
        self._between_regions = between_regions
        self._listeners, self._connections, self._speeds = {}, {}, {}
        self._blocked, self._refused = set(), set()
        self._lasting_blocked, self._lasting_refused = set(), set()
        self._changed = threading.Condition()
        self._threads = []

    def address(self, node):
        if node not in self._listeners:
            self._listeners[node] = socket.create_server((HOST, 0))
            self._spawn(self._accept, node)
        return f"{HOST}:{self._listeners[node].getsockname()[1]}"

    def block(self, pairs):
        """Hold back all traffic of these (sender, receiver) names."""
        self._blocked = pairs | self._lasting_blocked

    def cut(self, near, far, how, *, lasting=False):
        """Cut the links between two groups of nodes in one of the ways of `link_history.CUTS`.

        `heal` spares a lasting cut.
        """
        pairs = {(sender.name, receiver.name) for sender, receiver in directed(near, far, how)}
        with self._changed:
            if how.startswith("dropped"):
                self._blocked = self._blocked | pairs
                self._lasting_blocked |= pairs if lasting else set()
                return
            self._refused |= pairs
            self._lasting_refused |= pairs if lasting else set()
            for sockets, pair in self._connections.copy().items():
                if pair in pairs:
                    _shut(*sockets)

    def throttle(self, pairs, speed):
        self._speeds = dict.fromkeys(pairs, speed)

    def heal(self, *, reset, lasting=False):
        """What was held back arrives late, or with `reset` is lost with its connection."""
        with self._changed:
            if lasting:
                self._lasting_blocked, self._lasting_refused = set(), set()
            healed = self._blocked - self._lasting_blocked
            for sockets, pair in self._connections.copy().items():
                if reset and {pair, pair[::-1]} & healed:
                    _shut(*sockets)
            self._blocked, self._refused, self._speeds = set(self._lasting_blocked), set(self._lasting_refused), {}
            self._changed.notify_all()

    def close(self):
        """Call this after the nodes have ended."""
        _shut(*self._listeners.values())
        self.heal(reset=True, lasting=True)
        for thread in self._threads:
            thread.join()

    def _spawn(self, function, *arguments):
        thread = threading.Thread(target=function, args=arguments, daemon=True)
        thread.start()
        self._threads.append(thread)
        return thread

    def _accept(self, node):
        with self._listeners[node] as listener, suppress(OSError):
            while True:
                self._spawn(self._serve, listener.accept()[0], node)

    def _dialler(self, connection):
        name = _socket_name(connection)
        for node, pid in self.pids.copy().items():
            with suppress(OSError):
                for descriptor in Path(f"/proc/{pid}/fd").iterdir():
                    with suppress(OSError):
                        if descriptor.readlink().name == name:
                            return node
        raise ConnectionError("the dialler has gone")

    def _serve(self, near, target):
        with near, suppress(OSError), socket.create_connection((HOST, target.peer_port)) as far:
            source = self._dialler(near)
            with self._changed:
                if (source.name, target.name) in self._refused:
                    return
                self._connections[near, far] = source.name, target.name
            recode = None
            if self.recorder is not None:
                self._wait_open((source.name, target.name))
                recode = self.recorder.attach(near, far, source, target)
            back = self._spawn(self._carry, far, near, target, source, recode)
            self._carry(near, far, source, target, recode)
            back.join()
            del self._connections[near, far]

    def _carry(self, source, sink, sender, receiver, recode):
        pair = sender.name, receiver.name
        usual = self._between_regions if sender.region != receiver.region else None
        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if recode:  # what came with the end of the handshake
                sink.sendall(recode(sender, receiver, b""))
            while data := source.recv(1 << 15):
                if speed := self._speeds.get(pair, usual):
                    time.sleep(speed.delay_seconds + len(data) / speed.bytes_per_second)
                self._wait_open(pair)
                sink.sendall(recode(sender, receiver, data) if recode else data)
        self._wait_open(pair)
        _shut(source, sink)

    def _wait_open(self, pair):
        if pair in self._blocked:
            with self._changed:
                self._changed.wait_for(lambda: pair not in self._blocked)
