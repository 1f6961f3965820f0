"""Independent in-process servers that stand for regions: `stores.exchange` replicates between their stores."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from everwrite.bindings import siblings
from everwrite.types.streams import stream_access
from tests.support import eventually
from tests.support.differential import Error, Word, commands_of, decode
from tests.support.serving import Peer, Serving, request, served


class Region:
    """A server and one client. Calling it runs a command and returns the decoded reply."""

    def __init__(self, host: Serving, peer: Peer) -> None:
        self.host = host
        self.store = host.store
        self.peer = peer

    def __call__(self, *args: Word) -> Any:
        return decode(self.peer.ask(*args))

    def pipeline(self, commands: Sequence[Sequence[Word]]) -> list[Any]:
        """Run commands that must not fail, and return their replies."""
        self.peer.send(b"".join(request(*words) for words in commands))
        replies = [decode(self.peer.reply()) for _ in commands]
        assert not [reply for reply in replies if isinstance(reply, Error)], replies
        return replies

    def run(self, script: str) -> list[Any]:
        """The same for a script; see `commands_of`."""
        return self.pipeline(list(commands_of(script)))

    def after(self, *others: Region) -> Region:
        """This region, once its next write is newer than all of theirs."""
        eventually(lambda: all(self.store.now_ms() > other.store.last_timestamp >> 16 for other in others))
        return self


@contextmanager
def regions(directory: Path, count: int, *, shared: bool = False) -> Iterator[list[Region]]:
    """`count` servers with empty stores. `shared`: they know that there are other regions."""
    with ExitStack() as stack:
        hosts = [stack.enter_context(served(directory / str(number))) for number in range(count)]
        for number, host in enumerate(hosts if shared else ()):
            siblings.set_peers(host.store, other_regions=True)
            stream_access.set_region(host.store, f"region-{number}")
        yield [Region(host, stack.enter_context(host.connect())) for host in hosts]
