"""The Grafana dashboard, and the Prometheus configuration that `everwrite cluster init` writes."""

import json
import math
import re
import subprocess
from contextlib import ExitStack, suppress
from urllib.parse import urlencode

import pytest
import redis

from everwrite.server.services.web.metrics import FAMILIES
from everwrite.server.tools.deployment.grafana import dashboard
from tests.cluster.processes import HOST, Background, client, everwrite, http_get, program
from tests.deploy.generated import command_of, init
from tests.support import eventually, free_port


def queries(model):
    return [target["expr"] for panel in model["panels"] for target in panel.get("targets", ())]


def test_the_dashboard_uses_metrics_that_exist():
    used = {name.removesuffix("_bucket") for name in re.findall(r"\beverwrite_\w+", json.dumps(dashboard()))}
    assert len(used) > 20
    assert not used - {family.sample for family in FAMILIES}


def test_no_panels_overlap():
    places = [panel["gridPos"] for panel in dashboard()["panels"]]
    cells = [(at["x"] + x, at["y"] + y) for at in places for x in range(at["w"]) for y in range(at["h"])]
    assert len(set(cells)) == len(cells)
    assert max(cells)[0] == 23


@pytest.mark.slow
@pytest.mark.xdist_group("cluster")
def test_each_query_has_values_in_a_prometheus_that_scrapes_real_nodes(tmp_path):
    prometheus, port = program("prometheus", "prometheus"), free_port()
    ports = {name: {f"{kind}_port": free_port() for kind in ("redis", "http", "peer")} for name in ("eu-0", "us-0")}
    text = f'cluster = "shop"\n[settings]\npartitions = 16\n[backup]\ndestination = "{tmp_path}/backups"\n'
    for name, own in ports.items():
        settings = ", ".join(f"{key} = {value}" for key, value in own.items())
        text += f'[regions.{name[:2]}]\n{name} = {{ address = "{HOST}", data = "data", {settings} }}\n'
    shop = init(tmp_path, text)
    login = [f"--node={HOST}:{ports['eu-0']['http_port']}", "--tls-ca=shop/ca.pem", "--password-file=shop/password"]
    config = shop / "monitoring/prometheus.yml"
    config.write_text(config.read_text().replace("15s", "500ms"))
    (shop / "monitoring/prometheus-password").write_text("scraper")

    def ask(path, **parameters):
        status, body = http_get(port, f"/api/v1/{path}?{urlencode(parameters)}")
        assert status in (0, 200, 503), body
        return json.loads(body)["data"] if status == 200 else None

    def has_values(query):
        for name, value in {"$job": "everwrite", "$instance": ".*", "$__rate_interval": "1m"}.items():
            query = query.replace(name, value)
        data = ask("query", query=query)
        return data and any(math.isfinite(float(each["value"][1])) for each in data["result"])

    with ExitStack() as stack:
        for name in ports:
            stack.callback(Background(["serve", f"--config=shop/nodes/{name}/{name}.toml"], tmp_path, name).end)
        options = [
            f"--config.file={config}",
            f"--web.listen-address={HOST}:{port}",
            f"--storage.tsdb.path={tmp_path}/p",
        ]
        stack.callback(stack.enter_context(subprocess.Popen([prometheus, *options])).kill)
        everwrite("status", *login, "--wait=60s", cwd=tmp_path, seconds=120)
        password = (shop / "password").read_text().strip()
        node = client(ports["eu-0"]["redis_port"], password=password, ssl=True, ssl_ca_certs=str(shop / "ca.pem"))
        stack.enter_context(node).execute_command("ACL", "SETUSER", "prometheus", "on", ">scraper", "+info")
        words = command_of(shop / "nodes/eu-0/everwrite-backup.service")[2:]
        stack.callback(Background([each.replace("/etc/everwrite", "shop") for each in words], tmp_path, "backup").end)

        model = json.loads((shop / "monitoring/dashboard.json").read_text())
        waiting = queries(model)

        def answered():
            node.set("key", "value")
            with suppress(redis.ResponseError):
                node.lpop("key")
            waiting[:] = [query for query in waiting if not has_values(query)]
            return not waiting and has_values("sum(up) == 2")

        try:
            eventually(answered, seconds=90)
        finally:
            print(*waiting, sep="\n")
        chosen = {}
        for variable in model["templating"]["list"][1:]:
            series, label = re.fullmatch(r"label_values\((.*), (\w+)\)", variable["query"]).groups()
            chosen[label] = ask(f"label/{label}/values", **{"match[]": series.replace("$job", "everwrite")})
        assert chosen == {"job": ["everwrite"], "instance": ["eu-0", "us-0"]}
        assert ask("rules")["groups"]
