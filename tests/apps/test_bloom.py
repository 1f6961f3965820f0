"""The Bloom filter API of node-redis, at a follower of a region. The assertions are in programs/bloom.mjs."""

import shutil

import pytest

from tests.apps.running import PROGRAMS, installed, run
from tests.cluster.processes import program


@pytest.mark.soak
def test_node_redis(urls, tmp_path):
    (tmp_path / "node_modules").symlink_to(installed("node/node_modules"))
    run([program("node", "nodejs"), shutil.copy(PROGRAMS / "bloom.mjs", tmp_path)], *urls)
