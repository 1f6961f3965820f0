"""The peak memory and the pauses while one large stream is resynced, backed up, restored, repaired and bootstrapped.

The source of a backup's and a restore's row is the `everwrite` command, and their target the node.

    python -m bench.storage.large_keys
    python -m bench.storage.large_keys --megabytes 1100 --value-bytes 100
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

from bench.harness.processes import environment
from tests.cluster.large_key import OPERATIONS, large_key


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--megabytes", type=float, default=100, help="of values in the stream")
    parser.add_argument("--value-bytes", type=int, default=1000)
    parser.add_argument("--data", type=Path, default=None, help="directory for the nodes' data (default: temporary)")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=arguments.data) as folder:
        print("; ".join(f"{name}: {value}" for name, value in environment(Path(folder)).items()), end="\n\n")
        print("| Operation | Source, MB | Target, MB | Seconds | Longest pause, ms |\n|---|---|---|---|---|")
        with large_key(Path(folder), arguments.megabytes, arguments.value_bytes) as key:
            for operation in OPERATIONS:
                source, target, seconds, pause = key.run(operation)
                print(f"| {operation} | {source} | {target} | {seconds:.0f} | {pause * 1000:.0f} |", flush=True)


if __name__ == "__main__":
    main()
