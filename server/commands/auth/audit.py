"""The audit log: failed logins, denied commands and administrative actions. It never gets a secret."""

import itertools
import json
import logging
import time
from collections import Counter
from dataclasses import dataclass
from typing import Final

__all__ = ["Audit"]

logger = logging.getLogger("everwrite.audit")

ENTRIES_MAX: Final = 128
SUBJECT_BYTES_MAX: Final = 256
# Equal denials within so many seconds are one entry of ACL LOG.
GROUP_SECONDS: Final = 60.0
# A client must not be able to fill the disk with denials.
LINES_PER_SECOND_MAX: Final = 20
# Client libraries require the fields of CLIENT INFO. Only the address, the name and the user are recorded.
_CLIENT_INFO: Final = (
    b"id=0 addr=%s laddr= fd=-1 name=%s age=0 idle=0 flags=N db=0 sub=0 psub=0 ssub=0 multi=-1 qbuf=0 qbuf-free=0 "
    b"argv-mem=0 multi-mem=0 obl=0 oll=0 omem=0 tot-mem=0 events=r cmd=NULL user=%s redir=-1 resp=2"
)


@dataclass(slots=True)
class _Entry:
    number: int
    created: float
    updated: float = 0.0
    count: int = 0
    client: str = ""
    name: str = ""
    node: str = ""


class Audit:
    """Writes to the logger `everwrite.audit`, and keeps recent denials for ACL LOG. `counts` are by reason."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self._entries: dict[tuple[str, str, bytes, bytes], _Entry] = {}
        self._logged_at: dict[tuple[bytes, str, bytes], float] = {}
        self._numbers = itertools.count()
        self._second = self._lines = self._omitted = 0

    def denied(
        self, user: bytes, client: str, context: str, reason: str, subject: bytes, *, name: str = "", node: str = ""
    ) -> None:
        """Record a denial. `reason` is "auth", "command", "database", "key" or "channel".

        `client` is an address, `name` the client's name, and `node` the other node to which it is connected.
        """
        now, subject = time.time(), subject[:SUBJECT_BYTES_MAX]
        self.counts[reason] += 1
        entry = self._entries.pop((reason, context, subject, user), None)
        if entry is None or now - entry.updated > GROUP_SECONDS:
            entry = _Entry(next(self._numbers), now)
        entry.updated, entry.count, entry.client = now, entry.count + 1, client
        entry.name, entry.node = name, node
        self._entries[reason, context, subject, user] = entry
        if len(self._entries) > ENTRIES_MAX:
            del self._entries[next(iter(self._entries))]
        if int(now) != self._second:
            self._second, self._lines = int(now), 0
        self._lines += 1
        if self._lines > LINES_PER_SECOND_MAX:
            self._omitted += 1
            return
        omitted, self._omitted = self._omitted, 0
        event = "login_failed" if reason == "auth" else "denied"
        more = f" name={_quoted(name.encode())}" * bool(name) + f" node={node}" * bool(node)
        logger.warning(
            "%s: %s %s [event=%s user=%s client=%s%s omitted=%d]",
            *(event, reason, _quoted(subject), event, _quoted(user), client, more, omitted),
        )

    def acted(self, user: bytes, client: str, action: bytes) -> None:
        """Record an administrative action, such as b"ACL SETUSER app"."""
        logger.info("admin: %s [event=admin user=%s client=%s]", _quoted(action), _quoted(user), client)

    def acted_repeatedly(self, user: bytes, client: str, action: bytes) -> None:
        """Like `acted`, but at most once in GROUP_SECONDS for each user, client host and action."""
        now, key = time.monotonic(), (user, client.rpartition(":")[0], action)
        self._logged_at = {each: at for each, at in self._logged_at.items() if now - at < GROUP_SECONDS}
        if key not in self._logged_at:
            self._logged_at[key] = now
            self.acted(user, client, action)

    def recent(self, count: int) -> list[dict[str, object]]:
        """The newest denials, in the shape of ACL LOG."""
        now = time.time()
        return [
            {
                "count": entry.count,
                "reason": reason,
                "context": context,
                "object": subject,
                "username": user,
                "age-seconds": round(now - entry.updated, 3),
                "client-info": _CLIENT_INFO % (entry.client.encode(), entry.name.encode(), user)
                + f" node={entry.node}".encode() * bool(entry.node),
                "entry-id": entry.number,
                "timestamp-created": int(entry.created * 1000),
                "timestamp-last-updated": int(entry.updated * 1000),
            }
            for (reason, context, subject, user), entry in list(reversed(self._entries.items()))[: max(count, 0)]
        ]

    def forget_keys(self) -> None:
        """Forget the denials that name keys. A name may be cut, so an erasure cannot choose among them."""
        self._entries = {named: each for named, each in self._entries.items() if named[0] != "key"}

    def reset(self) -> None:
        """Forget the recent denials."""
        self._entries.clear()


def _quoted(text: bytes) -> str:
    """A client's text as one ASCII token, so that it can neither forge a line nor control a terminal."""
    return json.dumps(text[:SUBJECT_BYTES_MAX].decode("utf-8", "replace")).replace("\x7f", "\\u007f")
