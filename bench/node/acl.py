"""The cost of ACLs: a user with command and key rules beside the unrestricted user, on one node.

Runs alternate between the two users, and the table shows the median of the rounds' ratios. The node does not fsync,
so that the check has its largest share of a request.

    python -m bench.node.acl
"""

from __future__ import annotations

import argparse
import secrets
import statistics
import tempfile
from dataclasses import replace
from pathlib import Path

import redis

from bench.harness.processes import HOST, environment, everwrite
from bench.node.servers import CALIBRATION_REQUESTS, PIPELINES, run_benchmark

KEYS = 10_000
# The benchmark's keys match only the last pattern.
RULES = ("on", "~session:*", "~cart:*", "%R~catalog:*", "~key:*", "+@all", "-@dangerous", "+config|get")


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=21)
    parser.add_argument("--seconds", type=float, default=0.5, help="approximate length of one run")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, everwrite(Path(folder), "--durability=os") as server:
        password = secrets.token_hex(16)
        # Both log in, so that only the checks differ.
        unrestricted, restricted = (replace(server, login=(user, password)) for user in ("default", "shop"))
        with redis.Redis(HOST, unrestricted.port) as client:
            client.execute_command("ACL", "SETUSER", "shop", f">{password}", *RULES)
            client.execute_command("ACL", "SETUSER", "default", f">{password}")
        # Fills the keys, and pays for the first logins.
        for each in (unrestricted, restricted):
            run_benchmark(each, "SET", 16, 10 * KEYS, KEYS)
        print("; ".join(f"{name}: {value}" for name, value in environment(Path(folder)).items()))
        print("\n| command | -P | throughput with ACLs | CPU per request with ACLs |\n|---|---|---|---|")
        for pipeline in PIPELINES:
            for command in ("SET", "GET"):
                trial = run_benchmark(unrestricted, command, pipeline, CALIBRATION_REQUESTS * pipeline, KEYS)
                requests = int(trial.requests_per_second * arguments.seconds)
                speeds, costs = [], []
                for number in range(arguments.rounds):
                    order = (restricted, unrestricted) if number % 2 else (unrestricted, restricted)
                    runs = {each.login: run_benchmark(each, command, pipeline, requests, KEYS) for each in order}
                    checked, unchecked = runs[restricted.login], runs[unrestricted.login]
                    speeds.append(checked.requests_per_second / unchecked.requests_per_second)
                    costs.append(checked.cpu_us_per_request / unchecked.cpu_us_per_request)
                print(f"| {command} | {pipeline} | {statistics.median(speeds):.2f} | {statistics.median(costs):.2f} |")


if __name__ == "__main__":
    main()
