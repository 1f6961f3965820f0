"""Two regions and a witness, with Bloom filters, lifetime and state records, a transfer, search data and history."""

from __future__ import annotations

import json
import unicodedata
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec

from everwrite.api.database import open_database
from everwrite.server.services.inspection.history.files import HistoryFiles
from everwrite.server.services.inspection.history.timeline import COARSE, DAY_MS, FINE
from tests.cluster.processes import Node, Region, add_witness, http_get
from tests.golden import ownership, tool_state
from tests.golden.make import show
from tests.golden.transcripts import EXPIRES_AT_MS, Transcript, await_transcript, send, write
from tests.support import eventually
from tests.support.markers import files_with

DOCUMENTS = 1200  # a smaller index gets no checkpoint
STATE_RECORD_MARKER = b"\x01record"


@contextmanager
def witnessed_regions(folder: Path) -> Iterator[tuple[list[Region], Node]]:
    """The regions `a` and `b`, and their witness. None has started. `b` has two nodes: one alone writes no records."""
    first = Region(folder, 1, "--partitions=16", name="a")
    regions = [first, Region(folder, 2, "--partitions=16", name="b", beside=[first])]
    witness = add_witness(folder, regions)
    try:
        yield regions, witness
    finally:
        for each in (*regions, witness):
            each.end()


def start(regions: list[Region]) -> list[Node]:
    """Start all data nodes together, and wait until they are ready."""
    nodes = [node for region in regions for node in region.nodes]
    for node in nodes:
        node.launch()
    return [node.wait_ready() for node in nodes]


def document(node: Node, path: str) -> Any:
    return json.loads(http_get(node.http_port, path)[1])


def witness_votes(node: Node) -> bool:
    """Whether the witness is connected, and one of the voters."""
    found = document(node, "/v1/cluster")["witness"]
    return bool(found) and (found["state"], found["votes"]) == ("healthy", True)


def transfers(node: Node) -> list[dict[str, Any]]:
    """The records of the imports."""
    return json.loads(send(node, "EW.IMPORT SURVEY")[0])["transfers"]


def history(data: Path, at_ms: int) -> dict[str, Any]:
    """The events and samples in a directory's history files, by node. NaN becomes null."""
    found = {
        name: [timeline.events(), *([*timeline.samples(ring, at_ms - DAY_MS, at_ms)] for ring in (FINE, COARSE))]
        for name, timeline in HistoryFiles(data).load().items()
    }
    return msgspec.json.decode(msgspec.json.encode(found))


def write_search(node: Node) -> Transcript:
    """Define an index that is large enough for a checkpoint, and an alias of it."""
    schema = "title TEXT colour TAG price NUMERIC SORTABLE"
    write(node, f"FT.CREATE goods ON HASH PREFIX 1 good: SCHEMA {schema}", "FT.ALIASADD catalogue goods")
    with node.client() as client, client.pipeline(transaction=False) as pipeline:
        for number in range(DOCUMENTS):
            fields = {"title": f"lamp model{number % 100}", "colour": ("red", "blue")[number % 2], "price": number}
            pipeline.hset(f"good:{number}", mapping=fields)
        pipeline.execute()
    queries = [
        f"FT.SEARCH {name} 'model7 @colour:{{blue}} @price:[0 300]' SORTBY price NOCONTENT"
        for name in ("goods", "catalogue")
    ]
    replies = send(node, *queries)
    assert [[each["id"] for each in reply["results"]] for reply in replies] == [["good:7", "good:107", "good:207"]] * 2
    return [[query, reply] for query, reply in zip(queries, replies, strict=True)]


def write_filters(node: Node, prefix: str) -> Transcript:
    """Write a Bloom filter that has outgrown its capacity, and one that cannot."""
    items = " ".join(f"item{number}" for number in range(200))
    write(node, f"BF.RESERVE {prefix}:grown 0.001 50", f"BF.MADD {prefix}:grown {items}")
    write(node, f"BF.INSERT {prefix}:fixed CAPACITY 500 NONSCALING ITEMS one two")
    reads = [f"BF.{name} {prefix}:{key}" for name in ("INFO", "CARD") for key in ("grown", "fixed")]
    return [
        [f"BF.MEXISTS {prefix}:grown {items}", [True] * 200],
        [f"BF.MEXISTS {prefix}:fixed one two three", [True, True, False]],
        *([read, reply] for read, reply in zip(reads, send(node, *reads), strict=True)),
    ]


def write_lifetimes(node: Node) -> Transcript:
    """End the lifetimes of a small set, a large one and a deleted one, and begin new ones."""
    members = " ".join(f"member{number}" for number in range(600))
    write(node, "SADD life:small old", f"SADD life:large {members}", "PEXPIRE life:small 1", "PEXPIRE life:large 1")
    await_transcript(node, [["EXISTS life:small life:large", 0]])
    write(node, "SADD life:deleted old", f"PEXPIREAT life:deleted {EXPIRES_AT_MS}", "DEL life:deleted")
    keys = "life:small", "life:large", "life:deleted"
    write(node, *(f"SADD {key} new" for key in keys))
    return [[f"{read} {key}", reply] for key in keys for read, reply in (("SMEMBERS", ["new"]), ("TTL", -1))]


def make_witnessed(folder: Path) -> dict[str, Any]:
    """Write the directories `folder/NODE/data`. Returns what they must show."""
    folder.mkdir()
    with witnessed_regions(folder) as (regions, witness):
        witness.launch()
        writer, returning, _ = start(regions)
        eventually(lambda: witness_votes(writer), seconds=120, what="the witness votes")
        ownership.operate(writer, "home move homed: a --failover automatic")
        await_transcript(returning, [["SET homed:key kept", "OK"]])
        transcript = [["GET homed:key", "kept"], *write_search(writer), *write_filters(returning, "logged")]
        tool_state.make_import(writer, folder)
        eventually(lambda: len([*folder.glob("?-?/data/indexes/*")]) == 3, seconds=120, what="indexes are saved")
        eventually(lambda: all(map(Region.quiet, regions)))

        # Without the log, `returning` gets the next writes by a resync, which it logs as state records.
        regions[1].stop()
        transcript += write_filters(writer, "resynced") + write_lifetimes(writer)
        with open_database(regions[0].stop()[writer.name]) as db:
            db.compact()
        for node in start(regions):
            await_transcript(node, transcript)
        eventually(lambda: witness_votes(writer), seconds=120, what="the witness votes again")
        eventually(lambda: len([*folder.glob("?-?/data/history/*")]) == 9, seconds=120, what="histories are copied")
        expected = {
            "transcript": transcript,
            "transfers": transfers(writer),
            "config_version": document(writer, "/v1/config")["version"],
            "unicode": unicodedata.unidata_version,
        }
    # All were killed, so that the records are only in the log.
    assert files_with(returning.folder / "data" / "wal", STATE_RECORD_MARKER)
    return expected


def stored_contents(folder: Path, at_ms: int) -> dict[str, Any]:
    """The keys and the history of each data node. Opening the stores changes their files."""
    found = {}
    for data in sorted(folder.glob("?-?/data")):
        with open_database(data, now_ms=at_ms) as db:
            assert db.verify().ok
            found[data.parent.name] = {"store": show(db), "history": history(data, at_ms)}
    return found
