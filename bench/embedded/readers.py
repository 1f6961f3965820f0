"""A reader in its own process, beside a writer that has the store open, and the time to start.

    python bench/embedded/readers.py --keys 1000000

Keys are 16 random bytes and values 100. LMDB's reader keeps one transaction for all gets; Everwrite's refreshes
in the background. All figures are the CPU time of the best round.
"""

from __future__ import annotations

import argparse
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from bench.embedded.engines import ENGINES, count_found

STARTS = {
    "import sqlite3, json, logging": "import sqlite3, json, logging",
    "import everwrite": "import everwrite",
    "with the storage engine": "from everwrite import open",
}


def keys_of(count: int) -> list[bytes]:
    rng = random.Random(1)
    return [rng.randbytes(16) for _ in range(count)]


def reader_get(name: str, folder: Path) -> Callable[[bytes], bytes | None]:
    if name == "lmdb":
        import lmdb

        return lmdb.open(str(folder), readonly=True).begin().get
    import everwrite

    return everwrite.open(folder / "db", read_only=True).get


def gets_per_second(name: str, folder: Path, count: int, rounds: int) -> float:
    get, keys, seconds = reader_get(name, folder), keys_of(count), []
    for seed in range(rounds):
        wanted = [bytes(bytearray(key)) for key in random.Random(seed).sample(keys, count // 4)]
        began = time.process_time()
        found = count_found(get, wanted)
        seconds.append(time.process_time() - began)
        assert found == len(wanted)
    return count // 4 / min(seconds)


def start_seconds(statement: str) -> float:
    code = f"import time; began = time.process_time(); {statement}; print(time.process_time() - began)"
    return float(subprocess.check_output([sys.executable, "-c", code]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--rounds", type=int, default=7)
    options = parser.parse_args()
    rng = random.Random(2)
    pairs = [(key, rng.randbytes(100)) for key in keys_of(options.keys)]
    for name in ("everwrite", "lmdb"):
        if package := ENGINES[name].missing():
            print(f"{name} needs `pip install {package}`")
            continue
        with tempfile.TemporaryDirectory() as folder, ProcessPoolExecutor(1) as reader:
            writer = ENGINES[name](Path(folder))
            writer.put_batches(pairs)
            rate = reader.submit(gets_per_second, name, Path(folder), options.keys, options.rounds).result()
            writer.close()
        print(f"{name}: {rate / 1000:,.0f} thousand gets a second")
    for label, statement in STARTS.items():
        print(f"{label}: {1000 * min(start_seconds(statement) for _ in range(options.rounds)):.1f} ms")


if __name__ == "__main__":
    main()
