"""A takeover whose coordinator has died, and a hand-back to a region on release 0.3."""

import json
import subprocess

import pytest

from tests.cluster.processes import EVERWRITE, HOST, environment, everwrite, http_get
from tests.compat.rolling_upgrade import build_release
from tests.golden.ownership import REGIONAL, TAKEN_OVER, in_database, operate, start, three_regions, write_queues
from tests.golden.transcripts import await_transcript
from tests.support import eventually

pytestmark = [pytest.mark.slow, pytest.mark.soak]
TAKE_OVER, HAND_BACK = f"database take-over {REGIONAL} a --as={TAKEN_OVER} --force", f"database hand-back {REGIONAL} a"


def is_moving(node):
    settings = json.loads(http_get(node.http_port, "/v1/config")[1])["settings"]
    return settings.get("instances", {}).get(f"{REGIONAL}/a", {}).get("moving")


@pytest.fixture
def interrupted(tmp_path):
    """The old node `a`, the upgraded node `b`, and a transcript of the instance that `b` has left paused."""
    with three_regions(tmp_path) as regions:
        regions[0].nodes[0].python = str(build_release("0.3"))
        a, b, c = start(regions)
        queue = in_database(REGIONAL, write_queues(a))
        operate(c, "config lead c")
        eventually(regions[0].quiet)
        a.process.suspend()  # the takeover waits for its answer
        words = [*EVERWRITE, *TAKE_OVER.split(), f"--node={HOST}:{b.http_port}"]
        with subprocess.Popen(words, env=environment(), stderr=subprocess.DEVNULL):
            eventually(lambda: is_moving(c), seconds=60)
            b.end()
        a.process.resume()
        b.start()
        eventually(lambda: is_moving(a) and is_moving(b))
        regions[1].wait_connected()
        yield a, b, queue


def test_an_upgraded_node_asks_to_finish_the_takeover_first(interrupted):
    a, b, queue = interrupted
    refused = everwrite(*HAND_BACK.split(), f"--node={HOST}:{b.http_port}", cwd=b.folder, check=False)
    assert (refused.returncode, "repeat that move" in refused.stderr) == (1, True)
    operate(b, TAKE_OVER)
    operate(b, HAND_BACK)
    await_transcript(a, [*in_database(REGIONAL, [["DEL absent", 0]]), *queue])


def test_the_old_node_ends_the_pause_without_deleting_the_keys(interrupted):
    a, b, queue = interrupted
    operate(a, HAND_BACK)
    await_transcript(a, queue)
    a.end()
    a.python = b.python
    a.start()
    operate(a, f"{HAND_BACK} --force")
    await_transcript(a, [*in_database(REGIONAL, [["DEL absent", 0]]), *queue])
