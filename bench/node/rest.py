"""GET and PUT over HTTP (wrk) beside unpipelined GET and SET (redis-benchmark) on the same node."""

from __future__ import annotations

import argparse
import re
import statistics
import subprocess
import tempfile
from pathlib import Path

from bench.harness.processes import HOST, cpu_seconds, environment, program, running_node
from bench.node.servers import CLIENTS, DURABILITIES, VALUE_BYTES
from tests.cluster.processes import Node

# The keys are those of `redis-benchmark -r`. Requests are built ahead, so that wrk's Lua does not limit the rate.
SCRIPT = """
local requests, at = {{}}, 0
function init()
  for i = 1, {keys} do
    requests[i] = wrk.format("{method}", string.format("/v1/keys/key:%012d", i - 1), nil, {body})
  end
end
function request()
  at = (at + 7919) % {keys}
  return requests[at + 1]
end
"""


def over_http(node: Node, folder: Path, method: str, keys: int, seconds: int) -> tuple[float, float]:
    """Requests per second, and the server's CPU microseconds for each."""
    script = folder / "requests.lua"
    body = f'string.rep("x", {VALUE_BYTES})' if method == "PUT" else "nil"
    script.write_text(SCRIPT.format(keys=keys, method=method, body=body))
    options = ["-t1", f"-c{CLIENTS}", f"-d{seconds}s", "-s", str(script), f"http://{HOST}:{node.http_port}"]
    cpu = cpu_seconds(node.process.pid)
    output = subprocess.run([program("wrk", "wrk"), *options], check=True, capture_output=True, text=True).stdout
    if "Non-2xx" in output or "Socket errors" in output:
        raise SystemExit(f"requests have failed:\n{output}")
    count, rate = re.search(r"(\d+) requests in.*Requests/sec: +([\d.]+)", output, re.DOTALL).groups()
    return float(rate), (cpu_seconds(node.process.pid) - cpu) / int(count) * 1e6


def over_redis(node: Node, command: str, keys: int, requests: int) -> tuple[float, float]:
    """The same for a Redis command."""
    options = ["-h", HOST, "-p", node.redis_port, "-c", CLIENTS, "-n", requests, "-r", keys, "-d", VALUE_BYTES]
    arguments = [program("redis-benchmark"), *map(str, options), "-t", command, "--csv"]
    cpu = cpu_seconds(node.process.pid)
    output = subprocess.run(arguments, check=True, capture_output=True, text=True).stdout
    return float(output.splitlines()[-1].split('","')[1]), (cpu_seconds(node.process.pid) - cpu) / requests * 1e6


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--durability", choices=[*DURABILITIES, "both"], default="both")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=2, help="of one measurement over HTTP")
    parser.add_argument("--requests", type=int, default=100_000, help="of one measurement over the Redis protocol")
    parser.add_argument("--keys", type=int, default=50_000)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        print(*(f"{name}: {value}" for name, value in environment(Path(name)).items()), sep="\n")
        print(
            "\n| durability | request | Redis /s | HTTP /s | ratio | Redis CPU us | HTTP CPU us |\n" + "|---" * 7 + "|"
        )
        for durability in DURABILITIES if arguments.durability == "both" else [arguments.durability]:
            (folder := Path(name) / durability).mkdir()
            with running_node(folder, *DURABILITIES[durability][1]) as node:
                with node.client() as client:
                    client.mset({f"key:{number:012d}": "x" * VALUE_BYTES for number in range(arguments.keys)})
                for method, command in (("GET", "get"), ("PUT", "set")):
                    rounds = [
                        (
                            *over_redis(node, command, arguments.keys, arguments.requests),
                            *over_http(node, folder, method, arguments.keys, arguments.seconds),
                        )
                        for _ in range(arguments.rounds)
                    ]
                    base, base_cpu, rate, cpu = map(statistics.median, zip(*rounds, strict=True))
                    ratios = [each[2] / each[0] for each in rounds]
                    speeds = f"{base:,.0f} | {rate:,.0f} | {rate / base:.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
                    print(f"| {durability} | {method} | {speeds} | {base_cpu:.1f} | {cpu:.1f} |")


if __name__ == "__main__":
    main()
