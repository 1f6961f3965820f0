"""Import paths of earlier releases."""

from importlib import import_module

import pytest

from everwrite._moved import MOVED


@pytest.mark.parametrize(("old", "new"), MOVED.items())
def test_an_old_path_is_the_moved_module(old, new):
    package, _, name = old.rpartition(".")
    assert getattr(import_module(package), name) is import_module(new)
    assert import_module(old) is import_module(new)
