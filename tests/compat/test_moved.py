"""Import paths of earlier releases."""

import subprocess
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pytest

from everwrite._moved import MOVED, MOVED_PACKAGES
from tests.project.sources import module_of, sources
from tests.support import lines_of

MODULES = [module_of(path) for path in sources(".py", ".pyx")]


@pytest.mark.parametrize(("old", "new"), MOVED.items())
def test_an_old_path_is_the_moved_module(old, new):
    package, _, name = old.rpartition(".")
    # These have never offered their modules as attributes without an import.
    if not package.endswith((".crdt", ".rdb", ".transfer")):
        assert getattr(import_module(package), name) is import_module(new)
    assert import_module(old) is import_module(new)


@pytest.mark.parametrize(("old", "new"), MOVED_PACKAGES.items())
def test_modules_moved_with_their_package(old, new):
    new = f"everwrite.server.{new}"
    old, new = f"everwrite.server.{old}.", f"{MOVED.get(new, new)}."
    # These subpackages are newer than the move, so they have no old path.
    moved = [name for name in MODULES if name.startswith(new) and ".presets." not in name and ".history." not in name]
    assert moved
    for name in moved:
        assert import_module(old + name.rpartition(".")[2]) is import_module(name)
        assert import_module(name).__spec__.name == name
    with pytest.raises(ModuleNotFoundError, match=f"{old}absent"):
        import_module(f"{old}absent")


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("crdt.json_text", "types.json.json_text"),
        ("replica.disk_budget", "replica.space.disk_budget"),
        ("server.quorum.remote", "server.requests.rpc.remote"),
        ("server.requests.eviction.service", "server.control.eviction.service"),
        ("server.requests.search.definitions", "server.search.schema.definitions"),
        ("server.tools.cmdline.login", "server.tools.cmdline.support.login"),
    ],
)
def test_modules_of_split_packages_keep_their_paths(old, new):
    assert import_module(f"everwrite.{old}") is import_module(f"everwrite.{new}")


def test_the_modules_of_release_0_5_are_found():
    # Internal ones that the changelog lists as removed.
    removed = ("everwrite.api.stream_groups", "everwrite.keys.footprint", "everwrite.server.commands.table.")
    removed += ("everwrite.server.tools.transfer.large_keys",)
    names = lines_of(Path(__file__).with_name("modules-0.5.txt"))
    missing = [name for name in names if not name.startswith(removed) and find_spec(name) is None]
    assert not missing, "add them to engine/_moved.py"


def test_a_running_node_of_release_0_5_can_start_its_resolver_worker():
    code = "import runpy; print(runpy.run_module('everwrite.server.requests.conflicts.resolver_worker')['__doc__'])"
    assert "handlers" in subprocess.check_output([sys.executable, "-c", code], text=True)
