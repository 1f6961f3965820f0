"""What real regions say of each other when one of them dies."""

from __future__ import annotations

import json
import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from dnslib import DNSRecord

from everwrite import open as open_store
from tests.cluster.dns_clients import DnsClients
from tests.cluster.name_server import running_name_server, serving
from tests.cluster.processes import HOST, REGIONS, environment, everwrite, http_get, running_lab
from tests.support import eventually, free_port


def resolve(port: int) -> str:
    """Where the name server sends a client now."""
    with socket.socket(type=socket.SOCK_DGRAM) as packets:
        packets.settimeout(10)
        packets.sendto(DNSRecord.question("db.shop.example").pack(), (HOST, port))
        return str(DNSRecord.parse(packets.recv(4096)).rr[0].rdata)


@pytest.mark.soak
def test_clients_are_sent_elsewhere_when_a_region_is_killed(tmp_path: Path) -> None:
    with running_lab(tmp_path) as lab:
        port, status = free_port(), lab.status()["nodes"]
        words = [f"--region={region}=192.0.2.{number}" for number, region in enumerate(REGIONS)]
        words += [f"--node={HOST}:{node['http_port']}" for node in status]
        near = f"--near=127.0.0.0/8={','.join(REGIONS)}"
        command = [sys.executable, "-m", "everwrite", "dns", "--zone=db.shop.example", f"--port={port}", near, *words]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment()) as server:
            try:
                assert server.stdout is not None
                assert "answering for db.shop.example" in server.stdout.readline()
                assert resolve(port) == "192.0.2.0"
                lab.control("kill", REGIONS[0])
                eventually(lambda: resolve(port) == "192.0.2.1", what="clients go to the next region")
                lab.control("start", REGIONS[0])
                eventually(lambda: resolve(port) == "192.0.2.0", seconds=90, what="and come back")
                everwrite("region", "fail", REGIONS[0], f"--node={HOST}:{status[1]['http_port']}", cwd=tmp_path)
                eventually(lambda: resolve(port) == "192.0.2.1", what="an operator sends them there, too")
            finally:
                server.terminate()
        assert server.returncode == 0


@pytest.mark.soak
def test_a_region_that_is_killed_is_known_as_down_and_comes_back(tmp_path: Path) -> None:
    with running_lab(tmp_path) as lab:
        here, _, dead = REGIONS
        port = next(node["http_port"] for node in lab.status()["nodes"] if node["region"] == here)

        def states() -> dict[str, str]:
            found = json.loads(everwrite("status", f"--node=127.0.0.1:{port}", "--output=json", cwd=tmp_path).stdout)
            return {each["region"]: each["state"] for each in found["regions"]}

        eventually(lambda: states() == dict.fromkeys(REGIONS, "healthy"), what="all have met")
        lab.control("kill", dead)
        eventually(lambda: states()[dead] == "unhealthy", what="it is known as down")
        lab.control("start", dead)
        eventually(lambda: states() == dict.fromkeys(REGIONS, "healthy"), seconds=60, what="it is back")
        shown = everwrite("status", f"--node=127.0.0.1:{port}", cwd=tmp_path).stdout
        assert re.findall(rf"(?m)^\S+ \S+ {dead} is (\w+): ", shown) == ["unhealthy", "recovering", "healthy"]
        assert f"{dead} is unhealthy: " in shown


@pytest.mark.soak
def test_a_region_is_back_once_its_digests_agree(tmp_path: Path) -> None:
    with running_lab(tmp_path) as lab:
        here, _, away = REGIONS

        def state() -> str:
            regions = json.loads(http_get(lab.port(here, "http"), "/v1/health")[1])["regions"]
            return next((each["state"] for each in regions if each["region"] == away), "unknown")

        eventually(lambda: state() == "healthy")
        lab.control("kill", away)
        eventually(lambda: state() == "unhealthy")
        # A difference of which no version vector tells.
        [folder] = [probe.parent for probe in tmp_path.rglob("health-probe") if away in str(probe)]
        with open_store(folder) as store, open_store(tmp_path / "other") as other:
            other[b"in no log"] = b"yes"
            store.join_states(other.answer(store.question([b"in no log"])))
        lab.control("start", away)
        eventually(lambda: state() == "healthy", seconds=60, what="it is back")
        assert lab.client(here).get("in no log") == b"yes"


@pytest.mark.soak
def test_clients_lose_nothing_when_a_region_dies(tmp_path: Path) -> None:
    with running_lab(tmp_path, wan=True) as lab:
        told = lab.command("failover").stdout
        assert "acknowledged writes that are lost: 0" in told
        assert "reads that missed what their session had written: 0" in told
        wrong = lab.command("failover", "nowhere", check=False)
        assert (wrong.returncode, "isn't one of several regions" in wrong.stderr) == (1, True)


@pytest.mark.soak
def test_a_region_is_back_once_it_has_what_a_dead_one_has_written_meanwhile(tmp_path: Path) -> None:
    with running_lab(tmp_path, nodes=3) as lab:
        writer, witness, away = REGIONS

        def state(at: str) -> str:
            regions = json.loads(http_get(lab.port(at, "http"), "/v1/health")[1])["regions"]
            return next((each["state"] for each in regions if each["region"] == away), "unknown")

        eventually(lambda: state(witness) == "healthy", seconds=90)
        lab.control("kill", away)
        eventually(lambda: state(witness) == "unhealthy")
        lab.client(writer).set("meanwhile", "yes")
        eventually(lambda: lab.client(witness).get("meanwhile") == b"yes")
        lab.control("kill", writer)
        lab.control("start", away)
        eventually(lambda: state(witness) == state(away) == "healthy", seconds=180, what="it is back")
        assert lab.client(away).get("meanwhile") == b"yes"


@pytest.mark.soak
def test_clients_that_know_only_a_name_lose_nothing_when_their_region_dies(tmp_path: Path) -> None:
    with running_lab(tmp_path, wan=True) as lab:
        nodes = [f"{HOST}:{node['http_port']}" for node in lab.status()["nodes"]]
        with running_name_server(tmp_path, REGIONS, nodes, f"--near=127.0.0.0/8={','.join(REGIONS)}") as port:
            eventually(lambda: serving(port) == {*REGIONS})
            clients = DnsClients(lab, port, "key")
            with clients.running():
                eventually(clients.served)
                home = clients.regions[0]
                lab.control("kill", home)
                eventually(lambda: clients.served(outside=home), what="all are served elsewhere")
        lab.control("start", home)
        eventually(lambda: clients.lost() == 0, what="all that was acknowledged is everywhere")
        assert not clients.counts["wrong"]
