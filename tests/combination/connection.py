"""A Redis connection that never retries, and tells a refusal from an unknown outcome."""

import re
import socket
from typing import NamedTuple

import hiredis

from tests.cluster.processes import HOST

# Longer than any fault, so only a frozen node exceeds it.
REPLY_SECONDS = 40.0
NOT_APPLIED = ("UNAVAILABLE", "LOADING", "OVERLOADED", "BEHIND", "READTIMEOUT", "CROSSSLOT", "NORIGHTS", "OOM")
# Stored code replicates asynchronously. Each checkpoint requires that every node and lane can run it.
NOT_APPLIED += ("NOSCRIPT", "ERR Function not found")
NOT_APPLIED += ("TRYAGAIN the script used an undeclared key", "TRYAGAIN the leader is catching up")
NOT_APPLIED += ("TRYAGAIN the node is catching up", "TRYAGAIN keys that the script does not declare")
DISK_FULL = "MISCONF Errors writing to the log: the disk is full"
# The nodes that may answer with it.
NEAR_FULL_DISK = set()
# The nodes that have lost their disks, and refuse subscriptions until a peer has told them the users.
WITHOUT_USERS = set()


class Failed(Exception):
    """A request without a result."""


class Refused(Failed):
    """The request was not applied."""


class Unknown(Failed):
    """The request may have been applied."""


class Frozen(Unknown):
    """The node did not answer."""


class Rejected(Failed):
    """An error reply that no fault explains."""


class Error(NamedTuple):
    text: str


def checked(reply, node=None):
    if not isinstance(reply, Error):
        return reply
    if node in NEAR_FULL_DISK and DISK_FULL in reply.text:
        raise Refused(reply.text)
    if node in WITHOUT_USERS and reply.text.startswith("NOPERM"):
        raise Refused(reply.text)
    if re.sub(r"^EXECABORT .* failed while it was running: (?=TRYAGAIN|CROSSSLOT)", "", reply.text).startswith(
        NOT_APPLIED
    ):
        raise Refused(reply.text)
    raise (Unknown if reply.text.startswith("WRITETIMEOUT") else Rejected)(reply.text)


class Connection:
    def __init__(self, node, database=0, level="LOCAL_QUORUM"):
        self.node = node
        self._reader = hiredis.Reader(replyError=Error)
        try:
            self._socket = socket.create_connection((HOST, node.redis_port), REPLY_SECONDS)
        except OSError as error:
            raise Refused(f"{node.name}: {error}") from None
        try:
            self.pipeline([("SELECT", database), ("EW.TOKEN", "") if level == "session" else ("EW.CONSISTENCY", level)])
        except Failed as error:
            self.close()
            raise (Frozen if isinstance(error, Frozen) else Refused)(str(error)) from None

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        self._socket.close()

    def call(self, *words):
        return self.pipeline([words])[0]

    def pipeline(self, commands):
        """The replies. Raises `Failed` for the first one that is an error."""
        try:
            self._socket.sendall(b"".join(hiredis.pack_command(tuple(words)) for words in commands))
        except OSError as error:
            raise Unknown(f"{self.node.name}: {error}") from None
        replies = [self.receive() for _ in commands]
        return [checked(reply, self.node) for reply in replies]

    def receive(self, seconds=REPLY_SECONDS):
        try:
            while (reply := self._reader.gets()) is False:
                self._socket.settimeout(seconds)
                if not (data := self._socket.recv(1 << 16)):
                    raise ConnectionError("closed the connection")
                self._reader.feed(data)
        except TimeoutError:
            raise Frozen(f"{self.node.name} has not answered for {seconds:g} s") from None
        except OSError as error:
            raise Unknown(f"{self.node.name}: {error}") from None
        return reply
