"""The layer order: a package imports and cimports only from itself and from the packages before it."""

import ast
import importlib.util
import re

import pytest

from everwrite._moved import current_path
from tests.project.sources import module_of, sources

ENGINE = (
    "_extensions _moved errors util fs wal storage crdt keys replica bindings documents integrity feed api tools "
    "reconcile"
)
SERVER = {
    "common": "util process placement dns settings planning",
    "replication": "protocol leadership replicator",
    "commands": "rdb resp handlers table auth scripting",
    "requests": "connections routing eviction reactor pubsub quorum homes conflicts scatter sessions deferred search",
    "control": "operations healing region_health config_sync database_moves residency planning erasure rings traffic",
    "services": "feed inspection admin discovery backup web",
    "runtime": "subsystems node",
    "tools": "transfer assessment deployment sink labs cmdline",
}
LAYERS = [
    *(f"everwrite.{name}" for name in ENGINE.split()),
    "everwrite",
    "everwrite.client",
    "everwrite.server",
    *(
        f"everwrite.server.{group}.{name}".rstrip(".")
        for group, names in SERVER.items()
        for name in ("", *names.split())
    ),
    "everwrite.testing",
    "everwrite.pytest_plugin",
    "everwrite.__main__",
]
# `everwrite.Client` is a lazy re-export.
EXCEPTIONS = {("everwrite", "everwrite.client")}
# Packages that resolve old import paths as attributes.
RESOLVING = {"everwrite", "everwrite.server", "everwrite.server.commands", "everwrite.server.services"}
FILES = sources(".py", ".pyi", ".pyx", ".pxd")
MODULES = {module_of(path) for path in FILES}
IMPORT = re.compile(r"^ *(?:from +([\w.]+) +)?c?import +(\([^)]*\)|.*)", re.MULTILINE)


def imported(text, package):
    """The product's modules that a file of `package` imports, including in functions and for typing."""
    found = set()
    for origin, names in IMPORT.findall(re.sub(r"#.*", "", text)):
        for name in re.findall(r"([\w.*]+)(?: +as +\w+)?", names):
            parent = importlib.util.resolve_name(origin, package) if origin else name
            child = f"{parent}.{name}"
            found.add(child if child in MODULES or (parent in RESOLVING and current_path(child)) else parent)
    return {name for name in found if name.split(".")[0] == "everwrite"}


def rank(module):
    layer = ".".join(module.split(".")[: 4 if module.startswith("everwrite.server.") else 2])
    assert layer in LAYERS, f"{module} belongs to no layer"
    return LAYERS.index(layer)


def test_imports_follow_the_layer_order():
    upward = set()
    for path in FILES:
        module = module_of(path)
        own = rank(module)
        names = imported(path.read_text(encoding="utf-8"), module_of(path.with_name("__init__.py")))
        upward |= {(module, name) for name in names if rank(name) > own}
    assert upward == EXCEPTIONS


@pytest.mark.parametrize(
    "text",
    [
        "from everwrite.crdt.clock cimport Dot",
        "from everwrite.crdt cimport (\n    clock as c,  # a (short) name\n)",
        "cimport everwrite.crdt.clock",
        "def f():\n    import os, everwrite.crdt.clock as c",
        "from ..crdt import clock",
    ],
)
def test_every_form_of_import_is_seen(text):
    assert imported(text, "everwrite.wal") == {"everwrite.crdt.clock"}


def test_subpackages_have_only_a_docstring():
    for path in FILES:
        if path.stem == "__init__" and module_of(path) not in {"everwrite.client", *RESOLVING}:
            tree = ast.parse(path.read_text(encoding="utf-8"))
            assert ast.get_docstring(tree), path
            assert len(tree.body) == 1, path
