"""Checks of JSON documents and moved databases, which 0.3 added, for each stage of a rolling upgrade."""

from __future__ import annotations

from tests.cluster.processes import Region
from tests.golden.ownership import HOMED, REGIONAL, TAKEN_OVER, in_database, operate, take_over, write_queues
from tests.golden.transcripts import Transcript, await_transcript, write_documents
from tests.support import eventually


class OwnershipChecks:
    """On the release, `holder` takes over the databases of `former`. All nodes then use them at each stage."""

    def __init__(self, holder: Region, former: Region) -> None:
        self._holder, self._former = holder, former
        self._transcript: Transcript = write_queues(former.nodes[0])
        eventually(former.quiet)
        take_over(holder.nodes[0], former.name)

    def check_stage(self) -> None:
        """Write a document to both databases at each node, and read all earlier ones at each node."""
        instances = dict.fromkeys(self._holder.nodes, TAKEN_OVER) | dict.fromkeys(self._former.nodes, REGIONAL)
        for node, instance in instances.items():
            for database in (instance, HOMED):
                await_transcript(node, in_database(database, [["DEL absent", 0], *self._transcript]))
                written = write_documents(node, f"step{len(self._transcript)}", database)
            self._transcript += written

    def hand_back(self) -> None:
        """Return the regional database, with all that was written to it."""
        operate(self._holder.nodes[0], f"database hand-back {REGIONAL} {self._former.name}")
        await_transcript(self._former.nodes[0], in_database(REGIONAL, self._transcript))
