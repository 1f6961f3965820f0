"""A live export to Redis through a fault, and its cut-over."""

import signal

from tests.cluster.processes import HOST, Background
from tests.combination import checks, copies
from tests.combination.findings import Stuck, until
from tests.support.differential import redis_server


def follow_and_cut_over(run, rng, fault):
    cluster, region = run.cluster, rng.choice(run.cluster.regions)
    nodes = ",".join(f"{HOST}:{node.redis_port}" for node in cluster.up(region))
    with redis_server(cluster.folder, "--repl-diskless-sync-delay", "0") as redis:
        target = f"redis://{HOST}:{redis.port}"
        arguments = ["export", f"--from={nodes}", f"--to={target}", "--output=json", "--allow-inexact"]
        export = Background(
            [*arguments, "--follow"], cluster.folder, cluster.new_path("export").name, python=cluster.python
        )
        try:
            until(lambda: "following the source" in export.output() or export.process.poll(), "the export follows")
            with fault:
                run.load.advance()
            checks.checkpoint(run)
            if export.process.poll() is not None:
                raise Stuck(f"the export has exited: {export.output()[-900:]}")
            export.stop(rng.choice([signal.SIGTERM, signal.SIGKILL]))
        finally:
            export.end()
        # The exit status is 1 for the types that Redis lacks.
        _, said = cluster.tool(*arguments)
        if '"gaps"' not in said:
            raise Stuck(f"the cut-over has failed: {said[-900:]}")
        for line in said.splitlines():
            if line.startswith('{"message": "different:') or "the cut-over is unfinished" in line:
                run.report("tools do their whole job", f"live export, {region}", line)
        copies.check_export(run, target, region, dict(run.ledger.settled), said)
