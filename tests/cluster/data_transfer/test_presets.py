"""The guide's way from one server to several regions: suggest, apply and import."""

import json

import pytest

from tests.cluster.processes import HOST, everwrite, http_get, running_lab, running_node
from tests.support import eventually

pytestmark = pytest.mark.slow

LOGIN = ":1:django.contrib.sessions.cacheabc"


def test_suggest_apply_and_import(tmp_path):
    def tool(*arguments, check=True):
        return everwrite(*arguments, cwd=tmp_path, check=check)

    with running_node(tmp_path) as old, old.client() as source, running_lab(tmp_path, regions=2) as lab:
        source.sadd("_kombu.binding.tasks", "key\x06\x16\x06\x16emails")
        source.rpush("emails", "task")
        source.mset({LOGIN: "ada", "redbeat::lock": 1, "cart\x1b[2J:1": "pears"})
        url, (here, there) = f"redis://{HOST}:{old.redis_port}", lab.clients()
        suggested = tool("preset", "suggest", url).stdout
        names = ["celery", "celery=emails", "celery-redbeat", "django-sessions"]
        assert suggested.endswith(f"[2J:*\nrun: everwrite preset apply {' '.join(names)}\n")
        assert "\x1b" not in suggested
        tool("export", "dump.rdb", "--from", url)
        assert tool("preset", "suggest", "dump.rdb").stdout == suggested

        apply = ["preset", "apply", *names, f"--node={HOST}:{lab.port('us-east', 'http')}"]
        here.rpush("celery", "early")
        assert "add --keeper REGION" in tool(*apply, check=False).stderr
        preview = tool(*apply, "--keeper=us-east", "--dry-run").stdout.splitlines()
        assert "+ buckets.emails.scope=regional" in preview
        assert tool(*apply, "--keeper=us-east").stdout.splitlines() == preview[:-1]

        tool("import", url, f"--to={HOST}:{lab.port('us-east')}", "--verify")
        here.set("imported", 1)
        eventually(lambda: there.exists("imported"))
        assert (here.exists("celery", "emails"), there.exists("celery", "emails"), there.get(LOGIN)) == (2, 0, b"ada")


def test_a_node_applies_its_configured_presets(tmp_path):
    with running_node(tmp_path, "--presets=rq,limits-strict") as node:

        def get(path):
            return json.loads(http_get(node.http_port, path)[1])

        eventually(lambda: [(each["prefix"], each["region"]) for each in get("/v1/homes")] == [("LIMITS:", "local")])
        assert get("/v1/config")["settings"]["buckets"] == {"rq:": {"scope": "regional", "keeper": "local"}}
        eventually(lambda: not any(each["preset_problem"] for each in get("/v1/cluster")["nodes"]))
