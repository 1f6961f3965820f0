"""Checks of the tools that copy data. They load the copy into the reference node, so the clients must be paused."""

import json
import re
from itertools import product

from tests.cluster.processes import HOST
from tests.combination import search
from tests.combination.clients import words_of
from tests.combination.connection import Connection
from tests.combination.contents import differences, read_database
from tests.combination.tables.commands import TYPES
from tests.combination.tables.data import REGIONAL_DATABASES

REDIS_TYPES = ("string", "map", "set", "sequence", "sorted set", "stream", "json")


def url(node):
    return f"redis://{HOST}:{node.redis_port}"


def _empty_reference(run):
    with Connection(run.cluster.reference) as connection:
        connection.call("FLUSHALL")
        for database in sorted(run.indexed):  # under regional scopes a flush keeps the indexes
            connection.call("SELECT", database)
            connection.pipeline([("FT.DROPINDEX", name) for name in connection.call("FT._LIST")])
    return run.cluster.reference


def compare(run, tool, place, before, copy, *, idle=False):
    """A copy that was made between two checkpoints must have every key that is the same in both.

    If the clients were `idle`, any other key in it must be one that was evicted since the first checkpoint.
    """
    after, copy = run.ledger.settled[place], place.share(copy)
    stable = {key: value for key, value in before.items() if after.get(key) == value or (idle and key in copy)}
    compared = copy if idle else {key: copy[key] for key in stable.keys() & copy.keys()}
    for text in differences(compared, stable):
        run.report("tools do their whole job", f"{tool}, {place}", text)


def result_of(said):
    """The result in the output of a tool that ran with --output=json."""
    return next(json.loads(line) for line in reversed(said.splitlines()) if '"gaps"' in line)


def check_named(run, tool, place, keys, said):
    """A tool must have moved the keys of a place to another database, or have named them as left out."""
    result = result_of(said)
    gaps = [gap for gap in result["gaps"] if place.database in gap["databases"]]
    if any((each["region"], each["database"]) == (place.region, place.database) for each in result.get("moved", ())):
        return
    named = tuple(gap["prefix"].encode() for gap in gaps if gap["instance"] == (place.region or "*"))
    for key in sorted(key for key in keys if not key.startswith(named)):
        run.report("tools do their whole job", f"{tool}, {place}", f"{key[:80]!r} is left out, and not named")


def check_backup(run, path, first, before, *, idle=False):
    """Restore the view of the region `first`, and of every other region that has regional keys."""
    for region in sorted({first, *(place.region for place in run.places() if place.region and before[place])}):
        _check_restored(run, path, region, before, idle)


def _check_restored(run, path, region, before, idle):
    reference = _empty_reference(run)
    regional = [f"databases.{each.database}" for each in run.places(region) if each.database in REGIONAL_DATABASES]
    regional += [f"buckets.{prefix}" for prefix in run.plan.regional_prefixes]
    if scopes := [f"{each}.scope=regional" for each in regional]:
        run.cluster.must("config", "set", *scopes, at=reference)
    run.cluster.must("restore", path, "--no-config", f"--from-region={region}", "--existing=replace", at=reference)
    for place in run.places(region):
        copy = read_database(reference, place.database)
        compare(run, "backup", place, before[place], copy, idle=idle)
        for text in search.differences(reference, place, place.share(copy)) if place.database in run.indexed else ():
            run.report("tools do their whole job", f"backup, {place}", text)


def check_export(run, path, region, before, said):
    # Neither a file nor a Redis without modules can hold an index.
    for database, name in product(sorted(run.indexed), search.SCHEMAS):
        if not re.search(rf"index \W*{name}\W*" + f" of database {database} " * bool(database), said):
            run.report(
                "tools do their whole job", f"export, {database}", f"the index {name} is left out, and not named"
            )
    for place in {*run.places()} - {*run.places(region)}:
        check_named(run, "export", place, before[place], said)
    reference = _empty_reference(run)
    run.cluster.must("import", path, f"--to={url(reference)}", "--overwrite")
    for place in run.places(region):
        copy = read_database(reference, place.database)
        expected = {}
        for key, value in before[place].items():
            # Redis lacks some types. Such a key is exported as a string, or else reported by name.
            if key in copy and value.type in ("multi", "bounded counter"):
                forms = value.content if value.type == "multi" else [b"%d" % value.content]
                if copy[key].content in forms:
                    continue
            elif key not in copy and key and printable_start(key) in said:
                continue
            expected[key] = value
        compare(run, "export", place, expected, copy)


def printable_start(key):
    """Enough of a key to recognize it in a tool's output, however that quotes or shortens it."""
    return re.match(rb"[\w:.{}-]{0,36}", key)[0].decode()


def make_dump(run, region):
    """An RDB file with new keys for each lane. Returns its path, its values by place in `region`, and their lanes."""
    reference, path = _empty_reference(run), run.cluster.new_path("dump")
    lanes = [lane for lane in run.plan.lanes if not lane.is_cache]
    lane_of = {}
    for index, lane in enumerate(lanes):
        with Connection(reference, lane.database) as connection:
            for name in REDIS_TYPES:
                lane_of[key := lane.key(f"{path.name}.{index}.{name}")] = lane
                connection.call(*words_of(TYPES[name][0], lane, [key]))
    run.cluster.must("export", path, f"--from={url(reference)}")
    places = {lane.place(region) for lane in lanes}
    return path, {place: place.share(read_database(reference, place.database)) for place in places}, lane_of
