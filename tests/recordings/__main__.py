"""Record the replies of Redis 7.4 to the differential tests: `python -m tests.recordings [FILE_OR_FOLDER ...]`."""

import argparse
import sys
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.differential import NO_REDIS, VERSION, redis_program, version_of
from tests.support.recordings import FOLDER, RECORDED, SUFFIX, file_of, save
from tests.support.sampling import SOAK


class Recorder:
    """A pytest plugin that selects the differential tests and collects their recordings."""

    def __init__(self):
        self.files = {}

    def pytest_collection_modifyitems(self, config, items):
        config.stash[RECORDED] = self.files = {file_of(item.path): {} for item in items}
        items[:] = [item for item in items if "reference" in item.fixturenames]


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.recordings", description=__doc__)
    parser.add_argument("paths", nargs="*", type=Path, help="test files or folders; default: all")
    paths = parser.parse_args().paths
    if missing := [path for path in paths if not path.exists()]:
        parser.error(f"no such file or folder: {missing[0]}")
    if SOAK:
        parser.error("soaks are not recorded: unset EVERWRITE_TEST_SOAK")
    if not redis_program() or version_of(redis_program())[:2] != VERSION:
        parser.error(NO_REDIS)
    recorder = Recorder()
    options = ["-q", "-n0", "-m", "not soak", "-W", "ignore::pytest.PytestAssertRewriteWarning"]
    if pytest.main([*options, *map(str, paths or [ROOT / "tests" / "server"])], [recorder]):
        sys.exit("nothing was recorded: the tests must pass against the real server")
    for file in recorder.files if paths else list(FOLDER.glob(f"*{SUFFIX}")):
        file.unlink(missing_ok=True)
    for file, recordings in recorder.files.items():
        if recordings:
            save(file, recordings)
    print(f"recorded {sum(map(len, recorder.files.values()))} tests")


if __name__ == "__main__":
    main()
