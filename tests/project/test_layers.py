"""The layer order: a package imports and cimports only from itself and from the packages before it."""

import ast
import importlib.util
import re
from collections import Counter

import pytest

from tests.project.sources import module_of, sources
from tests.support import ROOT

# Packages that are joined by `+` share a layer.
ENGINE = (
    "_units _extensions errors util fs wal storage crdt keys+types replica bindings documents integrity feed "
    "api tools reconcile"
)
SERVER = {
    "common": "util process placement dns settings planning",
    "replication": "protocol leadership replicator",
    "commands": "rdb resp handlers+types table auth scripting",
    "requests": "connections routing eviction reactor pubsub rpc overload quorum homes sessions scatter deferred",
    "search": "steps values messages schema indexing+querying+aggregation serving",
    "control": (
        "operations eviction healing region_health config_sync database_moves residency planning erasure rings "
        "traffic witness"
    ),
    "services": "conflicts feed inspection admin discovery backup web",
    "runtime": "subsystems node witness",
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
RANKS = {
    f"{layer.rpartition('.')[0]}.{name}".lstrip("."): rank
    for rank, layer in enumerate(LAYERS)
    for name in layer.rpartition(".")[2].split("+")
}
# The interfaces in a type's folders belong to the layers that import them.
INTERFACES = {
    r"everwrite\.generated_exports": "everwrite",
    r"everwrite\.types\.\w+\.\w+_access": "everwrite.bindings",
    r"everwrite\.types\.\w+\.view": "everwrite.api",
    r"everwrite\.types\.\w+\.generated_client": "everwrite.client",
    r"everwrite\.server\.commands\.types\.\w+\.routes": "everwrite.server.services.web",
}
MODULES_PER_FOLDER_MAX = 40
# `everwrite.Client` is a lazy re-export.
EXCEPTIONS = {("everwrite", "everwrite.client")}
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
            found.add(child if child in MODULES else parent)
    return {name for name in found if name.split(".")[0] == "everwrite"}


def rank(module):
    module = next((layer for pattern, layer in INTERFACES.items() if re.fullmatch(pattern, module)), module)
    layer = ".".join(module.split(".")[: 4 if module.startswith("everwrite.server.") else 2])
    assert layer in RANKS, f"{module} belongs to no layer"
    return RANKS[layer]


def test_imports_follow_the_layer_order():
    upward = set()
    for path in FILES:
        module = module_of(path)
        own = rank(module)
        names = imported(path.read_text(encoding="utf-8"), module_of(path.with_name("__init__.py")))
        upward |= {(module, name) for name in names if rank(name) > own}
    assert upward == EXCEPTIONS


def test_no_folder_has_too_many_modules():
    modules = {
        path.with_suffix("")
        for top in ("engine", "server", "tests", "bench")
        for path in (ROOT / top).rglob("*")
        if path.suffix in (".py", ".pyx", ".pxd") and path.stem != "__init__"
    }
    counts = Counter(str(module.parent.relative_to(ROOT)) for module in modules)
    assert not {folder: count for folder, count in counts.items() if count > MODULES_PER_FOLDER_MAX}, "split it by job"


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
        if path.stem == "__init__" and module_of(path) not in {"everwrite", "everwrite.client"}:
            tree = ast.parse(path.read_text(encoding="utf-8"))
            assert ast.get_docstring(tree), path
            assert len(tree.body) == 1, path
