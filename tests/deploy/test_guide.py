"""The commands of docs/guides/deployment.md, and what a secured cluster must do on real hosts."""

import re
import shutil
import subprocess
from contextlib import closing

import pytest
import redis

from tests.cluster.processes import program
from tests.deploy.machines import DOMAIN, blocks, outside_shell, running_site
from tests.support import ROOT, eventually

pytestmark = [pytest.mark.soak, pytest.mark.xdist_group("cluster")]

PAGE = "guides/deployment.md"
REFERENCE = "reference/deployment.md"
# In place of the guide's network mount.
BACKUPS = "/var/lib/everwrite-backup/shop"


def ask(site, node, *command, user="default", password=None, port=7379):
    """The reply, or the error."""
    with site.client(node, user, password, port) as client:
        try:
            return client.execute_command(*command)
        except redis.RedisError as error:
            return error


def await_reply(site, nodes, expected, *command, **login):
    for node in nodes:
        eventually(
            lambda node=node: ask(site, node, *command, **login) == expected, seconds=90, what=f"{command} at {node}"
        )


def start_cluster(site, regions, head=""):
    """Deploy a smaller cluster with the guide's functions. `regions` maps names to numbers of nodes."""
    text, nodes = f'cluster = "shop"\n{head}\n[settings]\npartitions = 16\nspread = true\n', []
    for region, count in regions.items():
        text += f"[regions.{region}]\n"
        for node in (f"{region}-{number}" for number in range(count)):
            text += f'{node} = "{node}{DOMAIN}"\n'
            nodes.append(node)
            site.add(node)
    (site.folder / "cluster.toml").write_text(text)
    site.shell.run(*blocks(PAGE, "Describe the cluster"))
    site.shell.run(*(f"prepare {node}; deploy {node}" for node in nodes))
    site.shell.run(f"everwrite status --node {nodes[0]}{DOMAIN}:7380 $login --wait 3m")
    return nodes


def test_the_wheels_install_on_a_host_and_run_there(tmp_path):
    # Only what the Dockerfile copies, which shows that this is enough for a build.
    for line in re.findall(r"^COPY ([^-].*) \S+$", (ROOT / "docs/deploy/Dockerfile").read_text(), re.MULTILINE):
        for name in line.split():
            if (ROOT / name).is_dir():
                shutil.copytree(
                    ROOT / name, tmp_path / name, ignore=shutil.ignore_patterns("*.c", "*.so", "__pycache__")
                )
            else:
                shutil.copy(ROOT / name, tmp_path)
    [build], (functions, _) = blocks(PAGE, "Install"), blocks(PAGE, "Start with systemd")
    with closing(outside_shell(tmp_path)) as shell:
        assert str(tmp_path) in shell.run(build, "command -v everwrite")
    with running_site(tmp_path) as site:
        site.shell.run(build.splitlines()[-1], functions)
        start_cluster(site, {"eu": 1})
        assert ask(site, "eu-0", "EVAL", "return redis.call('incr', 'n')", 0) == 1
        site.shell.run(
            f"ssh eu-0{DOMAIN} '/opt/everwrite/bin/python -c \"import confluent_kafka, maxminddb, obstore\"'"
        )
        site.shell.run(
            f"ssh eu-0{DOMAIN} '{program('systemd-analyze', 'systemd')} verify /etc/systemd/system/everwrite.service'"
        )


