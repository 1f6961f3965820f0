"""The ten pages from a Redis to production and back work as written, in their order, on one lab."""

import re
from contextlib import ExitStack

import pytest

from tests.cluster.processes import HOST, client, running_lab
from tests.cluster.terminal import Terminal, steps_of
from tests.support import ROOT, eventually
from tests.support.differential import redis_server

SECTION = (ROOT / "docs/index.md").read_text().partition("## From Redis to production")[2].partition("\n## ")[0]
PAGES = re.findall(r"^- \[.*?\]\((.*?)\)", SECTION, re.MULTILINE)
# Its commands need hosts: tests/deploy/test_guide.py runs them.
ON_HOSTS = "guides/deployment.md"
SESSION = ":1:django.contrib.sessions.cache7"
KEYS = {b"celery", b"_kombu.binding.celery", SESSION.encode(), b"cart:7"}


def test_ten_pages_have_commands():
    assert len(PAGES) == 10
    assert [page for page in PAGES if not steps_of(page)] == []


@pytest.mark.soak
def test_the_pages_work_as_written(tmp_path):
    with ExitStack() as stack:
        servers = [
            stack.enter_context(redis_server(tmp_path, "--repl-diskless-sync-delay", "0", "--dbfilename", name))
            for name in ("dump.rdb", "fallback.rdb")
        ]
        old, fallback = (stack.enter_context(client(each.port)) for each in servers)
        old.rpush("celery", "task")
        old.sadd("_kombu.binding.celery", "celery\x06\x16\x06\x16celery")
        old.set(SESSION, "ada", ex=3600)
        old.hset("cart:7", "pears", 2)
        old.save()
        lab = stack.enter_context(running_lab(tmp_path))
        near, _, far = lab.clients()
        addresses = {
            r"(old\.example|127\.0\.0\.1):6379": f"{HOST}:{servers[0].port}",
            r"fallback\.example:6379": f"{HOST}:{servers[1].port}",
            r"db\.example:7380": f"{HOST}:{lab.port('us-east', 'http')}",
        }
        terminal = Terminal(lab, tmp_path, addresses)
        for page in PAGES:
            for command, expected in steps_of(page) if page != ON_HOSTS else ():
                if "--before-flush" in command:
                    assert set(near.keys()) == KEYS
                    near.flushall()
                    eventually(lambda: not far.exists("cart:7"))
                if "region take-over" in command:
                    far.rpush("celery", "stranded")
                    assert far.wait(2, 20_000) == 2
                    lab.control("kill", "apac")
                    terminal.follow("everwrite status", "stopped for ... region take-over apac...")
                if "region restore" in command:
                    with client(lab.port("us-east"), db=15) as worker:
                        assert worker.lpop("celery") == b"stranded"
                    lab.control("start", "apac")
                    terminal.follow("everwrite status", "... run `everwrite region restore apac`...")
                terminal.follow(command, expected)
        assert set(fallback.keys()) == KEYS
        assert fallback.lrange("celery", 0, -1) == [b"task"]
        eventually(lambda: set(far.keys()) == {SESSION.encode(), b"cart:7"}, what="only global keys reach apac")
