"""Erases marker keys, and searches the decoded files of all nodes."""

import re

from tests.combination.cluster import FIRST_REGION
from tests.combination.connection import Refused
from tests.combination.findings import Progress, until
from tests.combination.residency import BUCKET, DATABASE, Markers, check_audit
from tests.support.markers import files_with


def erase_and_search(run, rng, fault):
    cluster, erased, control = run.cluster, Markers(run, rng), Markers(run, rng)
    progress = Progress()

    def files(markers):
        return [f"{node.name}/{name}" for node in cluster.nodes for name in files_with(node.folder, markers.marker)]

    def is_complete():
        found = [cluster.get(node, f"/v1/erasures/progress?id={name}") for node in cluster.nodes]
        progress.observe(found[0]["pending"].items())
        cluster.delete_old_files(found[0]["pending"])
        if pending := [each["pending"] for each in found if not each["complete"]]:
            raise Refused(f"pending: {pending[0]}")
        return True

    run.load.pause()  # until the erasure begins
    for markers in (erased, control):
        markers.allowed = cluster.regions
        markers.write("erasure")
    backup, prefix = cluster.new_path("backup"), f"--prefix={BUCKET}{erased.marker.decode()}"
    cluster.must("backup", backup, at=FIRST_REGION)
    # The control is only deleted.
    for key in sorted(control.keys):
        cluster.command(FIRST_REGION, DATABASE, "DEL", key)
    until(lambda: files(erased) and files(control), "the control: without an erasure, the search finds the markers")
    cluster.command(FIRST_REGION, DATABASE, "SET", kept := min(control.keys), control.marker)
    last = max(erased.keys).decode()
    until(lambda: last in cluster.must("erase", prefix, "--dry-run", at=erased.outside), "a dry run lists the keys")
    name = re.search(r"erasure (\w+) has begun", cluster.tool("erase", prefix, "--wait=0", at=erased.outside)[1])[1]
    with fault:
        run.load.advance()
    cluster.wait_ready()
    until(is_complete, "the erasure is complete", blocked=progress.was_made)
    run.load.pause()
    left = files(erased)
    if not cluster.old_nodes:
        until(
            lambda: erased.marker.decode() not in str(cluster.get(cluster.first_up(), "/v1/cluster/slow-log")),
            "the slow logs lack the erased keys",
        )
    cluster.must("restore", backup, prefix, f"--database={DATABASE}", at=FIRST_REGION)
    cluster.must("repair", "--thorough", at=FIRST_REGION)
    for path in sorted({*left, *files(erased)}):
        run.report("erased keys are in no file", FIRST_REGION, path)
    until(lambda: files(control), "the control: the search finds another key in the rewritten files")
    cluster.command(FIRST_REGION, DATABASE, "DEL", kept)
    check_audit(run, everywhere=[f"erasure {name} has begun"], somewhere=f"ERASE {name}: a prefix")
