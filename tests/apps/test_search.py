"""Libraries that need search, at the followers of a region. The scenarios and their assertions are in programs/."""

import shutil

import pytest

from tests.apps.running import PROGRAMS, installed, run
from tests.cluster.processes import program

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("library", ["redisvl", "langgraph"])
def test_redisvl_and_langgraph(urls, library):
    run([installed("redisvl/bin/python"), f"{library}_app.py"], *urls)


@pytest.mark.soak
@pytest.mark.parametrize("library", ["langchain", "llamaindex"])
def test_vector_stores(urls, library):
    run([installed(f"{library}/bin/python"), f"{library}_app.py"], *urls)


@pytest.mark.soak
def test_redis_om_for_python(urls):
    run([installed("redis-om/bin/python"), "redis_om_app.py"], variables={"REDIS_OM_URL": urls[0]})


@pytest.mark.soak
def test_redis_om_for_node(urls, tmp_path):
    (tmp_path / "node_modules").symlink_to(installed("node/node_modules"))
    run([program("node", "nodejs"), shutil.copy(PROGRAMS / "redis_om.mjs", tmp_path)], *urls)
