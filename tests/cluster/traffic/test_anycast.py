"""A real ExaBGP announces the addresses of a region to a real router, BIRD, while the region serves."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from getpass import getuser
from pathlib import Path

import pytest

from tests.cluster.processes import HOST, REGIONS, environment, everwrite, program, running_lab
from tests.support import eventually, free_port

SPEAKER = "127.0.0.2"
BIRD = """\
router id 192.0.2.254;
protocol device {{}}
protocol bgp edge {{
    local {host} port {port} as 65000;
    neighbor {speaker} as 65010;
    multihop;
    strict bind yes;
    passive yes;
    ipv4 {{ import all; export none; }};
    ipv6 {{ import all; export none; }};
}}
"""


@contextmanager
def running(folder: Path, name: str, *words: str, **settings: str) -> Iterator[subprocess.Popen[bytes]]:
    """A program of Debian's package, with what it prints in NAME.log."""
    with (folder / f"{name}.log").open("wb") as log:
        command = [program(name, "exabgp, bird2"), *words]
        process = subprocess.Popen(command, cwd=folder, env=environment() | settings, stdout=log, stderr=log)
        try:
            yield process
        finally:
            process.terminate()
            process.wait()


@pytest.mark.soak
def test_a_region_is_announced_to_a_router_while_it_serves(tmp_path: Path) -> None:
    birdc, port = program("birdc", "bird2"), free_port()

    def routes() -> dict[str, str]:
        """What the router has been told, by prefix."""
        shown = subprocess.run(
            [birdc, "-s", "bird.ctl", "show", "route", "all"], cwd=tmp_path, capture_output=True, text=True, check=True
        ).stdout
        lines = [line for line in shown.splitlines() if line.startswith(("192.0.2.1/", "2001:db8::1/"))]
        for attribute in ("community: (65010,65535)", "large_community: (65010, 1, 70000)", "as_path: 65010 65010"):
            assert shown.count(f"BGP.{attribute}") == len(lines), shown
        meds = [line.split()[1] for line in shown.splitlines() if "BGP.med" in line]
        return dict(zip((line.split()[0] for line in lines), meds, strict=True))

    announced = {"192.0.2.1/32": "10", "2001:db8::1/128": "10"}
    with running_lab(tmp_path) as lab:
        here, there, _ = REGIONS
        words = [f"--neighbor={HOST}", f"--local-address={SPEAKER}", "--local-as=65010", "--peer-as=65000"]
        words += ["--prefix=192.0.2.1", "--prefix=2001:db8::1", "--next-hop=2001:db8::9", "--med=10"]
        words += ["--community=65010:65535", "--community=65010:1:70000", "--as-path=65010,65010"]
        written = everwrite("config", "exabgp", f"--node={HOST}:{lab.port(here, 'http')}", *words, cwd=tmp_path)
        (tmp_path / "exabgp.conf").write_text(written.stdout)
        (tmp_path / "bird.conf").write_text(BIRD.format(host=HOST, port=port, speaker=SPEAKER))
        speaking = {"exabgp.tcp.port": str(port), "exabgp.daemon.user": getuser(), "exabgp.api.cli": "false"}
        with (
            running(tmp_path, "bird", "-f", "-c", "bird.conf", "-s", "bird.ctl"),
            running(tmp_path, "exabgp", "exabgp.conf", **speaking),
        ):
            eventually((tmp_path / "bird.ctl").exists, what="the router has begun")
            eventually(lambda: routes() == announced, what="the region is announced")
            lab.control("kill", here)
            eventually(lambda: not routes(), what="it is withdrawn when it is killed")
            lab.control("start", here)
            eventually(lambda: routes() == announced, seconds=90, what="and comes back")
            node = f"--node={HOST}:{lab.port(there, 'http')}"
            everwrite("config", "set", f"regions.{here}.weight=0", node, cwd=tmp_path)
            eventually(lambda: not routes(), what="it gets no clients if an operator wants that")
            everwrite("config", "set", f"regions.{here}.weight=1", node, cwd=tmp_path)
            eventually(lambda: routes() == announced, what="until he wants it no more")
        assert "ExaBGP refused" not in (tmp_path / "exabgp.log").read_text()
