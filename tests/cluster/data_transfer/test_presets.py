"""The guide's way from one server to several regions: suggest, apply and import."""

import json

import pytest

from tests.cluster.processes import HOST, Lab, everwrite, http_get, running_lab, running_node
from tests.support import eventually

pytestmark = pytest.mark.slow

LOGINS = ":1:django.contrib.sessions"
LOGIN = f"{LOGINS}.cacheabc"


@pytest.mark.soak
def test_suggest_apply_and_import(tmp_path):
    def tool(*arguments, check=True):
        return everwrite(*arguments, cwd=tmp_path, check=check)

    with running_node(tmp_path) as old, old.client() as source, running_lab(tmp_path, regions=2) as lab:
        source.sadd("_kombu.binding.tasks", "key\x06\x16\x06\x16emails")
        source.rpush("emails", "task")
        source.mset({LOGIN: "ada", "cart\x1b[2J:1": "pears"})
        url, (here, there) = f"redis://{HOST}:{old.redis_port}", lab.clients()
        suggested = tool("preset", "suggest", url).stdout
        names = ["celery", "celery=emails", "django-sessions"]
        assert suggested.endswith(f"[*:* (database 0)\nrun: everwrite preset apply {' '.join(names)}\n")
        assert "\x1b" not in suggested
        tool("export", "dump.rdb", "--from", url)
        assert tool("preset", "suggest", "dump.rdb").stdout == suggested

        apply = ["preset", "apply", *names, f"--node={HOST}:{lab.port('us-east', 'http')}"]
        here.rpush("celery", "early")
        assert "add --keeper REGION" in tool(*apply, check=False).stderr
        preview = tool(*apply, "--keeper=us-east", "--dry-run").stdout.splitlines()
        assert "+ buckets.emails.scope=regional" in preview
        applied = tool(*apply, "--keeper=us-east")
        assert "plan: bucket celery (1 key" in applied.stderr
        assert sorted((applied.stdout + applied.stderr).splitlines()) == sorted(preview[:-1])

        tool("import", url, f"--to={HOST}:{lab.port('us-east')}", "--verify")
        here.set("imported", 1)
        eventually(lambda: there.exists("imported"))
        assert (here.exists("celery", "emails"), there.exists("celery", "emails"), there.get(LOGIN)) == (2, 0, b"ada")


def test_a_node_applies_its_configured_presets(tmp_path):
    with running_node(tmp_path, "--presets=rq,limits,limits-strict") as node:

        def get(path):
            return json.loads(http_get(node.http_port, path)[1])

        buckets = {"rq:": {"scope": "regional", "keeper": "local"}, "LIMITS:": {"ordering": "local"}}
        eventually(lambda: get("/v1/config")["settings"].get("buckets") == buckets)
        eventually(lambda: not any(each["preset_problem"] for each in get("/v1/cluster")["nodes"]))


@pytest.mark.soak
def test_a_cluster_applies_its_configured_presets_once(tmp_path):
    lab = Lab(tmp_path, regions=2, nodes=3, options=["--set=presets=rq,django-sessions"])
    ports = [lab.port(region, "http", node) for region in lab.regions for node in range(3)]

    def everywhere(path):
        return [json.loads(http_get(port, path)[1]) for port in ports]

    def is_applied():
        nodes = json.loads(http_get(ports[0], "/v1/cluster")[1])["nodes"]
        return [each["preset_problem"] for each in nodes] == [""] * 6

    def policies():
        return {each["settings"]["buckets"][LOGINS]["policy"] for each in everywhere("/v1/config")}

    try:
        lab.start()
        eventually(is_applied, seconds=90)
        eventually(lambda: len({each["version"] for each in everywhere("/v1/config")}) == 1)
        assert policies() == {"delete-wins"}
        here, there = lab.client("us-east", 1), lab.client("eu-west", 2)
        here.rpush("rq:queue", "job")
        here.set("pushed", 1)
        eventually(lambda: there.exists("pushed"))
        assert (here.llen("rq:queue"), there.llen("rq:queue")) == (1, 0)

        everwrite("config", "set", f"buckets.{LOGINS}.policy=lww", f"--node={HOST}:{ports[0]}", cwd=tmp_path)
        eventually(lambda: policies() == {"lww"})
        lab.stop()
        lab.start()
        eventually(is_applied, seconds=90)
        assert policies() == {"lww"}
    finally:
        lab.end()
