"""Import paths of earlier releases."""

from importlib import import_module

import pytest

from everwrite._moved import MOVED, MOVED_PACKAGES
from tests.project.sources import module_of, sources

MODULES = [module_of(path) for path in sources(".py", ".pyx")]


@pytest.mark.parametrize(("old", "new"), MOVED.items())
def test_an_old_path_is_the_moved_module(old, new):
    package, _, name = old.rpartition(".")
    assert getattr(import_module(package), name) is import_module(new)
    assert import_module(old) is import_module(new)


@pytest.mark.parametrize(("old", "new"), MOVED_PACKAGES.items())
def test_modules_moved_with_their_package(old, new):
    old, new = f"everwrite.server.{old}.", f"everwrite.server.{new}."
    moved = [name for name in MODULES if name.startswith(new)]
    assert moved
    for name in moved:
        assert import_module(name.replace(new, old)) is import_module(name)
        assert import_module(name).__spec__.name == name
    with pytest.raises(ModuleNotFoundError, match=f"{old}absent"):
        import_module(f"{old}absent")
