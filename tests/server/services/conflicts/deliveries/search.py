"""A resumable search: every history must equal the model by log, by resync and by anti-entropy.

python -m tests.server.services.conflicts.deliveries.search LOG_FILE [HISTORIES]
"""

import gc
import sys
import time
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from tests.server.services.conflicts.deliveries.test_deliveries import SCHEDULES
from tests.server.services.conflicts.deliveries.test_lifetimes import differences_from_model, modelled_history
from tests.server.services.conflicts.deliveries.world import anti_entropy, log, states

CHUNK = 5000
FIRST_SEED = 1_000_000


def search(path: Path, wanted: int) -> None:
    """Append a line for each chunk, and one for each history that differs."""
    path.touch()
    gc.disable()  # one collection for each chunk is much cheaper
    done = sum(line.startswith("seed") for line in path.read_text().splitlines())
    for chunk in range(done, wanted // CHUNK):
        began, draw = time.process_time(), Random(FIRST_SEED + chunk)
        name, (regions, meetings) = list(SCHEDULES.items())[chunk % len(SCHEDULES)]
        histories = [modelled_history(draw, regions) for _ in range(CHUNK)]
        with TemporaryDirectory() as directory:
            ways = (log, states, anti_entropy)
            found = differences_from_model(Path(directory), histories, regions, meetings, ways, checks_stores=False)
        gc.collect()
        with path.open("a") as file:
            file.writelines(f"  {history}: {difference}\n" for history, difference in found.items())
            seconds, total = time.process_time() - began, (chunk + 1) * CHUNK
            file.write(f"seed {FIRST_SEED + chunk}, {name}: {len(found)} differ, {seconds:.1f} s, {total} in all\n")


if __name__ == "__main__":
    search(Path(sys.argv[1]), int(sys.argv[2]) if sys.argv[2:] else 1_000_000)