def test_the_guide_from_the_cluster_file_to_a_restore(site):
    def follow(heading, page=REFERENCE):
        return site.shell.run(*blocks(page, heading))

    def at(node, command):
        return site.shell.run(f"everwrite {command} --node {node}{DOMAIN}:7380 $login")

    nodes = [f"{region}-{number}" for region in ("us-east", "eu-west") for number in range(3)]
    for node in (*nodes, "tie-0"):
        site.add(node)
    site.use_checkout()
    [text] = blocks(PAGE, "Describe the cluster", "toml")
    assert '"/mnt/backups/shop"' in text
    (site.folder / "cluster.toml").write_text(text.replace("/mnt/backups/shop", BACKUPS))
    follow("Describe the cluster", PAGE)
    assert len(re.findall(r"healthy .* 3/3", site.shell.run(blocks(PAGE, "Start with systemd")[1]))) == 2
    eventually(lambda: re.search(r"witness tie at \S+ healthy, [^,\n]+\n", at("eu-west-0", "status")), seconds=90)
    eventually(lambda: b"newly stored" in (site.machines["us-east-0"].disk / "journal").read_bytes(), seconds=90)
    verify = f"backups verify {BACKUPS} --key-file=/etc/everwrite/backup.key"
    site.shell.run(f"ssh us-east-0{DOMAIN} '/opt/everwrite/bin/everwrite {verify}'")
    key = (site.machines["eu-west-0"].disk / "etc/everwrite/eu-west-0.key").stat()
    assert (key.st_uid, key.st_mode & 0o777) == (0, 0o640)

    follow("Monitor", PAGE)
    scraper = (site.folder / "shop/monitoring/prometheus-password").read_text().strip()
    eventually(
        lambda: isinstance(ask(site, "eu-west-0", "INFO", user="prometheus", password=scraper), dict), seconds=90
    )
    (site.folder / "app-password").write_text("secret")
    at("us-east-0", "user set app on '~*' +@all -@dangerous --add-password-file app-password")
    app = {"user": "app", "password": "secret"}
    await_reply(site, nodes, True, "PING", **app)
    assert isinstance(ask(site, "eu-west-1", "FLUSHALL", **app), redis.exceptions.NoPermissionError)
    assert isinstance(ask(site, "eu-west-1", "PING", password="wrong"), redis.AuthenticationError)

    source = site.add("redis")
    source.launch(
        program("redis-server"), "--protected-mode", "no", "--dir", source.disk, "--repl-diskless-sync-delay", "0"
    )
    eventually(lambda: b"Ready to accept" in (source.disk / "journal").read_bytes())
    with redis.Redis(source.host.address) as old:
        old.mset({f"key:{number}": number for number in range(1000)})
        old.rpush("queue", "a", "b")
        old.set("visits", 40)
    site.shell.run(f"everwrite import redis://redis{DOMAIN} --to rediss://us-east-0{DOMAIN} $login --verify")
    await_reply(site, ["us-east-2", "eu-west-1"], 1002, "DBSIZE")
    assert ask(site, "eu-west-2", "INCRBY", "visits", 2, **app) == 42
    await_reply(site, ["us-east-0", "eu-west-0"], b"42", "GET", "visits", **app)
    at("us-east-0", "backup backups")

    site.add("us-east-3")
    assert re.search(r"us-east +healthy .* 4/4", follow("Add a node"))

    sydney = [site.add(f"sydney-{number}") for number in range(3)]
    assert re.search(r"sydney +healthy .* 3/3", follow("Add a region"))
    await_reply(site, ["sydney-1"], b"42", "GET", "visits", **app)
    for machine in sydney:
        machine.power_off()
    assert ask(site, "us-east-3", "INCR", "visits", **app) == 43
    eventually(
        lambda: "region sydney is unhealthy" in site.shell.run(blocks(REFERENCE, "Lose a region")[0].splitlines()[0]),
        seconds=90,
    )
    follow("Lose a region")
    assert "sydney" not in (site.folder / "cluster.toml").read_text()
    await_reply(site, ["eu-west-1"], b"43", "GET", "visits", **app)

    everywhere = ["us-east-3", "eu-west-2"]
    assert ask(site, "us-east-1", "FLUSHALL") is True
    await_reply(site, everywhere, 0, "DBSIZE")
    at("eu-west-0", "restore backups --before-flush --existing overwrite")
    await_reply(site, everywhere, 1002, "DBSIZE")
    await_reply(site, everywhere, b"42", "GET", "visits", **app)
    await_reply(site, everywhere, [b"a", b"b"], "LRANGE", "queue", 0, -1, **app)


def test_users_work_in_a_sharded_region_and_during_a_partition(site):
    site.use_checkout()
    nodes = start_cluster(site, {"eu": 1, "us": 5})
    eu, us = nodes[:1], nodes[1:]

    def create(node, user):
        await_reply(site, [node], b"OK", "ACL", "SETUSER", user, "on", f">{user}-secret", f"~{user}:*", "+@all")
        return {"user": user, "password": f"{user}-secret"}

    def works(where, login):
        for node in where:
            for number in range(8):  # keys of several leaders, each of which checks the script's commands
                script = "return redis.call('set', KEYS[1], 'v') and 1"
                await_reply(site, [node], 1, "EVAL", script, 1, f"{login['user']}:{number}", **login)
            assert isinstance(ask(site, node, "GET", "other", **login), redis.exceptions.NoPermissionError)

    def refused(node, login):
        return isinstance(ask(site, node, "PING", **login), redis.AuthenticationError)

    ann, bob = create("eu-0", "ann"), create("us-4", "bob")
    works(nodes, ann)
    works(nodes, bob)

    sides = [[site.machines[node].host for node in side] for side in (eu, us)]
    site.network.lose(*sides)
    site.network.lose(*reversed(sides))
    cay, dee = create("eu-0", "cay"), create("us-1", "dee")
    assert ask(site, "eu-0", "ACL", "DELUSER", "bob") == 1
    for where, login in ((nodes, ann), (eu, cay), (us, dee), (us, bob)):
        works(where, login)
    assert all([refused("us-0", cay), refused("eu-0", dee), refused("eu-0", bob)])
    site.machines["us-2"].power_off()
    site.add("us-2")
    site.network.lose([site.machines["us-2"].host], sides[0])
    site.network.lose(sides[0], [site.machines["us-2"].host])
    site.shell.run("deploy us-2")
    works(["us-2"], ann)  # from its own disk

    site.network.heal()
    works(us, cay)
    works(eu, dee)
    for node in us:
        eventually(lambda node=node: refused(node, bob), seconds=90)


def test_peers_and_haproxy_follow_nodes_to_new_addresses(site):
    site.use_checkout()
    nodes = start_cluster(site, {"eu": 3})
    balancer, configuration = site.add("balancer"), site.folder / "haproxy.cfg"
    site.shell.run(f"everwrite config haproxy --node eu-0{DOMAIN}:7380 $login --host 0.0.0.0 > haproxy.cfg")
    balancer.launch(program("haproxy", "haproxy"), "-db", "-f", configuration)
    await_reply(site, ["balancer"], True, "SET", "k", "v", port=6379)
    for node in nodes[1:]:
        site.machines[node].power_off()
        site.add(node)
        site.shell.run(f"deploy {node}", f"everwrite status --node eu-0{DOMAIN}:7380 $login --wait 2m")
    site.machines["eu-0"].power_off()  # the last node at an address that HAProxy has started with
    await_reply(site, ["balancer"], b"v", "GET", "k", port=6379)
    assert (
        b"WARNING"
        not in subprocess.run(
            [*balancer.enter, "haproxy", "-c", "-f", configuration], capture_output=True, check=True
        ).stderr
    )
