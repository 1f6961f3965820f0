"""Answers a second and CPU time an answer of `everwrite dns`, beside PowerDNS that serves an equal zone from a file.

python -m bench.tools.dns
python -m bench.tools.dns --rounds 9 --output json
"""

from __future__ import annotations

import argparse
import json
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median

from bench.harness.processes import HOST, Server, cpu_seconds, environment, program
from tests.cluster.processes import environment as variables
from tests.support import eventually, free_port

ZONE = "db.example"
REGIONS = {"us-east": "192.0.2.1", "eu-west": "192.0.2.2", "apac": "192.0.2.3"}
NAMES = 200_000
PACKAGES = "pdns-server, pdns-backend-bind"
QUERIES = {
    "clients": [f"{ZONE} A", f"{ZONE} AAAA", *(f"{region}.{ZONE} A" for region in REGIONS)],
    "names that there aren't": [f"x{number}.{ZONE} A" for number in range(NAMES)],
}


@contextmanager
def running(name: str, command: list[str], port: int, folder: Path) -> Iterator[Server]:
    """A name server that answers, ended with the block."""
    asks = [program("dnsperf", "dnsperf"), "-s", HOST, "-p", str(port), "-n", "1", "-t", "0.5"]

    def answers() -> bool:
        asked = subprocess.run(asks, input=f"{ZONE} SOA\n", capture_output=True, text=True, check=False)
        return "NOERROR 1" in asked.stdout

    log = folder / f"{name}.log"
    with log.open("wb") as output, subprocess.Popen(command, stdout=output, stderr=output, env=variables()) as process:
        try:
            eventually(lambda: process.poll() is not None or answers(), what=f"{name} answers")
            if process.poll() is not None:
                sys.exit(f"{name} has ended: {log.read_text()}")
            yield Server(name, port, process.pid)
        finally:
            process.send_signal(signal.SIGTERM)


def everwrite_dns() -> tuple[list[str], int]:
    """The command of `everwrite dns`, and its port."""
    port = free_port()
    words = [f"--region={region}={address}" for region, address in REGIONS.items()]
    words += ["--near=127.0.0.0/8=eu-west,us-east", "--name-server=ns.example", "--node=127.0.0.1:1"]
    return [sys.executable, "-m", "everwrite", "dns", f"--zone={ZONE}", f"--port={port}", *words], port


def powerdns(folder: Path) -> tuple[list[str], int]:
    """The command of PowerDNS with its bind backend and its usual settings, caches included, and its port."""
    port = free_port()
    records = [f"@ SOA ns.example. hostmaster.{ZONE}. 1 3600 600 86400 5", "@ NS ns.example.", "@ A 192.0.2.2"]
    records += [f"{region} A {address}" for region, address in REGIONS.items()]
    (folder / "zone").write_text(f"$ORIGIN {ZONE}.\n$TTL 5\n" + "\n".join(records) + "\n")
    (folder / "named.conf").write_text(f'zone "{ZONE}" {{ type master; file "{folder}/zone"; }};\n')
    (folder / "pdns.conf").write_text(
        f"launch=bind\nbind-config={folder}/named.conf\nlocal-address={HOST}\nlocal-port={port}\nsocket-dir={folder}\n"
        "security-poll-suffix=\n"
    )
    command = [program("pdns_server", PACKAGES), f"--config-dir={folder}"]
    return [*command, "--guardian=no", "--daemon=no"], port


def measure(server: Server, queries: Path, seconds: float) -> tuple[float, float]:
    """Answers a second, and microseconds of the server's CPU time for each."""
    asks = [program("dnsperf", "dnsperf"), "-s", HOST, "-p", str(server.port), "-d", str(queries), "-e"]
    used = cpu_seconds(server.pid)
    told = subprocess.run([*asks, "-l", str(seconds)], capture_output=True, text=True, check=True).stdout
    used = cpu_seconds(server.pid) - used
    answers = int(re.search(r"Queries completed:\s+(\d+)", told)[1])  # type: ignore[index]
    rate = float(re.search(r"Queries per second:\s+([\d.]+)", told)[1])  # type: ignore[index]
    return rate, 1e6 * used / max(answers, 1)


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5, help="of each server, in turns")
    parser.add_argument("--seconds", type=float, default=2.0, help="of each round")
    parser.add_argument("--output", choices=["text", "json"], default="text")
    arguments = parser.parse_args()
    found: dict[str, dict[str, list[tuple[float, float]]]] = {}
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="everwrite-bench-")))
        servers = [
            stack.enter_context(running(name, *made, folder))
            for name, made in (("powerdns", powerdns(folder)), ("everwrite", everwrite_dns()))
        ]
        version = subprocess.run(
            [program("pdns_server", PACKAGES), "--version"],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        found_version = re.search(r"Server ([\d.]+)", version.stdout)
        about = environment(folder) | {"powerdns": found_version[1] if found_version else "unknown"}
        for kind, queries in QUERIES.items():
            file = folder / "queries"
            file.write_text("\n".join(queries) + "\n")
            found[kind] = {server.name: [] for server in servers}
            for number in range(arguments.rounds):
                for server in servers if number % 2 else servers[::-1]:
                    found[kind][server.name].append(measure(server, file, arguments.seconds))
    if arguments.output == "json":
        print(json.dumps({"environment": about, "rounds": found}, indent=2))
        return
    print("; ".join(f"{name}: {value}" for name, value in about.items()) + "\n")
    print("| asked for | powerdns/s | everwrite/s | ratio (range) | CPU us powerdns | CPU us everwrite |")
    print("|---|---|---|---|---|---|")
    for kind, rounds in found.items():
        theirs, ours = rounds["powerdns"], rounds["everwrite"]
        ratios = [our[0] / max(their[0], 1e-9) for their, our in zip(theirs, ours, strict=True)]
        rates = [median(rate for rate, _ in each) for each in (theirs, ours)]
        times = [median(time for _, time in each) for each in (theirs, ours)]
        print(
            f"| {kind} | {rates[0]:,.0f} | {rates[1]:,.0f} | {median(ratios):.2f} ({min(ratios):.2f} to "
            f"{max(ratios):.2f}) | {times[0]:.1f} | {times[1]:.1f} |"
        )


if __name__ == "__main__":
    main()
